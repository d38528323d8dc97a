// Renders the view that ../view.go defines. Clients choose their own names, so data must reach the
// page only as text nodes, never as markup.

import { stackedChart } from "./chart.js";
import { ago, bytes, clock, count, percent, rate, sum } from "./format.js";

const REFRESH_MS = 2000;
const MAX_SAVES = 20;
const TIMEOUT_MS = 20000;
const METER_COLOR = "#7c8aa0";
const READ_FLOWS = [
  { key: "oneSided", label: "Memory, one-sided", color: "#2bb3a3" },
  { key: "tcp", label: "Memory, over TCP", color: "#8fbf4d" },
  { key: "rpc", label: "Memory, over gRPC", color: "#9b7be0" },
  { key: "disk", label: "Disk", color: "#4a86e0" },
  { key: "peer", label: "Other nodes", color: "#d86fa8" },
  { key: "origin", label: "Origin", color: "#f0a63a" },
];
const INCOMING_FLOWS = [
  { key: "fetched", label: "Origin", color: "#f0a63a" },
  { key: "written", label: "Writes", color: METER_COLOR },
];

const $ = (selector) => document.querySelector(selector);
const readRate = (ns) => sum(READ_FLOWS, (flow) => ns.rates[flow.key]);

function element(tag, className, ...children) {
  const e = document.createElement(tag);
  e.className = className;
  e.append(...children.flat());
  return e;
}

const muted = (text) => element("span", "muted", text);
const badge = (level, text) => element("span", `badge ${level}`, text);

// bar draws parts, given as [value, color], as shares of total.
function bar(total, ...parts) {
  return element("span", "bar", parts.map(([value, color]) => {
    const part = element("span", "");
    Object.assign(part.style, { width: percent(value, total), background: color });
    return part;
  }));
}

const usage = (used, limit) =>
  limit ? [bar(limit, [used, METER_COLOR]), bytes(used), muted(` of ${bytes(limit)}`)] : bytes(used);

// hits replaces the sources of a namespace that evicts, which would leave out its misses.
function hits(ns) {
  const gets = ns.hits + ns.misses;
  if (!gets) return null;
  const evictions = ns.evictions ? `, ${count(Math.ceil(ns.evictions))} evictions/s` : "";
  return [bar(gets, [ns.hits, "#2bb3a3"]), percent(ns.hits, gets), muted(` hits${evictions}`)];
}

function sources(ns) {
  const total = readRate(ns);
  if (!total) return null;
  const value = (flow) => ns.rates[flow.key] ?? 0;
  const largest = READ_FLOWS.reduce((a, b) => (value(b) > value(a) ? b : a));
  const shares = bar(total, ...READ_FLOWS.map((flow) => [value(flow), flow.color]));
  shares.title = READ_FLOWS.map((flow) => `${flow.label}: ${percent(value(flow), total)}`).join("\n");
  return [shares, percent(value(largest), total), muted(` ${largest.label}`)];
}

function kind({ name, origin, evict }) {
  if (evict) return "evicts";
  if (!origin) return "replicated";
  return name === origin ? "cache" : `cache of ${origin}`;
}

// A column is [heading, class, cell]. An empty cell shows a dash.
const NAMESPACE_COLUMNS = [
  ["URL or name", "wrap", (ns) => element("strong", "", ns.name)],
  ["Kind", "", kind],
  ["Clients", "number", (ns) => ns.clients && count(ns.clients)],
  ["Reads", "number", (ns) => readRate(ns) && rate(readRate(ns))],
  ["Source or hits", "", (ns) => (ns.evict ? hits(ns) : sources(ns))],
  ["In memory", "", (ns) => usage(ns.memory, ns.memoryQuota)],
  ["Stored", "", (ns) => usage(ns.stored, ns.storageQuota)],
  ["Not uploaded", "", (ns) => ns.dirtyChanges && [bytes(ns.dirty), muted(` oldest ${count(ns.dirtyAge)} s`)]],
  ["Warm-up", "", (ns) => ns.warmTotal && usage(ns.warmDone, ns.warmTotal)],
];
const UPLOAD_LEVELS = { uploading: "healthy", blocked: "degraded" };
const SAVE_COLUMNS = [
  ["URL", "wrap", (s) => element("strong", "", s.url)],
  ["Last save", "number", (s) => ago(s.age_ms)],
  ["All in bucket", "number", (s) => ({ complete: "now", behind: ago(s.behind_ms) })[s.bucket] ?? s.bucket],
];
const UPLOAD_COLUMNS = [
  ["URL", "wrap", (u) => element("strong", "", u.url)],
  ["Changes", "number", (u) => count(u.changes)],
  ["Size", "number", (u) => bytes(u.bytes)],
  ["Oldest", "number", (u) => `${count(u.age_ms / 1000)} s`],
  ["State", "", (u) => badge(UPLOAD_LEVELS[u.state] ?? "info", u.state)],
  ["Reason", "wrap", (u) => u.reason],
];
const RANK_COLUMNS = [
  ["Job", "wrap", (r) => element("strong", "", r.job)],
  ["Rank", "number", (r) => String(r.rank)],
  ["Data", "wrap", (r) => r.namespace],
  ["Samples", "number", (r) => r.samples && `${count(r.samples)}/s`],
  ["Loop waits", "", (r) => (r.loopMeasured ? [bar(1, [r.loopWait, "#f0a63a"]), percent(r.loopWait, 1)] : muted("unknown"))],
  ["Loader waits for kvd", "", (r) => [bar(1, [r.wait, "#f0a63a"]), percent(r.wait, 1)]],
  ["Loader in the transform", "", (r) => r.transform && [bar(1, [r.transform, METER_COLOR]), percent(r.transform, 1)]],
  ["Blocked for", "number", (r) => r.blocked >= 1 && `${count(r.blocked)} s`],
];
const NODE_COLUMNS = [
  ["Node", "", (n) => [element("strong", "", n.id), muted(` ${n.address}${n.cache ? " (cache)" : ""}`)]],
  ["State", "", (n) => badge(n.level, n.state)],
  ["Reads", "number", (n) => n.readRate && rate(n.readRate)],
  ["CPU cores", "number", (n) => n.cores && n.cores.toFixed(2)],
  ["Memory for values", "", (n) => n.memoryLimit && usage(n.memory, n.memoryLimit)],
  ["Leaders / replicas", "number", (n) => n.replicas && `${n.leaders} / ${n.replicas}`],
  ["Sessions", "number", (n) => n.sessions && count(n.sessions)],
  ["Transports", "", (n) => n.transports?.join(", ")],
  ["Version", "", (n) => n.version],
];
const CLIENT_COLUMNS = [
  ["Name", "wrap", (c) => c.name],
  ["Data", "wrap", (c) => c.namespace],
  ["Transport", "", (c) => badge(c.fallback ? "degraded" : "healthy", c.transports.join(", "))],
  ["Reads", "number", (c) => c.readRate && rate(c.readRate)],
  ["Writes", "number", (c) => c.writeRate && rate(c.writeRate)],
  ["Misses", "number", (c) => c.misses && `${count(Math.ceil(c.misses))}/s`],
  ["Reason for fallback", "wrap", (c) => c.fallback],
];

function renderTable(table, columns, rows) {
  table.closest("section").hidden = rows.length === 0;
  const cells = (row) => columns.map(([, style, cell]) => element("td", style, cell(row) || muted("–")));
  table.replaceChildren(
    element("thead", "", element("tr", "", columns.map(([heading, style]) => element("th", style, heading)))),
    element("tbody", "", rows.map((row) => element("tr", "", cells(row)))),
  );
}

function renderFinding({ level, code, title, details }) {
  const e = element("div", `finding ${level}`, element("h2", "", title), (details ?? []).map((d) => element("p", "", d)));
  e.dataset.code = code;
  return e;
}

function renderTiles(namespaces) {
  const total = sum(namespaces, readRate);
  const flowRate = (key) => sum(namespaces, (ns) => ns.rates[key]);
  // The sources leave out the namespaces that evict, which would seem to be all in memory however often they miss.
  const others = namespaces.filter((ns) => !ns.evict);
  const share = (...keys) => percent(sum(others, (ns) => sum(keys, (key) => ns.rates[key])), sum(others, readRate));
  const sourceTiles = [
    ["From memory", share("oneSided", "tcp", "rpc")],
    ["From memory, one-sided", share("oneSided")],
    ["From disk", share("disk")],
    ["From other nodes", share("peer")],
    ["From the origin", share("origin")],
  ];
  const hitRate = sum(namespaces, (ns) => ns.hits);
  const missRate = sum(namespaces, (ns) => ns.misses);
  const hitTiles = [
    ["Hit rate", percent(hitRate, hitRate + missRate)],
    ["Misses", `${count(Math.ceil(missRate))}/s`],
    ["Evictions", `${count(Math.ceil(sum(namespaces, (ns) => ns.evictions)))}/s`],
  ];
  const anyEvicts = others.length < namespaces.length;
  const onlyEvicts = anyEvicts && others.length === 0;
  const tiles = [
    ["Read throughput", rate(total)],
    ...(onlyEvicts ? [] : sourceTiles),
    ...(anyEvicts ? hitTiles : []),
    ["Write throughput", rate(flowRate("written"))],
    ["Clients", count(sum(namespaces, (ns) => ns.clients))],
  ];
  $("#tiles").replaceChildren(...tiles.map(([label, value]) => element("div", "card", muted(label), element("strong", "", value))));
}

// selectNamespaces updates the menu and returns the namespaces that it selects.
function selectNamespaces(namespaces) {
  const menu = $("#namespace");
  const names = ["", ...namespaces.map((ns) => ns.name).sort()];
  // Replace the options only if they changed, because doing so closes an open menu.
  if (JSON.stringify(names) !== JSON.stringify([...menu.options].map((o) => o.value))) {
    menu.replaceChildren(...names.map((name) => new Option(name || "All data", name, false, name === menu.value)));
  }
  return namespaces.filter((ns) => !menu.value || ns.name === menu.value);
}

let charts;

function render({ unixMs, intervalMs, health, findings, namespaces = [], nodes = [], clients = [], ranks = [] }) {
  $("main").hidden = false;
  document.title = `kvd: ${health.verdict}`;
  $("#health").replaceChildren(
    badge(health.verdict, health.verdict),
    `${health.nodes_reachable} of ${health.nodes} nodes reachable, ${health.shards_serving} of ${health.shards} shards serving`,
  );
  $("#updated").textContent = `Cluster ${health.cluster_id?.slice(0, 8) ?? "unknown"} at ${clock(unixMs)}`;
  $("#findings").replaceChildren(...findings.map(renderFinding));

  const selected = selectNamespaces(namespaces);
  renderTiles(selected);
  charts ??= [stackedChart($("#reads"), READ_FLOWS), stackedChart($("#incoming"), INCOMING_FLOWS)];
  for (const update of charts) update(selected, unixMs, intervalMs || REFRESH_MS);

  renderTable($("#ranks"), RANK_COLUMNS, ranks.filter((r) => selected.some((ns) => ns.name === r.namespace)));
  const saves = selected.flatMap((ns) => ns.saves ?? []).sort((a, b) => a.age_ms - b.age_ms);
  renderTable($("#saves"), SAVE_COLUMNS, saves.slice(0, MAX_SAVES));
  renderTable($("#uploads"), UPLOAD_COLUMNS, selected.flatMap((ns) => ns.uploads ?? []));
  renderTable($("#namespaces"), NAMESPACE_COLUMNS, namespaces);
  renderTable($("#nodes"), NODE_COLUMNS, nodes);
  const shown = clients.filter((c) => selected.some((ns) => ns.name === c.namespace));
  const connected = sum(selected, (ns) => ns.clients);
  renderTable($("#clients"), CLIENT_COLUMNS, shown);
  $("#clients-shown").textContent = shown.length < connected ? `${shown.length} of ${count(connected)} shown` : "";
}

function showError(text) {
  $("#error").textContent = text;
  $("#error").hidden = !text;
}

async function refresh() {
  const token = sessionStorage.getItem("token");
  $("#sign-out").hidden = !token;
  try {
    const response = await fetch("api/status", {
      headers: token ? { Authorization: `Bearer ${token}` } : {},
      signal: AbortSignal.timeout(TIMEOUT_MS),
    });
    $("#sign-in").hidden = response.status !== 401;
    if (response.status === 401) {
      $("main").hidden = true;
      $("#health").replaceChildren();
      $("#token").focus();
      showError(token ? `Failed to sign in: ${await response.text()}` : "");
      return;
    }
    if (!response.ok) throw new Error((await response.text()).trim());
    render(await response.json());
    showError("");
  } catch (error) {
    document.title = "kvd: unknown";
    $("#health").replaceChildren(badge("info", "unknown"));
    showError(`Cannot get the status from this node (${error.message}). Retrying.`);
  }
}

$("#namespace").addEventListener("change", refresh);
$("#sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("#token").value.trim());
  event.target.reset();
  refresh();
});
$("#sign-out").addEventListener("click", () => {
  sessionStorage.removeItem("token");
  location.reload();
});

for (;;) {
  // Each refresh queries every node. Pause while the tab is hidden or text is selected for copying.
  if (!document.hidden && $("#sign-in").hidden && getSelection().isCollapsed) await refresh();
  await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
}
