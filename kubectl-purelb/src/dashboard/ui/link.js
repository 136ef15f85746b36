// Keeps the filter and the open dialog in the URL's fragment. The server appends this file to page.js.

function updateLink() {
  // Keep the link that the page was opened with until it has been followed.
  if (!page) return;
  const fields = { filter, explain: explanation.target, node: byId("node").open ? openNode : null };
  const parameters = new URLSearchParams(Object.entries(fields).filter(([, value]) => value));
  const fragment = String(parameters).replaceAll("%2F", "/").replaceAll("%3A", ":");
  const hash = fragment && `#${fragment}`;
  if (hash !== location.hash) history.replaceState(null, "", location.pathname + location.search + hash);
}

function followLink() {
  const parameters = new URLSearchParams(location.hash.slice(1));
  for (const dialog of document.querySelectorAll("dialog[open]")) dialog.close();
  setFilter(parameters.get("filter") ?? "");
  if (parameters.get("explain")) explain(parameters.get("explain"));
  else if (parameters.get("node")) openNodeDialog(parameters.get("node"));
}

addEventListener("hashchange", () => {
  // The skip link names a section instead.
  if (SECTION_IDS.includes(location.hash.slice(1))) updateLink();
  else if (page) followLink();
});
