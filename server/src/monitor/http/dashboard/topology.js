// Draws each group as a tree along which entries flow, and each divided database as a bar of its groups.

import { bytes, count, html, micros, plural, svg, update } from "./common.js";

const SLOTS = 16384;
const HUES = 8;
/** The duration of the animation of a link in style.css. */
const FLOW_MS = 1200;

const SYMBOLS = {
  clients: "M-12-10h24v16h-24zM-6 11H6M0 6v5",
  server: "M-12-11h24v9h-24zM-12 2h24v9h-24zM-7-6.5h1M-7 6.5h1",
  disk: "M-11-9c0-5 22-5 22 0s-22 5-22 0v18c0 5 22 5 22 0v-18M-11 0c0 5 22 5 22 0",
};

const slotCount = (ranges) => ranges.reduce((sum, [first, last]) => sum + last - first + 1, 0);
const shorten = (text, length) => (text.length > length ? `…${text.slice(1 - length)}` : text);
const hue = (group) => ({ "--accent": `var(--hue-${(group - 1) % HUES})` });

/** Describes the members of a group. `parent` is the key of the member that feeds it. */
function membersOf(status, group) {
  return group.members.map((member) => {
    const node = status.nodes.find((node) => node.id === member.node);
    const [isLeader, isDown] = [member.node === group.leader_id, !node?.is_up];
    const role = isDown ? "down" : isLeader ? "leader" : member.role === "voter" ? "follower" : member.role;
    const lag = isDown || member.state === "offline" ? "no contact"
      : member.state === "snapshot" ? "copying"
      : member.state === "missing" ? "missing"
      : member.state === "unknown" ? "?"
      : member.is_in_sync === false ? "out of sync"
      : member.hop_lag_bytes ? bytes(member.hop_lag_bytes) : "no lag";
    const parent = isLeader ? null : member.upstream ?? group.leader_id;
    const isLive = !isDown && ["online", "snapshot"].includes(member.state);
    return { key: member.node, name: String(member.node), address: node?.address ?? "", role, parent, lag, isLive };
  });
}

/** Describes the path of a write through a server without replicas. */
function pathOf({ address, report: { clients, activity, replicas: [replica] } }) {
  const sync = activity.sync_p50_us == null ? "idle" : `fsync ${micros(activity.sync_p50_us)}`;
  return [
    { key: "clients", role: "clients", address: `${clients} connected` },
    { key: "own", role: "standalone", address, parent: "clients", lag: `${count(activity.commands_per_s)}/s`, isLive: true },
    { key: "disk", role: "disk", address: bytes(replica.stored_bytes), parent: "own", lag: sync, isLive: !replica.failure },
  ];
}

/** Describes a standalone server with its REPLICAOF primary and replicas. */
function serversOf(node) {
  const { primary, followers } = node.report;
  const link = ({ state, lag_entries }) => ({
    isLive: state !== "offline",
    lag: state === "offline" ? "no contact" : state === "snapshot" ? "copying"
      : lag_entries ? plural(lag_entries, "entry", "entries") : "no lag",
  });
  const other = (key, { address, state }, role) => ({ key, address, role: state === "offline" ? "down" : role });
  const role = primary ? "replica" : followers.length ? "primary" : "standalone";
  if (role === "standalone") return pathOf(node);
  return [
    primary && other("primary", primary, "primary"),
    { key: "own", address: node.address, role, ...(primary && { parent: "primary", ...link(primary) }) },
    ...followers.map((it, key) => ({ ...other(key, it, "replica"), parent: "own", ...link(it) })),
  ].filter(Boolean);
}

/** Gives each member a `depth` in the tree and a `place` from 0 to 1 across it. */
function arrange(members) {
  const childrenOf = (member) => members.filter((other) => other.parent === member.key);
  let leaves = 0;
  const visit = (member, depth) => {
    member.depth = depth;
    const places = childrenOf(member).map((child) => visit(child, depth + 1));
    return (member.place = places.length ? (places[0] + places.at(-1)) / 2 : leaves++);
  };
  members.filter((member) => !members.some((other) => other.key === member.parent)).forEach((it) => visit(it, 0));
  members.filter((member) => member.depth == null).forEach((it) => Object.assign(it, { depth: 0, place: leaves++ }));
  members.forEach((member) => (member.place = (member.place + 0.5) / leaves));
  return { leaves, levels: Math.max(...members.map((member) => member.depth)) + 1 };
}

function drawMember(member, { radius, isSmall, room }) {
  const { x, y, role, side } = member;
  const isLeading = ["leader", "primary", "standalone"].includes(role);
  const lines = isSmall ? [role] : [role, shorten(member.address, Math.max(6, Math.floor(room / 6.6)))];
  const labels = lines.map((text, line) => svg("text", {
    class: line ? "address" : "role",
    x: side === "right" ? radius + 14 : 0,
    y: 16 * line + { right: 12 - 8 * lines.length, above: 2 - radius - 16 * lines.length, below: radius + 23 }[side]
      + (isSmall ? { right: 0, above: 6, below: -7 }[side] : 0),
    "text-anchor": side === "right" ? "start" : "middle",
  }, text));
  return svg("g", { class: `member ${role} ${isLeading ? "leading" : ""}`, transform: `translate(${x} ${y})`,
    "data-node": member.name, "data-role": role },
    svg("title", {}, `${member.name ? `Node ${member.name}, ` : ""}${role}, ${member.address}`),
    isLeading && svg("circle", { class: "halo", r: radius + (isSmall ? 4 : 7) }),
    svg("circle", { class: "body", r: radius }),
    member.name ? svg("text", { class: "name", y: radius * 0.27, "font-size": radius * 0.78 }, member.name)
      : svg("path", { class: "symbol", d: SYMBOLS[role] ?? SYMBOLS.server }),
    labels);
}

function drawLink(from, to, { radius, isSmall, isBusy }) {
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const at = (distance) => [from.x + ((to.x - from.x) * distance) / length, from.y + ((to.y - from.y) * distance) / length];
  const gap = radius + (isSmall ? 6 : 10);
  const [start, end, middle] = [at(gap), at(length - gap), at(length * (to.side === "below" && from.y < to.y ? 0.52 : 0.5))];
  const d = `M${start}L${end}`;
  const angle = (Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI;
  const width = to.lag.length * (isSmall ? 5.4 : 6.2) + (isSmall ? 8 : 14);
  // A label that would hide its link moves off it.
  const isCovering = length - 2 * gap < (from.y === to.y ? width : 20) + 26;
  const shift = !isCovering ? [0, 0] : from.y === to.y ? [0, -radius - 10] : from.x === to.x ? [-width / 2 - 10, 0] : [0, 0];
  return svg("g", { class: `link ${to.isLive ? "" : "broken"}` },
    svg("path", { class: "wire", d }),
    to.isLive && isBusy && svg("path", { class: "flow", d,
      style: { "animation-delay": `${-(performance.now() % FLOW_MS)}ms` } }),
    svg("path", { class: "arrow", d: "M-6-4.5L0 0-6 4.5", transform: `translate(${end}) rotate(${angle})` }),
    svg("g", { class: "lag", transform: `translate(${middle[0] + shift[0]} ${middle[1] + shift[1]})` },
      svg("rect", { x: -width / 2, y: isSmall ? -8 : -10, width, height: isSmall ? 16 : 20, rx: isSmall ? 8 : 10 }),
      svg("text", { y: isSmall ? 3.3 : 4 }, to.lag)));
}

/** Draws a chain from left to right if it fits, and any other tree from top to bottom. */
function drawTree(members, width, heightMin, options) {
  const { leaves, levels } = arrange(members);
  const { isSmall } = options;
  const isAcross = levels > 2 && width / levels >= (isSmall ? 44 : 125);
  const room = isAcross ? width / levels : width / leaves;
  const radius = isSmall ? 14 : Math.min(31, room * 0.3);
  const isList = !isAcross && levels > 2;
  const margin = radius + (isSmall ? 22 : isList ? 12 : 50);
  const needed = isAcross ? leaves * 2 * margin : 2 * margin + (levels - 1) * (2 * radius + (isSmall ? 54 : 48));
  const height = Math.max(heightMin, needed);
  const spread = Math.min(width, leaves * 250);
  const drop = Math.min(height - 2 * margin, (levels - 1) * 200);
  for (const member of members) {
    const along = levels === 1 ? 0 : member.depth / (levels - 1) - 0.5;
    member.x = isAcross ? (member.depth + 0.5) * room : width / 2 + (member.place - 0.5) * spread - (isList ? 40 : 0);
    member.y = isAcross ? member.place * height - 10 : height / 2 + along * drop - (levels === 1 ? 16 : 0);
    member.side = isList ? "right" : !isAcross && member.depth === 0 && levels > 1 ? "above" : "below";
  }
  const links = members.map((member) => {
    const from = members.find((other) => other.key === member.parent);
    return from && drawLink(from, member, { ...options, radius });
  });
  return svg("svg", { class: isSmall ? "tree small" : "tree", width, height },
    links, members.map((member) => drawMember(member, { ...options, radius, room })));
}

function describeMoves(moves) {
  const notes = moves.map((move) => `${plural(slotCount(move.slots), "slot")} from group ${move.from} to ${move.to}`);
  return `Moving ${notes.slice(0, 2).join(", ")}${notes.length > 2 ? " and more" : ""}`;
}

/** Shows each group's share of the keys. A home owns all unused slots, so a bar of slots would mislead. */
function keyBar(groups, moves) {
  const keysOf = (some) => some.reduce((sum, group) => sum + group.keys, 0);
  const isCounted = groups.every((group) => group.keys != null);
  const total = isCounted ? keysOf(groups) : 0;
  const percent = (some) => (100 * keysOf(some)) / total;
  const parts = groups.map((group, at) => total > 0 && html("span", {
    style: { ...hue(group.id), left: `${percent(groups.slice(0, at))}%`, width: `${percent([group])}%` },
    title: `Group ${group.id}: ${plural(group.keys, "key")}`,
  }, percent([group]) > (group.is_home ? 10 : 2.5) && (group.is_home ? "home" : String(group.id))));

  const share = total ? `${percent(groups.filter((group) => group.is_home)).toFixed(1)} % of the keys are at home`
    : isCounted ? "There are no keys" : "Not every group has reported its keys";
  return [html("div", { class: "slots" }, parts),
    html("div", { class: "slot-scale" }, html("span", {}, share), moves.length > 0 && html("span", {}, describeMoves(moves)))];
}

function slotBar(groups, moves) {
  const span = ([first, last]) => ({ left: `${(100 * first) / SLOTS}%`, width: `${(100 * (last - first + 1)) / SLOTS}%` });
  const owned = groups.flatMap((group) => group.slots.map((range) => html("span",
    { style: { ...hue(group.id), ...span(range) }, title: `Slots ${range.join("–")}: group ${group.id}` },
    range[1] - range[0] > SLOTS / 40 && String(group.id))));
  const moving = moves.flatMap((move) => move.slots.map((range) =>
    html("span", { class: "moving", style: { ...hue(move.to), ...span(range) } })));
  const unassigned = SLOTS - slotCount(groups.flatMap((group) => group.slots));
  const note = moves.length ? describeMoves(moves)
    : unassigned ? `${plural(unassigned, "slot")} not assigned` : "All slots are assigned";
  return [html("div", { class: "slots" }, owned, moving),
    html("div", { class: "slot-scale" }, html("span", {}, "0"), html("span", {}, note), html("span", {}, `${SLOTS - 1}`))];
}

function drawDatabase(status, name, width, options) {
  const groups = status.groups.filter((group) => group.database === name);
  const wanted = Math.max(...groups.map((group) => group.members.length)) * 56;
  // An unsharded database is one tile, and shares its row with the others.
  const isSharded = Boolean(groups[0].slots);
  const bar = groups.some((group) => group.is_home) ? keyBar : slotBar;
  const tileCount = isSharded ? groups.length : status.groups.filter((group) => !group.slots).length;
  const columns = Math.max(1, Math.min(Math.max(tileCount, 2), Math.floor(width / Math.max(wanted, 168))));
  const cell = Math.floor((width - 10 * (columns - 1)) / columns);
  const tiles = groups.map((group) => html("div", { class: "group", style: hue(group.id), "data-group": group.id },
    html("h4", {}, `Group ${group.id}`, html("small", {},
      group.leader_id == null ? "no leader" : group.keys == null ? "" : `${count(group.keys)} ${group.keys === 1 ? "key" : "keys"}`)),
    drawTree(membersOf(status, group), cell - 2, 136, { ...options, isSmall: true }),
    html("p", {}, [group.slots && (group.is_home ? "home" : plural(slotCount(group.slots), "slot")), group.route, group.commit]
      .filter(Boolean).join(" · "))));
  return html("div", { class: "database", style: { width: isSharded ? "100%" : `${cell}px` } },
    status.groups.length > groups.length && html("h3", {}, name),
    isSharded && bar(groups, status.moves.filter((move) => move.database === name)),
    html("div", { class: "groups", style: { "grid-template-columns": `repeat(auto-fill, ${cell}px)` } }, tiles));
}

export function showTopology(root, note, status, isBusy) {
  const { clientWidth: width, clientHeight: height } = root;
  const [group] = status.groups;
  const databases = [...new Set(status.groups.map((group) => group.database))];
  if (!group) {
    update(note);
    update(root, html("p", { class: "empty" }, "There are no replication groups yet."));
  } else if (status.cluster_id == null) {
    const servers = serversOf(status.nodes[0]);
    update(note, servers[0].role === "clients" ? "one server, no replicas" : "asynchronous replication");
    update(root, drawTree(servers, width, height - 4, { isBusy }));
  } else if (status.groups.length === 1 && !group.slots) {
    const rule = group.commit === "all" ? "all in-sync replicas" : "a majority";
    update(note, `${group.route} · commits on ${rule} · ${group.term ? `term ${group.term}` : "no leader"}`);
    update(root, drawTree(membersOf(status, group), width, height - 4, { isBusy }));
  } else {
    update(note, `${plural(status.groups.length, "group")} in ${plural(databases.length, "database")}`);
    update(root, databases.map((name) => drawDatabase(status, name, width, { isBusy })));
  }
}
