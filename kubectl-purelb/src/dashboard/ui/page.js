"use strict";
// Data from the cluster is untrusted. It enters the page only as text, never as markup.
// The browser tests use `page`, `at`, `filter`, `millis`, `goTo`, `explain`, `show` and `render`.

const token = new URLSearchParams(location.search).get("token") ?? "";
const byId = (id) => document.getElementById(id);
const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

let page = null; // the server's latest dashboard data
let at = null; // the viewed time in milliseconds, or null for the present
let filter = "";
let simulation = null; // the node whose loss is simulated, and the effects on its addresses
let revision = 0; // the revision of `page`
let readAt = 0; // when the server read the cluster, according to Date.now()
let readError = null; // why the server cannot read the cluster
let connectionError = null; // why the server cannot be reached

// ---- Elements

function populate(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  for (const child of children.flat(9)) {
    if (child === undefined || child === null || child === false) continue;
    element.append(child instanceof Node ? child : document.createTextNode(String(child)));
  }
  return element;
}

const el = (name, attributes = {}, ...children) => populate(document.createElement(name), attributes, children);
const svgEl = (name, attributes = {}, ...children) =>
  populate(document.createElementNS(SVG_NAMESPACE, name), attributes, children);
const button = (key, text, action, attributes = {}) =>
  el("button", { type: "button", "data-key": key, onclick: action, ...attributes }, text);
const explainButton = (key, text, target, attributes) => button(key, text, () => explain(target), attributes);

const div = (classes, ...children) => el("div", { class: classes }, children);
const cell = (classes, ...children) => el("td", { class: classes }, children);
const quietText = (text) => el("p", { class: "quiet" }, text);

/** `headings` and each of `rows` are lists of cells. */
function table(headings, rows) {
  const tableRow = (cells) => el("tr", {}, cells);
  return el("table", {}, headings && el("thead", {}, tableRow(headings)), el("tbody", {}, rows.map(tableRow)));
}

/** Replaces the children of an element, and restores the focus and the scroll position. */
function replaceContent(parent, ...children) {
  const key = parent.contains(document.activeElement) ? document.activeElement.dataset.key : undefined;
  const scrolled = parent.scrollTop;
  parent.replaceChildren(populate(document.createDocumentFragment(), {}, children));
  parent.scrollTop = scrolled;
  if (key) parent.querySelector(`[data-key="${CSS.escape(key)}"]`)?.focus({ preventScroll: true });
}

function hasSelection(element) {
  const selection = getSelection();
  return !selection.isCollapsed && element.contains(selection.anchorNode);
}

const renderedKeys = new Map();

/** Records a section's values, and returns whether they are unchanged, so that it needn't be rebuilt. */
function isUpToDate(part, ...shown) {
  const text = JSON.stringify(shown);
  if (renderedKeys.get(part) === text) return true;
  renderedKeys.set(part, text);
  return false;
}

// ---- Formatting

const hasRunningAgent = (node) => node.agent === "speaking";

/** The sessions in the last report of a silent or unreachable agent may be down by now. */
const knowsSessions = (node) => hasRunningAgent(node) && !node.unreachable;

const pluralize = (number, noun) => `${number} ${noun}${number === 1 ? "" : noun.endsWith("s") ? "es" : "s"}`;
const formatTime = (time) => new Date(time).toJSON()?.slice(11, 19) ?? "–";
const formatDate = (time) => new Date(time).toJSON()?.slice(0, 10) ?? "–";

function formatMoment(time) {
  const isToday = page && formatDate(time) === formatDate(page.time);
  return isToday ? formatTime(time) : `${formatDate(time)} ${formatTime(time)}`;
}

function serviceLabel(vip) {
  const more = vip.services.length - 1 + (vip.moreServices ?? 0);
  return (vip.services[0] ?? "") + (more > 0 ? ` +${more}` : "");
}

const shortNodeName = (name) => (Object.hasOwn(page.shortNodeNames, name) ? page.shortNodeNames[name] : name);

const MOVE_CAUSES = new Map([
  ["silent", "owner unresponsive"],
  ["departed", "owner's agent gone"],
  ["handed-over", "handed over"],
  ["elected", "new owner preferred"],
]);
const describeCause = (cause) => MOVE_CAUSES.get(cause) ?? cause;

const HEALTH_CLASSES = { healthy: "good", unknown: "", degraded: "waits", failing: "wrong" };
const SEVERITY_SYMBOLS = { error: "×", warning: "‼", note: "·" };

// ---- Requests

const POLL_INTERVAL_MS = 1000;
/** Older data is shown with its age. */
const LIVE_FOR_MS = 10_000;
/** Older data is marked as stale. The time is long because reading a large cluster is slow. */
const STALE_AFTER_MS = 30_000;

const CONNECTION_LOST = "connection to kubectl purelb lost (after a restart, open the new URL that it printed)";

async function fetchJson(path, parameters = {}) {
  const url = `${path}?${new URLSearchParams({ ...parameters, token })}`;
  const response = await fetch(url, { cache: "no-store" }).catch(() => null);
  // A restarted server has another token.
  if (!response || response.status === 403) throw new Error(CONNECTION_LOST);
  const body = await response.json().catch(() => ({ error: `the server answers ${response.status}` }));
  if (!response.ok) throw new Error(body.error ?? `the server answers ${response.status}`);
  return body;
}

async function poll() {
  let update = null;
  try {
    update = await fetchJson("live", { revision });
    connectionError = null;
  } catch (error) {
    connectionError = error.message;
  }
  setTimeout(poll, POLL_INTERVAL_MS);

  if (update) applyUpdate(update);
  explanation.refresh();
  drainSimulation.refresh();
  renderConnection();
}

function applyUpdate(update) {
  readError = update.error ?? null;
  if (update.time === undefined) return;

  readAt = Date.now() - update.ageMilliseconds;
  revision = update.revision;
  if (update.page) show(update.page);
  else if (page.time !== update.time) {
    page.time = update.time;
    renderFindings();
    renderTraffic();
    if (at === null) renderMoves();
  }
}

/** A question to the server, such as Explain, that is asked again after each read of the cluster. */
class SnapshotQuery {
  target = null;
  /** The snapshot that the shown result is from. */
  shown = null;
  #request = null;
  #shownJson = null;

  /** `render` gets the result, which has `error` if the query failed, and whether it is the target's first result. */
  constructor(path, parameter, container, render) {
    Object.assign(this, { path, parameter, container, render });
  }

  start(target) {
    this.stop();
    this.target = target;
    return this.#load();
  }

  stop() {
    this.target = this.shown = this.#request = this.#shownJson = null;
  }

  refresh() {
    if (this.target === null || this.#request || this.shown.key === snapshotKey()) return;
    // Don't replace text that the user is selecting. The result's age is shown meanwhile.
    if (!hasSelection(this.container)) this.#load();
  }

  async #load() {
    const request = (this.#request = { key: snapshotKey(), time: page?.time, readAt });
    const parameters = { [this.parameter]: this.target };
    const result = await fetchJson(this.path, parameters).catch((error) => ({ error: error.message }));
    if (this.#request !== request) return;

    const json = JSON.stringify(result),
      previous = this.#shownJson;
    [this.#request, this.shown, this.#shownJson] = [null, request, json];
    if (json !== previous) this.render(result, previous === null);
    renderConnection();
  }
}

const snapshotKey = () => JSON.stringify([revision, page?.time, readError, connectionError]);

/** Says in an element how old a snapshot is. */
function renderAge(element, snapshot) {
  if (!element) return;
  const age = Date.now() - snapshot?.readAt;
  const time = snapshot?.time && `${formatTime(snapshot.time)} UTC`;
  const asOf = time ? `as of ${time}, ${Math.round(age / 1000)} s ago` : "nothing was read yet";
  let text;
  if (connectionError) text = `${connectionError}: ${asOf}`;
  else if (readError) text = `the cluster cannot be read: ${asOf}${element.id === "live" ? `. ${readError}` : ""}`;
  else if (!time) text = element.id === "live" ? "connecting" : "";
  else if (age > STALE_AFTER_MS) text = `old: ${asOf}`;
  else text = age > LIVE_FOR_MS ? asOf : `live · ${time}`;

  if (element.textContent !== text) element.textContent = text;
  element.classList.toggle("lost", Boolean(connectionError || readError || (time && age > STALE_AFTER_MS)));
}

function renderConnection() {
  const latest = { time: page?.time, readAt };
  renderAge(byId("live"), latest);
  renderAge(document.querySelector("#node .as-of"), latest);
  renderAge(document.querySelector("#explain .as-of"), explanation.shown);
  renderAge(document.querySelector("#simulated .as-of"), drainSimulation.shown);
}

// ---- Dialogs

/** The key and section of the element that opened a dialog. A refresh can replace that element meanwhile. */
let dialogOpener = null;

function openDialog(dialog) {
  const focused = document.activeElement;
  if (!focused.closest("dialog")) dialogOpener = { key: focused.dataset.key, section: focused.closest("section") };
  if (!dialog.open) dialog.showModal();
  for (const other of document.querySelectorAll("dialog[open]")) if (other !== dialog) other.close();
}

function handleDialogClose() {
  if (!byId("explain").open) explanation.stop();
  updateLink();
  const focused = document.activeElement;
  const hasFocus = focused !== document.body && !focused.closest("dialog");
  if (hasFocus || document.querySelector("dialog[open]") || !dialogOpener?.section) return;

  const { key, section } = dialogOpener;
  (section.querySelector(`[data-key="${CSS.escape(key)}"]`) ?? section).focus({ preventScroll: true });
}

// ---- State at the viewed time

const millis = (time) => (time === undefined ? undefined : Date.parse(time));

function spanAt(track, time) {
  return track.spans.find(
    (span) => (millis(span.from) ?? -Infinity) <= time && time < (millis(span.until) ?? Infinity),
  );
}

/** The addresses with their owners at the viewed time. The past has only what is recorded. */
function viewedVips() {
  if (at === null) return page.vips;

  const present = new Map(page.vips.map((vip) => [vip.address, vip]));
  const pastVips = [];
  for (const track of page.tracks) {
    const span = spanAt(track, at);
    if (span) pastVips.push(pastVip(track.address, span.node, span.service, present.get(track.address)?.segment));
    present.delete(track.address);
  }

  // Without a timeline, the owner's own report still covers the time since it took the address. The Service may have
  // changed if the timeline was left out.
  for (const { address, owner, since, services, segment } of present.values()) {
    if (owner === undefined || !(millis(since) <= at)) continue;
    pastVips.push(pastVip(address, owner, page.leftOut.tracks ? undefined : services[0], segment));
  }
  return pastVips.sort((a, b) => ADDRESS_ORDER.compare(a.address, b.address));
}

const ADDRESS_ORDER = new Intl.Collator("en", { numeric: true });

function pastVip(address, owner, service, presentSegment) {
  const hasOwner = (candidate) => candidate?.nodes.includes(owner);
  const segment = hasOwner(page.segments[presentSegment]) ? presentSegment : page.segments.findIndex(hasOwner);
  return {
    address,
    services: service ? [service] : [],
    owner,
    segment: segment === -1 ? undefined : segment,
    well: true,
    health: "unknown",
    state: "health not recorded",
  };
}

// ---- Header and findings

const isFailing = () => page.header.errors > 0 || page.vips.some((vip) => vip.health === "failing");

/** Returns a Service's health, if it has a problem. All sections use it as the Service's colour. */
const serviceHealth = (name) => (Object.hasOwn(page.serviceHealth, name) ? page.serviceHealth[name] : undefined);

const findingPill = ({ code, severity, title }) =>
  el("span", { class: `pill ${severity}`, title }, `${SEVERITY_SYMBOLS[severity]} ${code}`);

function renderHeader() {
  const { header } = page;
  const urgent = header.errors + header.failingServices;
  document.title = `${urgent ? `(${urgent}) ` : ""}purelb · ${header.cluster}`;
  const dot = (state, text) => el("span", { class: `dot ${state}` }, text);
  const problemCounts = [
    header.errors ? pluralize(header.errors, "error") : null,
    header.warnings ? pluralize(header.warnings, "warning") : null,
    header.failingServices ? `${pluralize(header.failingServices, "Service")} with failed connections` : null,
  ]
    .filter(Boolean)
    .join(", ");
  const part = (id, name, isHealthy, text) =>
    header.unknown.includes(id) ? dot("unknown", `${name} not checked`) : dot(isHealthy ? "" : "bad", text);
  const withoutEndpoints = header.servicesWithoutEndpoints;
  const services = pluralize(withoutEndpoints, "Service");
  // A Service without endpoints may be scaled to zero on purpose.
  const calmSummary = withoutEndpoints
    ? dot("warn", `no errors or warnings, but ${services} ${withoutEndpoints === 1 ? "has" : "have"} no ready endpoint`)
    : page.notAsked.length
      ? dot("unknown", "no errors or warnings, but not everything was checked")
      : dot("", `all is well${page.traffic.gaps.length ? ", but traffic is unchecked" : ""}`);
  const agents = `${header.agents}/${header.agentsExpected} agents`;
  const leader = `${header.allocatorAlive ? header.allocator : "no allocator"} is active`;
  const announced = `${header.announced}/${header.addresses} VIPs announced`;

  replaceContent(
    byId("summary"),
    el("span", { class: "said" }, header.cluster),
    part("agents", "agents", header.agents >= header.agentsExpected, agents),
    part("allocator", "allocator", header.allocatorAlive, leader),
    part("announcements", "announcements", header.announced >= header.addresses, announced),
    header.waiting ? dot("bad", `${pluralize(header.waiting, "Service")} pending`) : null,
    problemCounts ? dot(isFailing() ? "bad" : "warn", problemCounts) : calmSummary,
    problemCounts && withoutEndpoints ? dot("warn", `${services} without endpoints`) : null,
  );
}

const isComplete = () => page.notAsked.length === 0 && page.traffic.gaps.length === 0;

let showsAllFindings = false;
const MAX_COLLAPSED_FINDINGS = 6;

function renderFindings() {
  const section = byId("needs");
  const services = filter ? matchingServices() : null;
  const findings = page.findings.filter(
    ({ code, object, message, explain }) => matchesTexts(code, object, message) || services.has(explain),
  );
  const filteredOut = page.findings.length - findings.length;
  section.classList.toggle("alarm", isFailing());
  // Counts and ages in the messages change all the time. Only a new or solved problem replaces selected text.
  const problems = findings.map(({ code, object, severity }) => [code, object, severity]);
  if (isUpToDate("problems", problems, filteredOut, showsAllFindings) && hasSelection(section)) return;
  if (isUpToDate("needs", findings, filteredOut, page.leftOut, page.notAsked, isComplete(), showsAllFindings)) return;

  const rows = (showsAllFindings ? findings : findings.slice(0, MAX_COLLAPSED_FINDINGS)).map((finding) =>
    div(
      "finding",
      findingPill(finding),
      div("said", el("b", {}, finding.object), ": ", finding.message),
      el(
        "span",
        { class: "act" },
        finding.explain ? explainButton(`f-${finding.code}-${finding.object}`, "explain", finding.explain) : null,
        finding.node && findNode(finding.node)
          ? button(`f-${finding.code}-${finding.object}`, "show", () => openNodeDialog(finding.node))
          : null,
      ),
    ),
  );

  const more = findings.length - MAX_COLLAPSED_FINDINGS;
  replaceContent(
    section.querySelector(".body"),
    page.findings.length
      ? rows
      : isComplete()
        ? el("p", { class: "good" }, "√ No problems found.")
        : quietText("No problems found in what was checked."),
    more > 0
      ? button("more-findings", showsAllFindings ? "show fewer" : `show ${more} more`, () => {
          showsAllFindings = !showsAllFindings;
          renderFindings();
        })
      : null,
    filteredOut ? quietText(`The filter hides ${pluralize(filteredOut, "problem")}.`) : null,
    page.leftOut.findings ? quietText(`${page.leftOut.findings} more: kubectl purelb check -o json has all.`) : null,
    page.notAsked.map((what) => el("p", { class: "quiet said" }, `? not checked: ${what}`)),
  );
}

// ---- Addresses and their owners

function findNode(name) {
  if (findNode.page !== page) {
    findNode.page = page;
    findNode.map = new Map(page.nodes.map((node) => [node.name, node]));
  }
  return findNode.map.get(name);
}

const explainTarget = (vip) => vip.address ?? vip.services[0];

const isVipFailing = (vip) => !vip.well || vip.health === "failing";

function vipChip(vip, kind, extra) {
  const label = vip.address ?? "no address";
  const text = [el("b", {}, label), " ", el("span", { class: "who" }, serviceLabel(vip), extra ? ` ${extra}` : "")];
  const doubt = vip.state.startsWith("ok") ? "" : "unsure";
  return explainButton(`c-${kind}-${explainTarget(vip)}`, text, explainTarget(vip), {
    class: `chip ${kind} ${vip.health === "degraded" ? "degraded" : isVipFailing(vip) ? "bad" : doubt}`,
    title: `${label} ${vip.services.slice(0, 8).join(", ")}${vip.services.length > 8 ? ", …" : ""}: ${vip.state}`,
  });
}

const chipsPerCard = (cards) => (cards <= 4 ? 10 : cards <= 12 ? 5 : cards <= 20 ? 3 : 0);
const MINIMAP_CELL = { size: 8, step: 10 };

/** Draws the addresses as small squares, with one SVG path for each colour. */
function vipMinimap(vips, columns) {
  const path = { used: "", degraded: "", trouble: "", hit: "" };
  vips.forEach((vip, number) => {
    const x = (number % columns) * MINIMAP_CELL.step,
      y = Math.floor(number / columns) * MINIMAP_CELL.step;
    const state = vip.health === "degraded" ? "degraded" : isVipFailing(vip) ? "trouble" : "used";
    const kind = filter && matchesFilter(vip) ? "hit" : state;
    path[kind] += `M${x} ${y}h${MINIMAP_CELL.size}v${MINIMAP_CELL.size}h-${MINIMAP_CELL.size}z`;
  });

  const width = columns * MINIMAP_CELL.step,
    height = Math.ceil(vips.length / columns) * MINIMAP_CELL.step;
  const element = svgEl(
    "svg",
    { class: "mini", width, height, viewBox: `0 0 ${width} ${height}`, "aria-hidden": "true" },
    Object.entries(path).map(([kind, d]) => (d ? svgEl("path", { class: kind, d }) : null)),
  );

  const itemAtPointer = (event) => {
    const box = element.getBoundingClientRect(),
      scale = width / box.width;
    const x = Math.floor(((event.clientX - box.left) * scale) / MINIMAP_CELL.step),
      y = Math.floor(((event.clientY - box.top) * scale) / MINIMAP_CELL.step);
    return vips[y * columns + x];
  };

  const title = svgEl("title");
  element.append(title);
  element.addEventListener("mousemove", (event) => {
    const vip = itemAtPointer(event);
    title.textContent = vip ? `${vip.address} ${serviceLabel(vip)}` : "";
  });

  element.addEventListener("click", (event) => {
    const vip = itemAtPointer(event);
    if (vip) explain(vip.address);
  });

  return element;
}

function nodeCard(name, segmentIndex, maxChips, owned, standbyOf, routed) {
  // Nodes have no recorded past.
  const node = at === null ? findNode(name) : undefined;
  const gone = simulation && simulation.node === name;
  const shown = filter ? owned.filter(matchesFilter) : owned;
  const standbys = filter ? standbyOf.filter(matchesFilter) : standbyOf;
  const chipLimit = filter ? Math.max(maxChips, 4) : maxChips;

  const isDim = filter && shown.length === 0 && standbys.length === 0 && !nodeMatchesFilter(name);
  const nodeAddress = node
    ? (Object.values(node.interfaces)
        .flat()
        .find((net) => !net.includes(":")) ?? Object.values(node.interfaces).flat()[0])
    : undefined;

  const agent = node && !hasRunningAgent(node) ? `its agent is ${node.agent}` : null;
  const problem = node?.problem ?? agent ?? (node?.excluded ? "excluded: it carries no addresses" : null);
  const rest = shown.length - chipLimit;
  return el(
    "div",
    {
      class: `card${node && !node.well ? " bad" : ""}${node?.unreachable ? " dead" : ""}${gone ? " gone" : ""}${isDim ? " dim" : ""}`,
      "data-node": name,
      role: "group",
      "aria-label": `node ${name}: announces ${owned.length}${node ? `, stands by for ${standbyOf.length}` : ""}`,
    },
    div(
      "top",
      button(`n-${segmentIndex}-${name}`, shortNodeName(name), () => openNodeDialog(name), {
        class: "name",
        title: name,
      }),
      el("span", { class: "meta" }, maxChips && nodeAddress ? nodeAddress.split("/")[0] : String(owned.length)),
    ),
    problem ? el("div", { class: "problem said", title: problem }, problem) : null,
    div(
      "chips",
      shown.slice(0, chipLimit).map((vip) => vipChip(vip, "own")),
      rest > 0 && chipLimit
        ? button(`m-${segmentIndex}-${name}`, `${rest} more`, () => openNodeDialog(name), { class: "more" })
        : null,
    ),
    owned.length > chipLimit ? vipMinimap(owned, maxChips ? 16 : 12) : null,
    div(
      "meta below",
      [
        standbyOf.length ? `standby for ${standbyOf.length}` : null,
        routed && maxChips ? `${routed} routed` : null,
        node?.sessions && knowsSessions(node) && (maxChips || node.sessionsEstablished < node.sessions)
          ? `${node.routingDaemon} ${node.sessionsEstablished}/${node.sessions}`
          : null,
      ]
        .filter(Boolean)
        .join(" · "),
    ),
  );
}

function routerBadge({ neighbor, established, sessions, down }) {
  const isBad = established < sessions;
  const states = down.slice(0, 6).map((session) => `${session.node}: ${session.state}`);
  const nodes = down.slice(0, 3).map((session) => session.node);
  return el(
    "span",
    { class: `router said${isBad ? " bad" : ""}`, title: states.join(", ") },
    `router ${neighbor} · ${established}/${sessions} sessions`,
    isBad && ` · down: ${nodes.join(", ")}${down.length > 3 ? ` +${down.length - 3}` : ""}`,
  );
}

const MAX_CHIPS_PER_LIST = 40;

function renderAddresses() {
  const history = at === null ? null : [at, page.tracks];
  if (isUpToDate("who", page.vips, page.segments, page.nodes, page.routers, history, filter, simulation)) return;

  const vips = viewedVips();
  const owned = new Map(),
    standby = new Map(),
    routed = [],
    unowned = [];

  const addTo = (map, key, vip) => {
    if (!map.has(key)) map.set(key, []);
    map.get(key).push(vip);
  };

  for (const vip of vips) {
    if (vip.owner !== undefined) addTo(owned, `${vip.segment ?? "-"}/${vip.owner}`, vip);
    else if (vip.routedBy !== undefined) routed.push(vip);
    else unowned.push(vip);
    if (vip.standby !== undefined) addTo(standby, `${vip.segment ?? "-"}/${vip.standby}`, vip);
  }

  const wire = (segmentIndex, names, label, routers) => {
    const maxChips = chipsPerCard(names.length);
    const width = maxChips >= 5 ? 220 : maxChips === 3 ? 190 : 138;
    const cards = div(
      "cards",
      names.map((name) =>
        nodeCard(
          name,
          segmentIndex,
          maxChips,
          owned.get(`${segmentIndex}/${name}`) ?? [],
          standby.get(`${segmentIndex}/${name}`) ?? [],
          at === null && findNode(name)?.routes,
        ),
      ),
    );
    cards.style.setProperty("--card-width", `min(100%, ${width}px)`);
    return el(
      "div",
      { class: "wire", "data-wire": String(segmentIndex) },
      svgEl("svg", { "aria-hidden": "true" }),
      div("label", label, at === null && routers.map(routerBadge)),
      cards,
    );
  };

  const wires = page.segments.map((segment, segmentIndex) =>
    wire(
      segmentIndex,
      segment.nodes,
      el(
        "span",
        { class: "said" },
        el("b", {}, segment.subnets.join(", ")),
        ` on ${segment.interfaces.join(", ")} · ${pluralize(segment.nodes.length, "node")}`,
      ),
      segment.routers,
    ),
  );

  const placed = new Set(page.segments.flatMap((segment) => segment.nodes));
  const names = new Set([...page.nodes.map((node) => node.name), ...vips.flatMap((vip) => vip.owner ?? [])]);
  const others = [...names].filter((name) => !placed.has(name) || owned.has(`-/${name}`));
  if (others.length) wires.push(wire("-", others, el("b", {}, "No known subnet"), []));
  const badges = page.routers.map((router) => [routerBadge(router), " "]);
  if (badges.length && at === null) wires.push(el("p", {}, badges));

  const chipList = (title, vips, kind, describe) => {
    const shown = vips.filter(matchesFilter);
    const chips = shown.slice(0, MAX_CHIPS_PER_LIST).map((vip) => vipChip(vip, kind, describe(vip)));
    const more = shown.length - chips.length;
    const hint = more > 0 && el("span", { class: "quiet" }, `${more} more: filter, or look at the list`);
    return shown.length > 0 && div(null, el("h3", {}, title), div("chips across", chips, hint));
  };

  replaceContent(
    byId("who").querySelector(".body"),
    wires,
    chipList(
      `Routed, through ${pluralize(Math.max(0, ...routed.map((vip) => vip.routedBy)), "node")}`,
      routed,
      "routed",
      (vip) => (vip.well ? "" : vip.state),
    ),
    chipList(
      at === null ? "Not announced" : "Routed, or owner not recorded",
      unowned.filter((vip) => vip.address !== undefined),
      "unsure",
      (vip) => (at === null ? vip.state : ""),
    ),
    chipList(
      "Without an address",
      unowned.filter((vip) => vip.address === undefined),
      "bad",
      (vip) => vip.state,
    ),
    page.leftOut.vips
      ? quietText(`${page.leftOut.vips} more addresses are not shown: kubectl purelb vips has all.`)
      : null,
  );

  renderVipTable(vips);
  renderSimulation();
  const past = byId("past");
  past.hidden = at === null;
  if (at !== null)
    replaceContent(
      past,
      `The recorded owners at ${formatMoment(at)} UTC. Health, standbys and unrecorded addresses aren't shown. `,
      button("past-now", "back to now", viewNow),
    );

  drawWires();
}

/** Draws the lines of the network segments, and arrows that show where addresses would move. */
function drawWires() {
  for (const wire of document.querySelectorAll(".wire")) {
    const base = wire.getBoundingClientRect();
    const rows = new Map();
    for (const element of wire.querySelectorAll(".card")) {
      const box = element.getBoundingClientRect();
      const top = Math.round(box.top - base.top);
      if (!rows.has(top)) rows.set(top, []);
      rows.get(top).push(box.left - base.left + Math.min(30, box.width / 2));
    }
    let path = "",
      first = null,
      last = null,
      left = Infinity;
    for (const [top, centers] of rows) {
      const y = top - 13;
      first ??= y;
      last = y;
      left = Math.min(left, ...centers);
      path += `M${rows.size > 1 ? 7 : Math.min(...centers)} ${y}H${Math.max(...centers)}`;
      for (const x of centers) path += `M${x} ${y}V${top}`;
    }
    if (first !== null && last !== first) path += `M7 ${first}V${last}`;
    for (const element of wire.querySelectorAll(".label .router")) {
      const box = element.getBoundingClientRect();
      const x = box.left - base.left + 20;
      if (first !== null) path += `M${x} ${box.bottom - base.top}V${first}M${rows.size > 1 ? 7 : left} ${first}H${x}`;
    }
    replaceContent(wire.querySelector("svg"), path ? svgEl("path", { class: "bus", d: path }) : null);
  }

  drawArrows();
}

function drawArrows() {
  const body = byId("who").querySelector(".body");
  body.querySelector("svg.arrows")?.remove();
  if (!simulation) return;

  const base = body.getBoundingClientRect();
  const segment = new Map(page.vips.map((vip) => [vip.address, vip.segment]));
  const groups = new Map();
  for (const { address, to } of simulation.moves) {
    const key = `${segment.get(address) ?? "-"}/${to}`;
    groups.set(key, (groups.get(key) ?? 0) + 1);
  }

  const arrows = [];
  for (const [key, number] of groups) {
    const cut = key.indexOf("/"),
      segmentIndex = key.slice(0, cut),
      to = key.slice(cut + 1);
    const find = (name) =>
      body.querySelector(`[data-wire="${segmentIndex}"] [data-node="${CSS.escape(name)}"]`)?.getBoundingClientRect();
    const from = find(simulation.node),
      target = find(to);
    if (!from || !target) continue;
    // Draw an arc between the upper edges of the two cards.
    const middle = (box) => box.left + box.width / 2 - base.left;
    const x1 = middle(from),
      y1 = from.top - base.top + 2,
      x2 = middle(target),
      y2 = target.top - base.top;
    const bend = (x1 + x2) / 2 + (Math.abs(x2 - x1) < 20 ? 90 : 0),
      lift = Math.min(y1, y2) - 42;
    const angle = Math.atan2(y2 - lift, x2 - bend),
      tip = (turn) => `${x2 - 9 * Math.cos(angle + turn)} ${y2 - 9 * Math.sin(angle + turn)}`;
    arrows.push(
      svgEl("path", { class: "arrow", d: `M${x1} ${y1}Q${bend} ${lift} ${x2} ${y2}` }),
      svgEl("path", { class: "arrow-head", d: `M${x2} ${y2}L${tip(0.5)}L${tip(-0.5)}z` }),
      svgEl(
        "text",
        { class: "arrow-text", x: (x1 + 2 * bend + x2) / 4, y: (y1 + 2 * lift + y2) / 4 + 4, "text-anchor": "middle" },
        pluralize(number, "address"),
      ),
    );
  }

  body.append(svgEl("svg", { class: "arrows", "aria-hidden": "true" }, arrows));
}

function renderSimulation() {
  const container = byId("simulated");
  container.hidden = simulation === null;
  if (!simulation) return;

  const age = el("span", { class: "as-of", "aria-live": "off" });
  const controls = [button("end-simulation", "end the simulation", endSimulation), " ", age];
  renderAge(age, drainSimulation.shown);
  if (simulation.error) {
    replaceContent(container, el("span", { class: "wrong said" }, `No simulation: ${simulation.error} `), controls);
    return;
  }

  const to = new Map();
  for (const move of simulation.moves) to.set(move.to, [...(to.get(move.to) ?? []), move.address]);
  const summarize = (addresses) =>
    addresses.slice(0, 6).join(", ") + (addresses.length > 6 ? ` and ${addresses.length - 6} more` : "");
  replaceContent(
    container,
    el("b", {}, `If ${simulation.node} fails: `),
    simulation.moves.length
      ? `${pluralize(simulation.moves.length, "address")} ${simulation.moves.length === 1 ? "moves" : "move"}. `
      : "it owns no VIP. ",
    simulation.lost.length
      ? el("span", { class: "wrong" }, `${pluralize(simulation.lost.length, "address")} would have no owner. `)
      : "Nothing is left without an owner. ",
    controls,
    el(
      "ul",
      {},
      [...to].map(([node, addresses]) => el("li", { class: "said", title: node }, `${summarize(addresses)} → ${node}`)),
      simulation.lost.slice(0, 12).map((item) => el("li", { class: "wrong said" }, `${item.address}: ${item.why}`)),
    ),
  );
}

const drainSimulation = new SnapshotQuery("simulate", "node", byId("simulated"), (result, isFirst) => {
  simulation = { moves: [], ...result };
  renderAddresses();
  if (!isFirst) return;
  byId("simulated").scrollIntoView({ block: "nearest" });
  byId("simulated").querySelector("button").focus();
});

function simulateDrain(name) {
  byId("node").close();
  viewNow();
  drainSimulation.start(name);
}

function endSimulation() {
  drainSimulation.stop();
  simulation = null;
  renderAddresses();
}

const MAX_TABLE_ROWS = 200;
const routedLabel = (vip) => (vip.routedBy === undefined ? "–" : pluralize(vip.routedBy, "node"));

function renderVipTable(all) {
  const details = byId("list");
  if (!details.open) return;

  const rows = (all ?? viewedVips()).filter(matchesFilter);
  const titles = ["address", "Service", "group", "owner", "standby", "since", "state"];
  const headings = titles.map((text) => el("th", { scope: "col" }, text));
  const cells = (vip) => [
    cell(null, explainButton(`l-${explainTarget(vip)}`, vip.address ?? "none", explainTarget(vip))),
    cell("said", serviceLabel(vip)),
    cell("said", vip.group ?? "–"),
    el("td", { class: "said", title: vip.owner }, vip.owner ? shortNodeName(vip.owner) : routedLabel(vip)),
    el("td", { class: "said", title: vip.standby }, vip.standby ? shortNodeName(vip.standby) : "–"),
    cell(null, vip.since ? formatMoment(vip.since) : "–"),
    cell(`said ${HEALTH_CLASSES[vip.health]}`, vip.state),
  ];

  replaceContent(
    details.querySelector(".scroll"),
    table(headings, rows.slice(0, MAX_TABLE_ROWS).map(cells)),
    rows.length > MAX_TABLE_ROWS ? quietText(`${rows.length - MAX_TABLE_ROWS} more: filter`) : null,
  );
}

/** The name of the node whose dialog was opened last. */
let openNode = null;

function openNodeDialog(name) {
  openNode = name;
  openDialog(byId("node"));
  renderNodeDialog();
  updateLink();
}

/** Lists the addresses of a node that match the filter. */
function nodeVipList(title, vips, kind, describe) {
  const matching = vips.filter(matchesFilter);
  const chips = matching.slice(0, MAX_TABLE_ROWS).map((vip) => vipChip(vip, kind, describe(vip)));
  const more = matching.length - chips.length;
  return [
    el("h3", {}, `${title} ${pluralize(vips.length, "address")}`, filter && `, ${matching.length} in the filter`),
    div("chips across", chips, more > 0 && el("span", { class: "quiet" }, `${more} more: filter`)),
  ];
}

function renderNodeDialog() {
  const dialog = byId("node"),
    name = openNode,
    node = findNode(name);
  if (!dialog.open || isUpToDate("node", name, node, page.vips, page.segments, page.routers, filter, at)) return;

  byId("node-title").textContent = `Node ${name}`;
  if (!node) {
    replaceContent(dialog.querySelector(".body"), quietText("The cluster has no such node."));
    return;
  }

  const owned = page.vips.filter((vip) => vip.owner === name),
    standby = page.vips.filter((vip) => vip.standby === name);
  const version = node.version ? `, ${node.version}` : "";
  const state = hasRunningAgent(node) ? "running" : node.agent;
  const agent = `${state}${version}; sees ${pluralize(node.members, "member")}`;
  const sessions = `${node.sessionsEstablished} of ${pluralize(node.sessions, "session")} established`;
  const fact = (about, text, kind) => (text ? [el("dt", {}, about), el("dd", { class: kind }, text)] : null);
  const routers = [...page.segments.flatMap((segment) => segment.routers), ...page.routers];
  const down = routers.flatMap((router) =>
    router.down.filter((session) => session.node === name).map((session) => `${router.neighbor} ${session.state}`),
  );
  replaceContent(
    dialog.querySelector(".body"),
    el(
      "dl",
      {},
      fact("problem", node.problem, "wrong"),
      node.unreachable
        ? fact("agent", `unreachable from the other nodes${version}`, "wrong")
        : fact("agent", agent, hasRunningAgent(node) ? "" : "wrong"),
      fact("Kubernetes", node.ready ? "ready" : "not ready", node.ready ? "" : "wrong"),
      fact("excluded", node.excluded ? "by its label or a taint: it carries no addresses" : null),
      fact("LBNodeAgent", node.configuration ?? "none applies"),
      Object.entries(node.interfaces).map(([interfaceName, nets]) => fact(interfaceName, nets.join(", "))),
      fact("routed", node.routes ? pluralize(node.routes, "address") : null),
      fact(
        "routing daemon",
        node.routingDaemon && `${node.routingDaemon}, ${knowsSessions(node) ? sessions : "sessions unknown"}`,
      ),
      fact("sessions down", down.join(", "), "wrong"),
    ),
    div(
      "row",
      button("simulate", "Simulate a failure", () => simulateDrain(name)),
    ),
    nodeVipList("Announces", owned, "own", () => ""),
    nodeVipList("Standby for", standby, "standby", (vip) => (vip.owner ? `of ${vip.owner}` : "")),
  );
}

// ---- Pool usage

const CELL_CLASSES = { u: "used", p: "part", h: "foreign", x: "never", f: "free" };
const CELL_LABELS = { u: "in use", p: "partly used", h: "used by another host", x: "not for Services", f: "free" };
const mapIsOpen = new Map();
const mapCursors = new Map();

function addressAt(first, offset) {
  if (!first.includes(":")) {
    const number = first.split(".").reduce((sum, part) => sum * 256 + Number(part), 0) + offset;
    return [24, 16, 8, 0].map((shift) => Math.floor(number / 2 ** shift) % 256).join(".");
  }

  const [head, tail = ""] = first.split("::");
  const parts = (text) => (text === "" ? [] : text.split(":"));
  const zeros = first.includes("::") ? 8 - parts(head).length - parts(tail).length : 0;
  const hextets = [...parts(head), ...Array(zeros).fill("0"), ...parts(tail)];
  let number = hextets.reduce((sum, part) => sum * 65536n + BigInt(`0x${part}`), 0n) + BigInt(offset);
  const groups = [];
  for (let index = 0; index < 8; index++) {
    groups.unshift((number % 65536n).toString(16));
    number /= 65536n;
  }

  // The URL parser shortens the address to its usual form.
  return new URL(`http://[${groups.join(":")}]`).hostname.slice(1, -1);
}

function rangeMap(group, map, mapIndex) {
  const key = `g-${group.name}-${mapIndex}`;
  const columns = Math.min(32, Math.max(map.cells.length, 8)),
    step = 10;
  const paths = {};
  [...map.cells].forEach((symbol, index) => {
    const kind = CELL_CLASSES[symbol] ?? "free";
    paths[kind] = (paths[kind] ?? "") + `M${(index % columns) * step} ${Math.floor(index / columns) * step}h8v8h-8z`;
  });

  const width = columns * step,
    height = Math.ceil(map.cells.length / columns) * step;
  const caption = el("div", { class: "map-text quiet said", id: `${key}-text` });
  const cursor = svgEl("rect", { class: "cursor", width: 9, height: 9, x: -20, y: -20 });
  const vipsByAddress = new Map(page.vips.map((vip) => [vip.address, vip]));
  const describeCell = (index) => {
    const first = addressAt(map.first, index * map.each);
    const vip = map.each === 1 ? vipsByAddress.get(first) : undefined;
    const label = vip ? serviceLabel(vip) : CELL_LABELS[map.cells[index]];
    return `${first}${map.each > 1 ? ` and the next ${map.each - 1}` : ""}: ${label}`;
  };

  const element = svgEl(
    "svg",
    {
      class: "map",
      viewBox: `-1 -1 ${width + 1} ${height + 1}`,
      tabindex: "0",
      role: "slider",
      "data-key": key,
      "aria-label": `addresses of ${group.name}, ${map.range}`,
      "aria-valuemin": "0",
      "aria-valuenow": "0",
      "aria-valuemax": String(map.cells.length - 1),
    },
    Object.entries(paths).map(([kind, d]) => svgEl("path", { class: kind, d })),
    cursor,
  );

  element.style.maxWidth = `${width * 1.1}px`;
  const move = (index) => {
    if (index < 0 || index >= map.cells.length) return;
    mapCursors.set(key, index);
    cursor.setAttribute("x", (index % columns) * step - 0.5);
    cursor.setAttribute("y", Math.floor(index / columns) * step - 0.5);
    caption.textContent = describeCell(index);
    element.setAttribute("aria-valuenow", String(index));
    element.setAttribute("aria-valuetext", caption.textContent);
  };

  const itemAtPointer = (event) => {
    const box = element.getBoundingClientRect(),
      scale = (width + 1) / box.width;
    return (
      Math.floor(((event.clientY - box.top) * scale) / step) * columns +
      Math.floor(((event.clientX - box.left) * scale) / step)
    );
  };

  element.addEventListener("mousemove", (event) => move(itemAtPointer(event)));
  element.addEventListener("click", (event) => {
    if (map.cells[itemAtPointer(event)]) explain(addressAt(map.first, itemAtPointer(event) * map.each));
  });
  element.addEventListener("keydown", (event) => {
    const here = mapCursors.get(key) ?? 0;
    const offset = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
    if (offset) move(here + offset);
    else if (event.key === "Home") move(0);
    else if (event.key === "End") move(map.cells.length - 1);
    else if (event.key === "Enter") explain(addressAt(map.first, here * map.each));
    else return;
    event.preventDefault();
  });

  element.addEventListener("focus", () => move(mapCursors.get(key) ?? 0));
  if (mapCursors.has(key)) move(mapCursors.get(key));
  return [
    div(
      "quiet said",
      map.range,
      map.each > 1 ? ` · a cell is ${map.each} addresses` : "",
      map.isCut ? " · the beginning" : "",
    ),
    element,
    caption,
  ];
}

function renderPoolUsage() {
  const holders = page.vips.map((vip) => [vip.address, serviceLabel(vip)]);
  if (isUpToDate("full", page.groups, holders, page.leftOut.groups, [...mapIsOpen])) return;

  const groups = page.groups.map((group) => {
    const cells = group.maps.reduce((sum, map) => sum + map.cells.length, 0);
    const isOpen = mapIsOpen.get(group.name) ?? (cells <= 256 && page.groups.length <= 6);
    const kind = [group.announce, group.source === "pools" ? null : group.source].filter(Boolean).join(", ");
    const bars = group.families.map((usage) => {
      const size = usage.free === undefined ? undefined : usage.used + usage.free;
      const percent = size ? Math.min(100, (usage.used * 100) / size) : usage.used ? 1 : 0;
      const bar = el("i", { class: size !== undefined && usage.free === 0 && size > 0 ? "full" : "" });
      bar.style.width = `${percent && Math.max(percent, 1)}%`;
      return [
        div(
          "top",
          el("span", { class: "quiet" }, usage.family),
          el("span", {}, `${usage.used} of ${size === undefined ? "many" : size}`),
        ),
        el(
          "div",
          {
            class: "bar",
            role: "img",
            "aria-label": `${group.name} ${usage.family}: ${Math.round(percent)} percent in use`,
          },
          bar,
        ),
      ];
    });
    const details = cells
      ? el(
          "details",
          {
            open: isOpen,
            ontoggle: (event) => {
              if (event.target.open === mapIsOpen.get(group.name)) return;
              mapIsOpen.set(group.name, event.target.open);
              renderPoolUsage();
            },
          },
          el("summary", { "data-key": `s-${group.name}` }, "map"),
          isOpen ? group.maps.map((map, number) => rangeMap(group, map, number)) : null,
        )
      : null;
    mapIsOpen.set(group.name, isOpen);
    return div(
      "group",
      div(
        "top",
        el("b", { class: "said" }, group.name),
        el("span", { class: "quiet said" }, `${kind || "refused"} · ${group.servedBy}`),
      ),
      bars,
      group.namespaceLimit ? div("quiet said", group.namespaceLimit) : null,
      group.waiting ? div("wrong", `${pluralize(group.waiting, "Service")} pending`) : null,
      group.problem ? div("wrong said", group.problem) : null,
      details,
    );
  });

  replaceContent(
    byId("full").querySelector(".body"),
    groups.length ? groups : quietText("There is no ServiceGroup."),
    page.leftOut.groups ? quietText(`${page.leftOut.groups} more groups: kubectl purelb pools has all.`) : null,
  );
}

// ---- Timeline of moves

const MAX_TIMELINES = 30;

function timeWindow() {
  const end = millis(page.time),
    seconds = Number(byId("window").value);
  const first = millis(page.remembersSince) ?? end - 600_000;
  return { start: Math.max(seconds ? end - seconds * 1000 : 0, Math.min(first, end - 60_000)), end };
}

function nodeColorClass(name) {
  const index = page.nodes.findIndex((node) => node.name === name);
  return `n${(index < 0 ? 7 : index) % 8}`;
}

const omittedHistoryText = (what) => quietText(`Older history is left out (${what}): kubectl purelb history has all.`);

function renderMoves() {
  const { start, end } = timeWindow();
  const body = byId("moves").querySelector(".body");
  const isWithin = (span) => (millis(span.until) ?? Infinity) > start;
  const tracks = page.tracks
    .filter((track) => track.spans.some(isWithin))
    .filter((track) => matchesTexts(track.address, track.spans.map((span) => [span.node, span.service])));

  const width = Math.max(260, body.clientWidth),
    isNarrow = width < 620;
  const trackName = (track) => `${track.address} ${track.spans.findLast((span) => span.service)?.service ?? ""}`;
  const longestName = Math.max(0, ...tracks.slice(0, MAX_TIMELINES).map((track) => trackName(track).length));
  const left = isNarrow ? 0 : Math.min(longestName * 7 + 12, width / 2),
    rowHeight = isNarrow ? 40 : 26,
    top = 4;
  const shown = tracks.slice(0, MAX_TIMELINES),
    bottom = top + shown.length * rowHeight;
  const x = (time) => left + ((Math.min(Math.max(time, start), end) - start) / (end - start)) * (width - left - 1);
  const parts = [];
  const ticks = isNarrow ? 3 : 6;
  for (let tick = 0; tick <= ticks; tick++) {
    const time = start + ((end - start) * tick) / ticks,
      offsetX = x(time);
    const text =
      end - start > 2 * 86_400_000
        ? formatDate(time).slice(5)
        : formatTime(time).slice(0, end - start < 1_200_000 ? 8 : 5);
    parts.push(
      svgEl("line", { class: "rule", x1: offsetX, x2: offsetX, y1: 0, y2: bottom + 2 }),
      svgEl(
        "text",
        {
          class: "axis",
          x: offsetX,
          y: bottom + 15,
          "text-anchor": tick === 0 ? "start" : tick === ticks ? "end" : "middle",
        },
        text,
      ),
    );
  }

  const truncate = (text, space) => {
    const letters = Math.floor(space / 7);
    return text.length <= letters ? text : letters < 2 ? "" : `${text.slice(0, letters - 1)}…`;
  };

  shown.forEach((track, number) => {
    const y = top + number * rowHeight,
      barY = isNarrow ? y + 16 : y,
      barHeight = 20;
    const name = trackName(track);
    parts.push(
      svgEl(
        "text",
        { x: 0, y: y + (isNarrow ? 12 : 15) },
        truncate(name, isNarrow ? width : left - 6),
        svgEl("title", {}, name),
      ),
    );
    for (const span of track.spans.filter(isWithin)) {
      const from = millis(span.from) ?? -Infinity,
        until = millis(span.until) ?? end;
      const x1 = x(from),
        x2 = Math.max(x(until), x1 + 1);
      const tooltip =
        `${track.address} ${span.node ?? "routed, or on an unknown node"}${span.service ? `, ${span.service}` : ""}: ` +
        `${span.from ? formatMoment(from) : "before"} – ${span.until ? formatMoment(until) : "now"}` +
        `${span.cause ? `; ${describeCause(span.cause)}` : ""}` +
        `${span.milliseconds === undefined ? "" : `, ${span.milliseconds} ms outage`}`;
      parts.push(
        svgEl(
          "rect",
          {
            class: span.node ? nodeColorClass(span.node) : "unknown",
            x: x1,
            y: barY,
            width: x2 - x1,
            height: barHeight,
          },
          svgEl("title", {}, tooltip),
        ),
        svgEl(
          "text",
          { class: "in-bar", x: x1 + 5, y: barY + 14 },
          truncate(span.node ? shortNodeName(span.node) : "", x2 - x1 - 10),
        ),
      );
      if (span.milliseconds !== undefined && from >= start) {
        const gapText = `${span.milliseconds} ms`,
          space = gapText.length * 6.4 + 8,
          labelX = x1 > left + 70 ? x1 - space - 3 : x1 + 3;
        const kind = span.milliseconds ? "" : " none";
        parts.push(
          svgEl("line", { class: `gap${kind}`, x1, x2: x1, y1: barY - 2, y2: barY + barHeight + 2 }),
          svgEl("rect", { class: "gap-back", x: labelX, y: barY + 3, width: space, height: 14, rx: 4 }),
          svgEl(
            "text",
            { class: `gap-text${kind}`, x: labelX + space / 2, y: barY + 14, "text-anchor": "middle" },
            gapText,
            svgEl("title", {}, tooltip),
          ),
        );
      }
    }
  });

  if (at !== null && at >= start)
    parts.push(svgEl("line", { class: "at", x1: x(at), x2: x(at), y1: 0, y2: bottom + 2 }));
  const chart = svgEl(
    "svg",
    {
      class: "time",
      width,
      height: bottom + 20,
      role: "img",
      "aria-label": `the last moves of ${pluralize(tracks.length, "address")}; the list below has them in words`,
    },
    parts,
  );

  chart.addEventListener("click", (event) => {
    const offsetX = event.clientX - chart.getBoundingClientRect().left;
    if (offsetX >= left) goTo(start + ((offsetX - left) / (width - left)) * (end - start));
  });

  const rest = tracks.length - shown.length;
  replaceContent(
    body,
    shown.length
      ? chart
      : quietText(filter ? "No matching VIP moved in this period." : "No VIP moved in this period."),
    rest > 0 ? quietText(`${rest} more addresses: filter to see them`) : null,
    page.leftOut.tracks ? omittedHistoryText(pluralize(page.leftOut.tracks, "address")) : null,
  );

  const slider = byId("when");
  slider.value = at === null ? 1000 : Math.round(((at - start) / (end - start)) * 1000);
  const text = at === null ? "now" : `${formatMoment(at)} UTC`;
  byId("when-text").textContent = text;
  slider.setAttribute("aria-valuetext", text);
  renderEventTable();
}

function renderEventTable() {
  const details = byId("happened");
  if (!details.open) return;

  if (isUpToDate("happened", page.happened, page.leftOut.events, filter, formatDate(page.time))) return;

  const rows = page.happened.filter((event) => matchesTexts(event.address, event.from, event.to, event.services));

  const describe = (event) =>
    event.what === "moved"
      ? `${event.from === undefined ? "–" : shortNodeName(event.from)} → ${shortNodeName(event.to)}, ${describeCause(event.cause)}`
      : event.what === "given"
        ? "assigned"
        : "released";

  const titles = ["time", "address", "Service", "what", "gap"];
  const headings = titles.map((text) => el("th", { scope: "col", class: text === "gap" ? "number" : "" }, text));
  const cells = (event) => [
    cell(null, formatMoment(event.time)),
    cell(null, explainButton(`h-${event.time}-${event.address}`, event.address, event.address)),
    cell("said", event.services.join(", ")),
    cell("said", describe(event)),
    cell("number", event.milliseconds === undefined ? "" : `${event.milliseconds} ms`),
  ];
  replaceContent(
    details.querySelector(".scroll"),
    page.leftOut.events ? omittedHistoryText(pluralize(page.leftOut.events, "event")) : null,
    table(headings, rows.map(cells)),
  );
}

function goTo(time) {
  at = time >= timeWindow().end ? null : time;
  if (at !== null) endSimulation();
  renderMoves();
  renderAddresses();
}

function viewNow() {
  if (at !== null) {
    at = null;
    renderMoves();
    renderAddresses();
  }
}

// ---- Explain dialog

const STEP_TITLES = { asked: "Request", given: "Address", announced: "Node", traffic: "Endpoints", counted: "Traffic" };
const STEP_SYMBOLS = { well: "√", waits: "…", wrong: "×", unknown: "?" };
const TRAFFIC_STEP_STATES = { healthy: "well", degraded: "waits", failing: "wrong", unknown: "unknown" };

const explanation = new SnapshotQuery("explain", "what", byId("explain").querySelector(".body"), (report, isFirst) => {
  const body = explanation.container;
  // A screen reader would otherwise read the whole dialog at each refresh.
  body.setAttribute("aria-live", isFirst ? "polite" : "off");
  if (report.error) replaceContent(body, el("p", { class: "wrong said" }, report.error));
  else replaceContent(body, report.items.map(explanationView));
});

async function explain(target) {
  byId("what").value = target ?? "";
  openDialog(byId("explain"));
  explanation.stop();
  replaceContent(explanation.container, target ? quietText("loading…") : null);
  const loaded = target && explanation.start(target);
  if (!target) byId("what").focus();
  updateLink();
  renderConnection();
  await loaded;
}

/** Gives the notes about failed connections and missing endpoints the severity that they have under Problems. */
function rankFindings({ findings, health }) {
  const healthCodes = "{{healthCodes}}".split(" ");
  const severity = health === "failing" ? "error" : "warning";
  const rank = (finding) => Object.keys(SEVERITY_SYMBOLS).indexOf(finding.severity);
  return findings
    .map((finding) => (healthCodes.includes(finding.code) ? { ...finding, severity } : finding))
    .sort((a, b) => rank(a) - rank(b));
}

function commandView(command) {
  const copy = (event) =>
    navigator.clipboard
      ?.writeText(command)
      .then(() => (event.target.textContent = "copied"))
      .catch(() => {});
  return div("command", el("code", {}, command), button(`copy-${command}`, "copy", copy));
}

const eventCells = (event) => [
  cell(null, event.time ? formatMoment(event.time) : "–"),
  cell(event.kind === "Warning" ? "waits" : "", event.reason),
  cell("said", event.message, event.count > 1 ? ` (${event.count} times)` : ""),
];

const VERDICT_TEXTS = {
  noNewConnections: "no new connections",
  noReply: "no reply",
  unacknowledged: "replies lost",
};
const describeVerdict = ({ family, verdict }) => `${family ? `${family}: ` : ""}${VERDICT_TEXTS[verdict] ?? verdict}`;

function explanationView(item) {
  const factsAbout = (about) => item.facts.filter((fact) => fact.about === about).map((fact) => fact.said);
  // The last step covers endpoints and counters, which the dialog shows separately.
  const lastStages = [
    { name: "traffic", state: item.endpointState },
    { name: "counted", state: TRAFFIC_STEP_STATES[item.trafficHealth] },
  ];
  const isUnchecked = ({ name, state }) =>
    name === "announced" && state === "well" && page.header.unknown.includes("announcements");
  const firstStages = item.steps?.slice(0, -1).map((it) => (isUnchecked(it) ? { ...it, state: "unknown" } : it));
  const stages = firstStages ? [...firstStages, ...lastStages] : [];
  const inSteps = new Set(stages.map((step) => step.name));
  const steps = stages.map((step) =>
    el(
      "div",
      { class: `step ${step.state}`, role: "listitem" },
      el("h3", {}, `${STEP_SYMBOLS[step.state]} ${STEP_TITLES[step.name] ?? step.name}`),
      step.name === "counted" && item.traffic && el("p", {}, describeVerdict(item)),
      factsAbout(step.name).length ? factsAbout(step.name).map((text) => el("p", {}, text)) : quietText("nothing yet"),
    ),
  );

  const columns = ["port", "protocol", "node", "attempts", "answered", "refused", "ignored"];
  const headings = columns.map((key) => el("th", {}, key.replace("ignored", "no reply")));
  const traffic = item.traffic?.map((row) => columns.map((key) => cell(null, row[key])));
  const eventTable = table(null, item.events.map(eventCells));
  return el(
    "article",
    {},
    el("p", { class: `headline ${HEALTH_CLASSES[item.health]}` }, item.headline),
    item.nextStep ? el("p", { class: "said" }, item.nextStep) : null,
    item.also ? el("p", { class: "said" }, item.also) : null,
    steps.length ? el("div", { class: "steps", role: "list", "aria-label": "from request to traffic" }, steps) : null,
    rankFindings(item).map((finding) =>
      div(
        "finding",
        findingPill(finding),
        div("said", finding.object === item.object ? "" : `${finding.object}: `, finding.message),
      ),
    ),
    item.commands.length ? [el("h3", {}, "Suggested fix"), item.commands.map(commandView)] : null,
    el(
      "dl",
      {},
      item.facts
        .filter((fact) => !inSteps.has(fact.about))
        .map((fact) => [el("dt", {}, fact.title), el("dd", {}, fact.said)]),
    ),
    traffic && div("scroll", table(headings, traffic)),
    item.events.length ? [el("h3", {}, "Events, the latest first"), div("scroll", eventTable)] : null,
    (item.notAsked ?? []).map((text) => el("p", { class: "quiet said" }, `? not checked: ${text}`)),
  );
}

// ---- Main

/** The page's sections, in the order of their keyboard shortcuts. */
const SECTION_IDS = ["needs", "who", "full", "moves", "traffic"];

function show(next) {
  const isFirst = page === null;
  page = next;
  byId("first").hidden = true;
  for (const id of SECTION_IDS) byId(id).hidden = false;
  if (isFirst) {
    // Choose the shortest window that contains a move.
    const last = page.happened.find((event) => event.what === "moved");
    const ago = last ? (millis(page.time) - millis(last.time)) / 1000 : 0;
    byId("window").value = [600, 3600, 86_400, 604_800].find((seconds) => ago < seconds * 0.8) ?? 0;
    if (location.hash) followLink();
  }
  render();
}

function render() {
  if (!page) return;
  renderHeader();
  renderFindings();
  renderAddresses();
  renderPoolUsage();
  renderMoves();
  renderTraffic();
  renderNodeDialog();
  renderConnection();
}

byId("ask").addEventListener("click", () => explain());
byId("help-open").addEventListener("click", () => openDialog(byId("help")));
byId("explain-form").addEventListener("submit", (event) => {
  event.preventDefault();
  explain(byId("what").value.trim());
});

byId("window").addEventListener("change", () => {
  if (at !== null && at < timeWindow().start) at = null;
  if (page) {
    renderMoves();
    renderAddresses();
  }
});

byId("when").addEventListener("input", (event) => {
  const { start, end } = timeWindow();
  goTo(start + ((end - start) * Number(event.target.value)) / 1000);
});

byId("now").addEventListener("click", viewNow);
byId("list").addEventListener("toggle", () => {
  if (page) renderVipTable();
});
byId("happened").addEventListener("toggle", () => {
  if (page) renderEventTable();
});
for (const dialog of document.querySelectorAll("dialog")) {
  dialog.addEventListener("close", handleDialogClose);
  // A drag that selects text also ends in a click, so the press must be on the backdrop too.
  const isOnBackdrop = ({ target, clientX: x, clientY: y }) => {
    const box = dialog.getBoundingClientRect();
    return target === dialog && (x < box.left || x > box.right || y < box.top || y > box.bottom);
  };
  let wasPressedOnBackdrop = false;
  dialog.addEventListener("pointerdown", (event) => (wasPressedOnBackdrop = isOnBackdrop(event)));
  dialog.addEventListener("click", (event) => {
    if (wasPressedOnBackdrop && isOnBackdrop(event)) dialog.close();
  });
}

document.addEventListener("keydown", (event) => {
  const isText = event.target.matches?.("input:not([type=range]), textarea, select");
  if (event.key === "Escape") {
    if (document.querySelector("dialog[open]")) return;
    if (filter) setFilter("");
    else if (simulation) endSimulation();
    byId("filter").blur();
    return;
  }
  if (isText || event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
  const action = {
    "/": () => byId("filter").focus(),
    "?": () => openDialog(byId("help")),
    e: () => explain(),
    t: () => byId("when").focus(),
    n: viewNow,
  }[event.key];
  const section = byId(SECTION_IDS[Number(event.key) - 1]);
  if (!(action || section) || !page) return;
  event.preventDefault();
  if (action) action();
  else {
    section.scrollIntoView();
    section.focus({ preventScroll: true });
  }
});

let lastBodyWidth = 0;
new ResizeObserver(() => {
  if (page && lastBodyWidth !== document.body.clientWidth) {
    lastBodyWidth = document.body.clientWidth;
    renderMoves();
    drawWires();
  }
}).observe(document.body);

new ResizeObserver(() => {
  if (page) drawWires();
}).observe(byId("who").querySelector(".body"));

new ResizeObserver(([{ target }]) => {
  document.documentElement.style.setProperty("--header-height", `${target.offsetHeight}px`);
}).observe(document.querySelector("header"));
setInterval(renderConnection, 1000);
poll();
