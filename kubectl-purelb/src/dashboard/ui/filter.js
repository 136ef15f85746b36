// The filter. The server appends this file to page.js.

/** Returns an IP address in its usual form, or null if the text is anything else, such as a prefix. */
function parseAddress(text) {
  if (/^\d{1,3}(\.\d{1,3}){3}$/.test(text)) return text;
  if (!/^[0-9a-f:]*:[0-9a-f]+$/.test(text)) return null;
  try {
    return new URL(`http://[${text}]`).hostname.slice(1, -1);
  } catch {
    return null;
  }
}

/** Removes the port from `10.0.0.1:80` or `[fd00::1]:80`. */
function withoutPort(word) {
  const [, ipv4, ipv6] = word.match(/^(?:(\d+(?:\.\d+){3})|\[([0-9a-f:]+)\])(?::\d*)?$/) ?? [];
  return ipv4 ?? ipv6 ?? word;
}

/** A complete address doesn't match a longer one. An IPv6 address that no VIP has may be the beginning of one. */
function wordTest(word) {
  const host = withoutPort(word);
  const address = parseAddress(host);
  const isIpv6 = address?.includes(":");
  const mayBePrefix = isIpv6 && host === word && !page.vips.some((vip) => vip.address === address);
  if (address === null) return (text) => text.includes(word);

  const pattern = isIpv6 ? /[0-9a-f:]*:[0-9a-f]+/g : /\d+(\.\d+){3}/g;
  return (text) => text.match(pattern)?.includes(address) || (mayBePrefix && text.includes(word));
}

/** Returns a test for each word of the filter. */
function filterTests() {
  if (filterTests.filter !== filter || filterTests.page !== page) {
    const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
    Object.assign(filterTests, { filter, page, tests: words.map(wordTest) });
  }
  return filterTests.tests;
}

/** Whether each word of the filter occurs in one of the texts. */
function matchesTexts(...texts) {
  if (!filter) return true;
  const text = texts.flat(9).join(" ").toLowerCase();
  return filterTests().every((test) => test(text));
}

const matchesFilter = (vip) => matchesTexts(vip.address, vip.services, vip.group, vip.owner, vip.standby);
const nodeMatchesFilter = (name) => filter !== "" && matchesTexts(name);

/** The Services that match the filter by their name or their VIP. Sharing a VIP with such a Service isn't enough. */
function matchingServices() {
  const matching = (vip) => vip.services.filter((service) => matchesFilter({ ...vip, services: [service] }));
  return new Set(page.vips.flatMap(matching));
}

function setFilter(text) {
  filter = text.trim();
  byId("filter-hint").textContent = "";
  if (byId("filter").value.trim() !== filter) byId("filter").value = filter;
  render();
  updateLink();
}

/** Opens the Service, VIP or node that the filter names, if there is only one. Otherwise it says why not. */
function openOnlyMatch() {
  const services = matchingServices();
  const vips = page.vips.filter(matchesFilter);
  const nodes = page.nodes.filter((node) => nodeMatchesFilter(node.name));
  const named = [...services].filter((name) => [name, name.split("/")[1]].includes(filter.toLowerCase()));

  if (named.length === 1) explain(named[0]);
  else if (services.size === 1) explain([...services][0]);
  else if (vips.length === 1) explain(explainTarget(vips[0]));
  else if (nodes.length === 1) openNodeDialog(nodes[0].name);
  else {
    const [count, noun] = services.size ? [services.size, "Service"] : [nodes.length, "node"];
    const hint = count ? `${pluralize(count, noun)} match: type more to open one` : "no Service or node matches";
    byId("filter-hint").textContent = hint;
  }
}

byId("filter").addEventListener("input", (event) => setFilter(event.target.value));
byId("filter").addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || !page || !filter) return;
  // Otherwise the key would also press the dialog's close button.
  event.preventDefault();
  openOnlyMatch();
});
