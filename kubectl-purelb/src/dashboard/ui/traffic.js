// The Traffic section. The server appends this file to page.js.

const GRAPH = { width: 600, height: 36, minMs: 60_000, maxMs: 300_000 };
const MIN_SAMPLE_MS = 3_000;
/** A gap between samples that is longer than this is hatched in the graph. */
const MAX_SAMPLE_MS = 30_000;
const COLLAPSED_TRAFFIC_ROWS = 8;
const MAX_SHARES = 6;
/** All samples without traffic share this object, to save memory. */
const IDLE_SERVICE = { rates: null, nodes: {} };

/** The rates since the page was opened, the oldest first. */
let trafficSamples = [];
let showsAllTraffic = false;

function recordTraffic() {
  const time = millis(page.time);
  if (time - (trafficSamples.at(-1)?.time ?? -Infinity) < MIN_SAMPLE_MS) return;
  const counted = Object.entries(page.traffic.services)
    .filter(([, service]) => service.rates)
    .map(([name, service]) => [name, bandwidth(service.rates) > 0 || service.isPartial ? service : IDLE_SERVICE]);
  trafficSamples = trafficSamples.filter((sample) => time - sample.time < GRAPH.maxMs);
  trafficSamples.push({ time, services: new Map(counted) });
}

const bandwidth = (rates) => (rates ? rates.receivedBitsPerSecond + rates.sentBitsPerSecond : 0);
const connectionRate = (rates) => rates?.connectionsPerSecond ?? 0;

function formatRate(rate, unit) {
  const power = Math.min(3, Math.floor(Math.log10(Math.max(rate, 1)) / 3));
  const scaled = rate / 1000 ** power;
  return `${scaled.toFixed(scaled > 0 && scaled < 9.95 ? 1 : 0)} ${["", "k", "M", "G"][power]}${unit}`.trim();
}

/** Draws one bar for each sample, stacked by node. The share of failed connections is red. */
function trafficGraph(name, measure, spanMs) {
  const end = trafficSamples.at(-1).time;
  const x = (time) => Math.max(0, GRAPH.width * (1 - (end - time) / spanMs));
  const peak = Math.max(...trafficSamples.map((sample) => measure(sample.services.get(name)?.rates))) || 1;

  const paths = new Map();
  const uncertainPaths = new Map();
  let counted = "";
  let failed = "";
  trafficSamples.forEach((sample, index) => {
    const service = sample.services.get(name);
    if (!service) return;
    const start = Math.max(trafficSamples[index - 1]?.time ?? sample.time - MIN_SAMPLE_MS, sample.time - MAX_SAMPLE_MS);
    const bars = service.isPartial || service.isReused ? uncertainPaths : paths;
    if (bars === paths) counted += `M${x(start)} 0H${x(sample.time)}V${GRAPH.height}H${x(start)}z`;
    if (service === IDLE_SERVICE) return;

    const nodes = Object.entries(service.nodes);
    let y = GRAPH.height;
    for (const [node, rates] of nodes.length ? nodes : [["all nodes", service.rates]]) {
      const height = (GRAPH.height * measure(rates)) / peak;
      bars.set(node, `${bars.get(node) ?? ""}M${x(start)} ${y}v${-height}H${x(sample.time)}V${y}z`);
      y -= height;
    }

    // Scale the share of failed connections to the graph's height instead of the bar's, because failed connections
    // carry few bytes.
    const failedHeight = GRAPH.height * Math.min(1, service.failedPerSecond / connectionRate(service.rates));
    if (failedHeight > 0) failed += `M${x(start)} ${GRAPH.height}v${-failedHeight}H${x(sample.time)}V${GRAPH.height}z`;
  });

  return svgEl(
    "svg",
    { class: "graph", viewBox: `0 0 ${GRAPH.width} ${GRAPH.height}`, preserveAspectRatio: "none", "aria-hidden": "true" },
    svgEl("title", {}, "Hatched periods have missing, partial or outdated data"),
    svgEl("path", { class: "counted", d: counted }),
    [...uncertainPaths].map(([node, d]) => svgEl("path", { class: `${nodeColorClass(node)} uncertain`, d })),
    [...paths].map(([node, d]) => svgEl("path", { class: nodeColorClass(node), d }, svgEl("title", {}, node))),
    failed !== "" && svgEl("path", { class: "failed", d: failed }, svgEl("title", {}, "failed connections")),
  );
}

function nodeShares(service, measure) {
  const nodes = Object.entries(service.nodes).filter(([, rates]) => measure(rates) > 0);
  if (nodes.length > MAX_SHARES) nodes.sort(([, a], [, b]) => measure(b) - measure(a));
  const share = ([node, rates]) =>
    el(
      "span",
      { class: "share said", title: node },
      svgEl("svg", { width: 9, height: 9 }, svgEl("rect", { class: nodeColorClass(node), width: 9, height: 9 })),
      ` ${shortNodeName(node)} ${Math.round((100 * measure(rates)) / measure(service.rates))}%`,
    );
  return [nodes.slice(0, MAX_SHARES).map(share), nodes.length > MAX_SHARES && `${nodes.length - MAX_SHARES} more`];
}

function trafficCells(name, service, measure, spanMs) {
  const rateCell = (label, rate, unit) => {
    const text = service.isPartial && !rate ? "not available" : `${service.isPartial ? "≥ " : ""}${formatRate(rate, unit)}`;
    return el("td", { class: rate ? "number" : "number quiet", "data-label": label }, text);
  };
  const family = service.failedFamily ? ` of ${service.failedFamily}` : "";
  const failed = service.failedPercent === null ? "–" : `${service.failedPercent}%${family}`;
  const color = HEALTH_CLASSES[serviceHealth(name) ?? service.health];
  return [
    el("td", { class: `said ${color}` }, button(`t-${name}`, name, () => explain(name))),
    rateCell("connections/s", service.rates?.connectionsPerSecond, ""),
    el("td", { class: `number ${service.isFailing ? color : ""}`, "data-label": "failed" }, failed),
    rateCell("in", service.rates?.receivedBitsPerSecond, "bit/s"),
    rateCell("out", service.rates?.sentBitsPerSecond, "bit/s"),
    el("td", { class: "history" }, trafficGraph(name, measure, spanMs)),
    el("td", {}, nodeShares(service, measure)),
  ];
}

function renderTraffic() {
  recordTraffic();
  const unit = byId("measure").value;
  const time = trafficSamples.at(-1).time;
  if (isUpToDate("traffic", page.traffic, page.serviceHealth, time, filter, unit, showsAllTraffic)) return;

  // Sort by the total over the whole graph, so that the rows don't jump around between samples.
  const measure = unit === "bits" ? bandwidth : connectionRate;
  const total = (name) => trafficSamples.reduce((sum, sample) => sum + measure(sample.services.get(name)?.rates), 0);
  const matching = matchingServices();
  const rows = Object.entries(page.traffic.services)
    .filter(([name, { nodes }]) => matching.has(name) || matchesTexts(name, Object.keys(nodes)))
    .map(([name, service]) => ({ name, service, total: total(name) }))
    .sort((a, b) => b.service.isFailing - a.service.isFailing || b.total - a.total);
  const shown = rows.slice(0, showsAllTraffic ? MAX_TABLE_ROWS : COLLAPSED_TRAFFIC_ROWS);

  const spanMs = Math.max(GRAPH.minMs, trafficSamples.at(-1).time - trafficSamples[0].time);
  const period = spanMs < 120_000 ? `${Math.round(spanMs / 1000)} s` : `${Math.round(spanMs / 60_000)} minutes`;
  const heading = (text, kind) => el("th", { scope: "col", class: kind }, text);
  const headings = [
    heading("Service"),
    ["connections/s", "failed", "in", "out"].map((text) => heading(text, "number")),
    heading(`last ${period}`, "history"),
    heading("by node"),
  ];
  const toggleRows = () => {
    showsAllTraffic = !showsAllTraffic;
    renderTraffic();
  };

  const cells = shown.map(({ name, service }) => trafficCells(name, service, measure, spanMs));
  byId("measure").parentElement.hidden = rows.length === 0;
  replaceContent(
    byId("traffic").querySelector(".body"),
    rows.length ? table(headings, cells) : page.traffic.gaps.length === 0 && quietText("No Services to show."),
    rows.length > COLLAPSED_TRAFFIC_ROWS &&
      button("more-traffic", showsAllTraffic ? "show fewer" : `show ${rows.length - shown.length} more`, toggleRows),
    showsAllTraffic && rows.length > shown.length && quietText(`${rows.length - shown.length} more: filter to see them`),
    page.traffic.gaps.map((gap) => el("p", { class: "quiet said" }, `Traffic counters are ${gap}.`)),
  );
}

byId("measure").addEventListener("change", renderTraffic);
