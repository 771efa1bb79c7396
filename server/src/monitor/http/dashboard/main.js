// Polls the node that served this page, and shows the health, the nodes and the events.

import { Charts, SPAN_S } from "./charts.js";
import { NONE, age, bytes, capitalize, clock, count, html, icon, micros, plural, update } from "./common.js";
import { showTopology } from "./topology.js";

const POLL_MS = 1000;
const TIMEOUT_MS = 4000;
/** Data older than this is greyed out. */
const STALE_MS = 5000;

const byId = (id) => document.getElementById(id);
const sum = (values) => values.reduce((total, value) => total + (value ?? 0), 0);
const charts = new Charts(byId("charts"));
let status = null;
let samples = [];
let updatedAt = performance.now();

async function load(path) {
  // A relative URL would inherit credentials from the address bar, which fetch refuses.
  const url = new URL(path, location.origin + location.pathname);
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(response.statusText);
  return response.json();
}

function showHealth() {
  const [problem, ...others] = status.problems;
  const severity = problem?.severity ?? (status.summary.startsWith("All is well") ? "ok" : "info");
  // Advice marks commands with backticks.
  const advice = problem?.advice.split("`").map((part, index) => (index % 2 ? html("code", {}, part) : part));
  const more = others.slice(0, 3).map((other) => html("li", {}, icon(other.severity), capitalize(other.description)));
  byId("health").dataset.severity = severity;
  document.title = `${problem ? `(${status.problems.length}) ` : ""}Strandline`;
  update(byId("verdict"), icon(severity), html("div", {},
    html("p", { id: "summary" }, status.summary),
    advice && html("p", { class: "advice" }, advice),
    more.length > 0 && html("ul", {}, more, others.length > 3 && html("li", {}, `and ${others.length - 3} more`))));
}

function showFigures() {
  const reports = status.nodes.map((node) => node.report).filter(Boolean);
  const isCounted = status.groups.every((group) => group.keys != null);
  const lastBackupMs = status.backup?.last_backup_ms;
  const figures = {
    Keys: isCounted ? count(sum(status.groups.map((group) => group.keys))) : NONE,
    "On disk": bytes(sum(reports.flatMap((report) => report.replicas.map((it) => it.stored_bytes)))),
    Clients: count(sum(reports.map((report) => report.clients))),
    "Slow commands": count(sum(reports.map((report) => report.slow_commands))),
    "Last backup": lastBackupMs ? `${age((status.time_ms - lastBackupMs) / 1000)} ago`
      : status.backup ? "none yet" : "not set up",
  };
  update(byId("figures"), Object.entries(figures).map(([name, value]) =>
    html("div", {}, html("dt", {}, name), html("dd", {}, value))));
}

function roleOf(node) {
  const members = status.groups.flatMap((group) => group.members.filter((member) => member.node === node.id));
  if (status.cluster_id == null) return node.report.primary ? "replica" : "primary";
  if (!members.length) return "no replicas";
  if (status.groups.length > 1) return `leads ${node.leads} of ${members.length}`;
  return node.leads ? "leader" : members[0].role === "voter" ? "follower" : members[0].role;
}

function stateOf({ is_up, report }) {
  if (!is_up) return [icon("critical"), "down"];
  if (!report) return [icon("warning"), "no answer"];
  return [icon(report.mode === "normal" ? "ok" : "warning"), report.mode];
}

function showNodes() {
  const columns = [
    ["Node", "", (node) => [node.id > 0 && html("b", {}, `${node.id}`), html("span", { class: "address" }, node.address),
      node.zone && html("span", { class: "zone" }, node.zone)]],
    ["Role", "", roleOf],
    ["State", "", (node) => html("span", { class: "state", title: node.report?.mode_cause }, stateOf(node))],
    ["Commands/s", "number optional", ({ report }) => count(report?.activity.commands_per_s)],
    ["p99", "number optional", ({ report }) => micros(report?.activity.latency_p99_us)],
    ["Memory", "number optional", ({ report }) => bytes(report?.memory_bytes)],
    ["Free disk", "number optional", ({ report }) => bytes(report?.disk_free_bytes)],
    ["Uptime", "number optional", ({ report }) => (report ? age(report.uptime_s) : NONE)],
  ];
  const up = status.nodes.filter((node) => node.is_up).length;
  update(byId("nodes-note"), `${up} of ${status.nodes.length} up`);
  showTable("nodes", columns, status.nodes);
}

/** Fills a table. Each column has a title, a class and a function that gives its cell for a row. */
function showTable(id, columns, rows) {
  update(byId(id),
    html("thead", {}, html("tr", {}, columns.map(([name, kind]) => html("th", { class: kind }, name)))),
    html("tbody", {}, rows.map((row) =>
      html("tr", {}, columns.map(([, kind, cell]) => html("td", { class: kind }, cell(row)))))));
}

const STAGES = { trial: "on trial", relocating: "on trial", apart: "spread", returning: "being gathered" };
const PREFIXES_SHOWN_MAX = 10;

/** Shows the data and the load of each group and of the largest prefixes. */
function showLoad() {
  const note = (text) => text && html("span", { class: "zone" }, text);
  const databaseOf = ({ database }) => note(database !== "default" && database);
  const hasSpread = ({ is_home, slots }) => is_home && slots != null;
  showTable("groups", [
    ["Group", "", (group) => [`${group.id} `, databaseOf(group), note(hasSpread(group) && "home")]],
    ["Keys", "number", (group) => count(group.keys)],
    ["On disk", "number", (group) => bytes(group.stored_bytes)],
    ["Parts/s", "number optional", (group) => count(group.commands_per_s)],
    ["Executor", "number", (group) => `${group.executor_percent} %`],
  ], status.groups);

  const nameOf = ({ prefix, stage }) => (prefix ? html("code", {}, prefix) : stage ? "all keys" : "other keys");
  showTable("prefixes", [
    [status.hides_key_names ? "Prefix (others are hidden)" : "Prefix", "",
      (usage) => [nameOf(usage), " ", databaseOf(usage), note(STAGES[usage.stage])]],
    ["Keys", "number", (usage) => count(usage.keys)],
    ["Size", "number", (usage) => bytes(usage.bytes)],
    ["Parts/s", "number optional", (usage) => count(usage.commands_per_s)],
    ["Load", "number", (usage) => `${usage.load_percent} %`],
  ], status.largest_prefixes.filter((usage, at) => at < PREFIXES_SHOWN_MAX || usage.stage));
}

/** Shows what explains each node's speed. Amounts add up over its groups, and the worst ratio counts. */
function showStorage() {
  const nodes = status.nodes.filter((node) => node.report?.replicas.length).map(({ id, report }) =>
    [id > 0 ? `node ${id}` : "this node", report.replicas.map((replica) => replica.engine)]);
  const total = (key) => (engines) => sum(engines.map((engine) => engine[key]));
  const worst = (key) => (engines) => `${Number(Math.max(...engines.map((engine) => engine[key])).toFixed(1))}×`;
  const hitRate = (key) => (engines) => {
    const [hits, misses] = [0, 1].map((at) => sum(engines.map((engine) => engine[key][at])));
    return hits + misses ? `${(100 * hits / (hits + misses)).toFixed(1)} %` : NONE;
  };
  const limit = (engines) => {
    const [lowest] = engines.filter((engine) => engine.throttle_rate != null)
      .sort((one, other) => one.throttle_rate - other.throttle_rate);
    const text = lowest ? `${bytes(lowest.throttle_rate)}/s: ${lowest.throttle_cause}` : "none";
    return html("span", { class: "state" }, icon(lowest ? "info" : "ok"), text);
  };
  const levels = (engines) => engines[0].level_bytes
    .map((_, level) => [level, sum(engines.map((engine) => engine.level_bytes[level]))])
    .filter(([, size]) => size > 0).map(([level, size]) => `L${level} ${bytes(size)}`).join(" · ") || NONE;

  const show = (id, title, columns) => update(byId(id),
    html("thead", {}, html("tr", {}, html("th", {}, title),
      columns.map(([name, kind]) => html("th", { class: kind }, name)))),
    html("tbody", {}, nodes.map(([name, engines]) => html("tr", {}, html("td", {}, name),
      columns.map(([, kind, cell]) => html("td", { class: kind }, cell(engines)))))));
  show("writes", "Writes", [
    ["Limit", "", limit],
    ["Throttled", "number", (engines) => age(total("throttled_ms")(engines) / 1000)],
    ["Debt", "number", (engines) => bytes(total("debt_bytes")(engines))],
    ["Write amplification", "number optional", worst("write_amplification")],
    ["Space amplification", "number optional", worst("space_amplification")],
  ]);
  show("reads", "Reads", [
    ["Levels", "optional", levels],
    ["Runs", "number", (engines) => Math.max(...engines.map((engine) => engine.read_amplification))],
    ["Value cache", "number", hitRate("value_cache")],
    ["Block cache", "number", hitRate("block_cache")],
    ["Filters", "number optional", hitRate("filters")],
  ]);
}

/** Shows each kind of backlog once, with its total size and its greatest age. */
function showBacklogs() {
  const all = status.nodes.flatMap((node) => node.report?.backlogs ?? []);
  const rows = [...new Set(all.map((backlog) => backlog.name))].map((name) => {
    const parts = all.filter((backlog) => backlog.name === name);
    const [{ unit }, sizes] = [parts[0], parts.map((part) => part.size)];
    const ageS = Math.max(...parts.map((part) => part.age_ms)) / 1000;
    const isStalled = parts.some((part) => part.is_stalled);
    const size = unit === "bytes" ? bytes(sum(sizes))
      : unit === "seconds" ? age(Math.max(...sizes)) : `${count(sum(sizes))} ${unit}`;

    return html("tr", {}, html("td", {}, name),
      html("td", {}, html("span", { class: "state" },
        icon(isStalled ? "warning" : "ok"), isStalled ? "stalled" : ageS ? "working" : "idle")),
      html("td", { class: "number" }, size), html("td", { class: "number" }, ageS ? age(ageS) : NONE));
  });

  const titles = [["Backlog"], ["State"], ["Size", "number"], ["Age", "number"]];
  update(byId("backlogs"),
    html("thead", {}, html("tr", {}, titles.map(([name, kind]) => html("th", { class: kind }, name)))),
    html("tbody", {}, rows));
}

function showEvents() {
  const items = status.events.map((event) => html("li", {},
    icon(event.ends ? "ok" : event.severity),
    html("span", {}, capitalize(event.description)),
    html("time", { title: new Date(event.time_ms).toLocaleString() },
      status.time_ms - event.time_ms < 86_400_000 ? clock(event.time_ms) : new Date(event.time_ms).toLocaleDateString())));
  update(byId("events"), items.length ? items : html("li", { class: "empty" }, "Nothing has happened since the start."));
}

function show() {
  if (!status) return;
  document.querySelector("main").hidden = false;
  const { version } = status.nodes.find((node) => node.id === status.node_id).report;
  const where = status.cluster_id == null ? "standalone"
    : `${plural(status.nodes.length, "node")} · seen from node ${status.node_id}`;
  update(byId("identity"), `${version} · ${where}`);
  showHealth();
  showFigures();
  showNodes();
  showLoad();
  showStorage();
  showBacklogs();
  showEvents();
  showTopology(byId("topology"), byId("topology-note"), status, samples.at(-1)?.sync_p50_us != null);
  charts.show(samples, status.events, Math.floor(status.time_ms / 1000) - 1);
}

function showFreshness() {
  const silentMs = performance.now() - updatedAt;
  const isStale = silentMs > STALE_MS;
  document.body.classList.toggle("stale", isStale);
  update(byId("freshness"), isStale ? `No answer for ${age(silentMs / 1000)}` : status ? "Live" : "Connecting");
}

async function poll() {
  const from = samples.length ? samples.at(-1).time_s + 1 : 0;
  // A failure needs no handling: the data becomes stale, and the next poll tries again.
  const answers = await Promise.all([load("status.json"), load(`history.json?from=${from}`)]).catch(() => null);
  setTimeout(poll, POLL_MS);
  if (answers) {
    [status, updatedAt] = [answers[0], performance.now()];
    samples = [...samples, ...answers[1]].filter((sample) => sample.time_s >= status.time_ms / 1000 - SPAN_S - 1);
    show();
    showFreshness();
  }
}

addEventListener("resize", show);
setInterval(showFreshness, POLL_MS);
poll();
