#!/usr/bin/env python3
"""Draws the charts and tables of the performance pages from the JSON files in docs/benchmarks/.

setup.json says how each of the other files was made; update.py writes them all. The results replace
the text between the comments of docs/performance.md and of the pages in docs/performance/. A chart
for which there are no figures is left out.
"""

import html
import itertools
import json
import math
import re
import statistics
from pathlib import Path

RESULTS = Path(__file__).resolve().parents[2] / "docs/benchmarks"
WIDTH, LINE, TOP = 860, 26, 84
PLOT_HEIGHT = 260
LABELS, OWN_COLUMN, COLUMN, TICK_GAP_MIN = 210, 90, 78, 56
# A series has the same colour in every chart. Any other is grey.
COLOURS = {
    **dict.fromkeys(("Strandline", "Share", "p50"), "#0072b2"),
    **dict.fromkeys(("Valkey", "p99"), "#d55e00"),
    **dict.fromkeys(("RocksDB", "p99.9"), "#009e73"),
    "etcd": "#c2185b",
    **dict.fromkeys(("fjall", "Redis"), "#8e44ad"),
    "Kvrocks": "#8a6d00",
    **dict.fromkeys(("Strandline, zstd", "Three nodes"), "#e69f00"),
}

# A ratio that is closer to 1 than this factor is noise.
NOISE = 1.1
# The keys and values that `compare engine` loads by default.
DATA_MIB = 500_000 * (24 + 150) / 2**20
# The keys in each write of the heavy clients of `compare sustained-server`.
MSET_KEYS = 500
# The share of a fixed rate that a store must reach.
RATE_SHARE_MIN = 0.9

SUITES = {"engine": "Library", "server": "One server", "cluster": "Three nodes"}
PEERS = {
    "redis-server": "Redis",
    "valkey-server": "Valkey",
    "kvrocks": "Kvrocks",
    "rocksdb": "RocksDB",
    "lmdb": "LMDB",
    "floor": "Floor",
    "strandline-alone": "One node",
    "strandline": "Strandline",
    "strandline-zstd": "Strandline, zstd",
    "three-nodes": "Three nodes",
}
WORKLOADS = {
    "put": "Durable puts",
    "load": "Bulk load",
    "put-after-load": "Puts after the load",
    "set-get": "SET and GET",
    "mixed": "Mixed commands",
    "bullmq": "BullMQ jobs",
}
SPACES = {
    "create-space": "Closed, with one key",
    "load-space": "Open, after the bulk load",
}
LEVELS = {"memory": "Memory", "disk": "Disk", "replicated": "3 replicas"}
PHASES = ("load", "overwrite")
SUSTAINED_TITLES = {"sustained": "Library: latency over time", "large": "Beyond memory: latency over time"}
# The rows of the README's chart: the comparison, the workload, its clients and their pipeline.
SUMMARY = {
    ("cluster", "set", 64, 1): "Three nodes: SET",
    ("large", "load", 1, 1): "Library: sustained load",
    ("engine", "ycsb-a", 8, 1): "Library: YCSB A with syncs",
    ("api", "get", 1, 1): "Library: random reads",
    ("api", "range-of-10", 1, 1): "Library: range scans",
    ("large", "cold-read", 1, 1): "Library: cold reads",
    ("sustained-server", "load", 1, 1): "Server: sustained load",
    ("server", "set", 64, 1): "Server: SET",
    ("server", "get", 64, 1): "Server: GET",
    ("server", "zadd", 64, 16): "Server: pipelined ZADD",
}
API_PARTS = ("api", "python-api")
INTERFACES = {"rust": "Rust", "async": "Async Rust", "python": "Python"}
# In a mean, a ratio counts as at most this and at least its inverse.
RATIO_MAX = 8
SUMMARY_PEERS = ("fjall", "rocksdb", "valkey-server", "kvrocks", "etcd")


def load(name):
    return [json.loads(line) for line in (RESULTS / f"{name}.json").read_text().splitlines()]


def text(x, y, words, anchor="start", colour="#222", more=""):
    return f'<text x="{x:.0f}" y="{y + 4}" text-anchor="{anchor}" fill="{colour}"{more}>{html.escape(words)}</text>'


def short(number):
    return f"{number:.0f}" if number >= 100 else f"{number:.1f}" if number >= 10 else f"{number:.2f}"


def size(mib):
    return f"{short(mib)} MiB"


def duration(micros):
    scale, unit = (1e6, "s") if micros >= 999_500 else (1e3, "ms") if micros >= 999.5 else (1, "µs")
    return f"{micros / scale:.3g} {unit}"


def draw(name, title, note, lines, show=short, tick="{:g}×".format, mark=1, is_log=True):
    """Writes a dot chart with a line at `mark`, and the same figures in columns on its right.

    Each of `lines` is a label, Strandline's own figure or nothing, and (value, lowest, highest) by
    series. Returns the Markdown that shows the chart.
    """
    if not lines:
        (RESULTS / f"{name}.svg").unlink(missing_ok=True)
        return ""

    series = list(dict.fromkeys(name for _, _, points in lines for name in points))
    ends = [mark, *(end for _, _, points in lines for point in points.values() for end in point)]
    has_own = any(own for _, own, _ in lines)
    left = LABELS + OWN_COLUMN * has_own
    # With many series, the columns shrink to their headings, which leaves room for the dots.
    widths = [COLUMN if len(series) < 5 else 16 + 8 * len(key) for key in series]
    right = WIDTH - 30 - sum(widths)
    bottom = TOP + LINE * len(lines)

    if is_log:
        scale, low, high = math.log, min(ends) / 1.3, max(ends) * 1.3
        steps = (1,) if high / low > 100 else (1, 2, 5)
        ticks = [step * 10.0**power for power in range(-4, 9) for step in steps]
    else:
        scale, low, high = float, 0, max(ends) * 1.05
        ticks = [step * (0.25 if high < 10 else 100) for step in range(100)]

    def x(value):
        return left + (right - left) * (scale(value) - scale(low)) / (scale(high) - scale(low))

    parts = []
    for top in range(TOP, bottom, 2 * LINE):
        parts.append(f'<rect x="8" y="{top}" width="{WIDTH - 16}" height="{LINE}" fill="#f3f5f6"/>')
    labelled = -math.inf
    for value in (value for value in ticks if low <= value <= high):
        parts.append(f'<path d="M{x(value):.1f} {TOP}V{bottom}" stroke="#d5d9dc"/>')
        if x(value) - labelled >= min(TICK_GAP_MIN, 9 * len(tick(value))):
            parts.append(text(x(value), bottom + 14, tick(value), "middle", "#555"))
            labelled = x(value)
    parts.append(f'<path d="M{x(mark):.1f} {TOP}V{bottom}" stroke="#222" stroke-width="1.5"/>')

    if has_own:
        parts.append(text(left - 14, TOP - 12, "Strandline", "end", more=' font-weight="bold"'))
    columns = {key: WIDTH - 16 - sum(widths[at + 1 :]) for at, key in enumerate(series)}
    colours = {key: COLOURS.get(key, "#555") for key in series}
    for key in series:
        parts.append(text(columns[key], TOP - 12, key, "end", colours[key], ' font-weight="bold"'))

    for number, (label, own, points) in enumerate(lines):
        y = TOP + LINE * number + LINE // 2
        parts += [text(16, y, label), text(left - 14, y, own, "end", "#555")]
        for at, (key, (value, lowest, highest)) in enumerate(points.items()):
            # The dots of one line are staggered, so that equal values stay visible.
            level, colour = y + 5 * at - 2.5 * (len(points) - 1), colours[key]
            parts += [
                f'<path d="M{x(lowest):.1f} {level}H{x(highest):.1f}" stroke="{colour}" stroke-width="1.5"/>',
                f'<circle cx="{x(value):.1f}" cy="{level}" r="4" fill="{colour}"/>',
                text(columns[key], y, show(value), "end", colour),
            ]

    return save(name, title, note, bottom + 34, parts)


def draw_over_time(name, title, note, series):
    """Writes a chart of the slowest write in each second. Returns the Markdown that shows it.

    `series` has the latencies of each store's phases, which are drawn one after the other.
    """
    points, starts = {}, {}
    for store, phases in series.items():
        seconds = [second for phase in phases for second in phase["each_second"]]
        # No write ends during a stall, so the line leads straight to the slow one after it.
        points[store] = [(at, 1000 * second["max_ms"]) for at, second in enumerate(seconds, 1) if second["writes"]]
        starts[store] = list(itertools.accumulate(len(phase["each_second"]) for phase in phases[:-1]))

    last = max(line[-1][0] for line in points.values())
    powers = [math.log10(micros) for line in points.values() for _, micros in line]
    low, high = math.floor(min(powers)), math.floor(max(powers)) + 1
    left, right, bottom = 72, WIDTH - 40, TOP + PLOT_HEIGHT

    def x(second):
        return left + (right - left) * second / last

    def y(micros):
        return round(bottom - PLOT_HEIGHT * (math.log10(micros) - low) / (high - low))

    parts = []
    for micros in (10**power for power in range(low, high + 1)):
        parts.append(f'<path d="M{left} {y(micros)}H{right}" stroke="#d5d9dc"/>')
        parts.append(text(left - 8, y(micros), duration(micros), "end", "#555"))
    step = next(step * 10**power for power in itertools.count() for step in (1, 2, 5) if step * 10**power >= last / 10)
    parts += [text(x(second), bottom + 16, f"{second} s", "middle", "#555") for second in range(0, last + 1, step)]

    # The first store is drawn last, so that no other hides it.
    for number, (store, line) in reversed(list(enumerate(points.items()))):
        colour = COLOURS.get(store, "#555")
        path = " ".join(f"{x(second):.1f},{y(micros)}" for second, micros in line)
        parts.append(text(left + 140 * number, TOP - 16, store, colour=colour, more=' font-weight="bold"'))
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.2"/>')
        parts += [f'<path d="M{x(start):.1f} {bottom - 9}l5 9h-10z" fill="{colour}"/>' for start in starts[store]]
    return save(name, title, note, bottom + 34, parts)


def save(name, title, note, height, parts):
    """Writes a chart below its title and note. Returns the Markdown that shows it."""
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" font-family="Helvetica, Arial, sans-serif" font-size="13">',
        f"<title>{title}</title>",
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#fff"/>',
        text(16, 22, title, more=' font-size="16" font-weight="bold"'),
        text(16, 44, note, colour="#555"),
    ]
    (RESULTS / f"{name}.svg").write_text("\n".join([*head, *parts, "</svg>\n"]))
    return f"![{title}](benchmarks/{name}.svg)"


def key_of(row):
    return row["suite"], row["workload"], row["concurrency"], row.get("pipeline", 1)


def peer_of(row):
    return PEERS.get(row["peer"], row["peer"])


def label_of(row):
    suite, workload, clients, pipeline = key_of(row)
    if suite == "engine":
        name = workload.upper().replace("-", " ") if workload.startswith("ycsb") else WORKLOADS.get(workload, workload)
        return name + f", {clients} threads" * (clients > 1)
    if "rate" in row:
        return f"SET at {row['rate']:,}/s"
    return f"{WORKLOADS.get(workload, workload.upper())}, {clients} × {pipeline}"


def rate_of(row):
    """Returns the rate at which the row's writes were due, or 0 if they ran as fast as possible."""
    return row.get("rate", 0)


def draw_throughput(name, title, rows, label=label_of):
    lines = {}
    for row in rows:
        _, _, points = lines.setdefault(key_of(row), (label(row), f"{row['ours_ops_per_s']:,.0f}/s", {}))
        points[peer_of(row)] = row["ratio_median"], row["ratio_min"], row["ratio_max"]

    note = "Strandline's throughput divided by the peer's. Right of the black line, Strandline is faster."
    return draw(name, title, note, list(lines.values()))


def draw_latency(suite, rows, quantiles):
    rows = [row for row in rows if row.get("ours_p99_us") and row.get("peer_p99_us")]
    lines = {}
    for row in rows:
        for quantile in quantiles:
            label = f"{label_of(row)}, {quantile}" if len(quantiles) > 1 else label_of(row)
            _, _, points = lines.setdefault(label, (label, "", {"Strandline": [row[f"ours_{quantile}_us"]] * 3}))
            points[peer_of(row)] = [row[f"peer_{quantile}_us"]] * 3

    sync = statistics.median([row["probe_us"] for row in rows] or [0])
    title = f"{SUITES[suite]}: {' and '.join(quantiles)} latency"
    note = f"Further left is better. The black line is one sync of the disk alone, which takes {duration(sync)}."
    chart = draw(f"{suite}-latency", title, note, list(lines.values()), duration, duration, sync)
    return "\n\n".join(filter(None, [chart, missed_rates(rows)]))


def missed_rates(rows):
    """Lists the stores that fell behind a fixed rate, whose other figures are then not comparable."""
    missed = {}
    for row in rows:
        for name, reached in (("Strandline", row["ours_ops_per_s"]), (peer_of(row), row["peer_ops_per_s"])):
            if reached < RATE_SHARE_MIN * rate_of(row):
                missed[f"- {name} fell behind: it reached {reached:,.0f} of {rate_of(row):,} writes per second."] = None
    return "\n".join(missed)


def draw_space(rows):
    lines = []
    for workload, label in SPACES.items():
        points = {}
        for row in (row for row in rows if row["workload"] == workload):
            points["Strandline"] = [row["ours_count"]] * 3
            points[peer_of(row)] = [row["peer_count"]] * 3
        if points:
            lines.append((label, "", points))

    note = f"Further left is better. The black line is the {DATA_MIB:.0f} MiB of keys and values that the load writes."
    tick = "{:g} MiB".format
    return draw("space", "Library: disk space", note, lines, size, tick, DATA_MIB, is_log=False)


def draw_bench(bench):
    disk, rows = bench["disk"], bench["rows"]

    def line(row, **values):
        length = row["value_bytes"]
        value = f"{length >> 10} KiB" if length >= 1024 else f"{length} B"
        label = f"{LEVELS[row['level']]}, {row['threads']} writer{'s' * (row['threads'] > 1)}, {value}"
        return label, f"{row['ops_per_s']:,.0f}/s", {name: [figure] * 3 for name, figure in values.items()}

    lines = [line(row, p50=row["p50_us"], p99=row["p99_us"], **{"p99.9": row["p99_9_us"]}) for row in rows]
    sync = disk["serial"]["p50_us"]
    note = f"The black line is one sync of the disk alone, which takes {duration(sync)}."
    latency = draw("latency", "Latency of a write at each level of durability", note, lines, duration, duration, sync)

    lines = [line(row, Share=row["share_of_disk"]) for row in rows]
    note = (
        f"The black line is the disk alone: {disk['serial']['ops_per_s']:,.0f} syncs/s one at a time, "
        f"{disk['concurrent']['ops_per_s']:,.0f} concurrently, or {disk['bytes_per_s'] / 2**20:,.0f} MiB/s."
    )
    percent = "{:.0%}".format
    share = draw("disk", "Share of the disk's limit", note, lines, percent, percent, is_log=False)

    parts = [share, latency]
    if recovery := bench.get("recovery"):
        parts.append(
            f"After `kill -9`, opening the store and replaying {recovery['unflushed']:,} writes took "
            f"{recovery['open_ms']:,.0f} ms, and {recovery['lost']} were lost."
        )
    return "\n\n".join(parts)


def table(heading, rows):
    lines = [f"| {' | '.join(cells)} |" for cells in (heading, *rows)]
    return "\n".join([lines[0], "|---" * len(heading) + "|", *lines[1:]])


def store_of(run):
    return PEERS.get(run["store"], run["store"])


def by_store(runs, figures):
    """Returns a table with a column for each store, and the reasons why figures are missing.

    Each of `figures` is a label, the field of a run that it needs, and a function that formats that field.
    """
    lines = [
        [label, *("–" if run.get(field) is None else show(run[field]) for run in runs)]
        for label, field, show in figures
        if any(run.get(field) is not None for run in runs)
    ]
    failures = "\n".join(f"- {store_of(run)} failed: {run['error']}" for run in runs if run["error"])
    return "\n\n".join(filter(None, [table(["", *map(store_of, runs)], lines), failures]))


def in_mib(count):
    return f"{count / 2**20:,.0f} MiB"


def sustained_stores(name, runs):
    """Returns the table and the chart of `compare sustained`."""

    def amount(phase):
        return f"{in_mib(phase['data_bytes'])} in {phase['seconds']:,.0f} s" + " (stopped)" * (not phase["is_complete"])

    def compaction(idle):
        return "not finished" if idle["after_seconds"] is None else f"{idle['after_seconds']:,.0f} s"

    of_phase = {
        "keys and values": amount,
        "pairs per second": lambda phase: f"{phase['pairs'] / phase['seconds']:,.0f}",
        "p99 of a batch": lambda phase: duration(1000 * phase["batches"]["p99_ms"]),
        "slowest batch": lambda phase: duration(1000 * phase["batches"]["max_ms"]),
        "bytes written per byte": lambda phase: short(phase["written_bytes"] / phase["data_bytes"]),
        "peak space": lambda phase: in_mib(phase["peak_space_bytes"]),
    }
    figures = [(f"{phase.title()}: {label}", phase, show) for phase in PHASES for label, show in of_phase.items()]
    figures += [
        ("Space when closed", "closed_bytes", in_mib),
        ("Remaining compaction: time", "idle", compaction),
        ("Remaining compaction: bytes written", "idle", lambda idle: in_mib(idle["written_bytes"])),
        ("Space after it, open", "idle", lambda idle: in_mib(idle["open_bytes"])),
        ("Space after it, closed", "idle", lambda idle: in_mib(idle["closed_bytes"])),
        ("Cold reads per second", "cold_reads", lambda reads: f"{reads['reads_per_s']:,.0f}"),
        ("Cold reads: p99", "cold_reads", lambda reads: duration(reads["p99_us"])),
        ("Peak resident memory", "peak_memory_bytes", in_mib),
    ]

    series = {store_of(run): [run[phase]["batches"] for phase in PHASES if run[phase]] for run in runs if run["load"]}
    note = "The slowest batch of each second. Lower is better. A triangle marks the start of the overwrites."
    return f"{draw_over_time(name, SUSTAINED_TITLES[name], note, series)}\n\n{by_store(runs, figures)}"


def sustained_servers(name, runs):
    """Returns the table and the charts of `compare sustained-server`."""
    runs = [run | {"rate": run["data_bytes"] / run["seconds"]} if "heavy" in run else run for run in runs]
    of_clients = {
        "p99": lambda clients: duration(1000 * clients["p99_ms"]),
        "slowest write": lambda clients: duration(1000 * clients["max_ms"]),
        "errors": lambda clients: f"{clients['errors']:,}",
    }

    figures = [("Keys and values", "data_bytes", in_mib), ("Rate", "rate", lambda rate: f"{size(rate / 2**20)}/s")]
    charts = []
    for kind, who in {"heavy": "Heavy clients", "light": "Light client"}.items():
        figures += [(f"{who}: {label}", kind, show) for label, show in of_clients.items()]
        series = {store_of(run): [run[kind]] for run in runs if kind in run}
        note = "The slowest write of each second. Lower is better."
        charts.append(draw_over_time(f"{name}-{kind}", f"{who}: latency over time", note, series))
    return "\n\n".join([*charts, by_store(runs, [*figures, ("Elections", "elections", str)])])


def sustained_ratios(name):
    """Returns the rates of a sustained run in keys per second, as rows of a comparison with one round."""
    loads, reads = {}, {}
    for run in load(name):
        if phase := run.get("load"):
            loads[run["store"]] = phase["pairs"] / phase["seconds"]
        elif "heavy" in run:
            loads[run["store"]] = MSET_KEYS * run["heavy"]["writes"] / run["seconds"]
        # A store whose load was stopped has less data to read from.
        if run.get("cold_reads") and phase["is_complete"]:
            reads[run["store"]] = run["cold_reads"]["reads_per_s"]

    rows = []
    ratios = ("ratio_median", "ratio_min", "ratio_max")
    for workload, rates in (("load", loads), ("cold-read", reads)):
        ours = rates.pop("strandline", None)
        row = {"suite": name, "workload": workload, "concurrency": 1, "ours_ops_per_s": ours}
        rows += [row | {"peer": peer} | dict.fromkeys(ratios, ours / rate) for peer, rate in rates.items() if ours]
    return rows


def scaling(steps):
    """Returns the table of `strandline bench` that shows the effect of more threads."""
    lines = [
        [
            step["work"].replace("_", " ").capitalize(),
            str(step["threads"]),
            f"{step['keys_per_s']:,.0f}",
            f"{step['speedup']:.1f}×",
            f"{step['busy_processors']:.1f}",
            step["limit"].replace("_", " ").replace("wal", "WAL"),
        ]
        for step in steps
    ]
    return table(["Work", "Threads", "Keys per second", "Speedup", "Busy cores", "Limit"], lines)


def best_peer(call: dict) -> str | None:
    return max((store for store in call["per_s"] if store != "strandline"), key=call["per_s"].get, default=None)


def api_means(calls: list[dict]) -> str:
    """Returns a table that sums up the ratios of each interface."""
    lines = []
    for interface, title in (*INTERFACES.items(), (None, "All")):
        ratios = [call["ratio_median"] for call in calls if "ratio_median" in call and interface in (call["interface"], None)]
        if ratios:
            mean = statistics.geometric_mean(min(max(ratio, 1 / RATIO_MAX), RATIO_MAX) for ratio in ratios)
            counts = len(ratios), sum(ratio >= 2 for ratio in ratios), sum(ratio < 1 for ratio in ratios)
            lines.append([title, f"{mean:.2f}×", *map(str, counts), f"{min(ratios):.2f}×"])
    return table(["Interface", "Geometric mean", "Calls", "At least twice as fast", "Slower", "Lowest"], lines)


def api_calls(calls: list[dict]) -> str:
    """Returns a table with a line for each call."""
    lines = []
    for call in calls:
        peer = best_peer(call)
        ratios = [short(call[f"ratio_{name}"]) for name in ("median", "min", "max") if "ratio_median" in call]
        rates = [f"{rate:,.{int(rate < 100)}f}" for rate in map(call["per_s"].get, ("strandline", peer)) if rate]
        theirs = f"{PEERS.get(peer, peer)}: {rates[1]}" if peer else "–"
        lines.append([f"`{call['call']}`", rates[0], theirs, "{}× ({}–{})".format(*ratios) if ratios else "–"])
    return table(["Call", "Per second", "Best peer", "Ratio"], lines)


def ledgers(rows):
    lines = [
        [
            f"{row['concurrency']} on {'the leader' if row['workload'] == 'ledger' else 'all nodes'}",
            f"{row['ours_ops_per_s']:,.0f} ({duration(row['ours_p99_us'])})",
            f"{row['peer']}: {row['peer_ops_per_s']:,.0f} ({duration(row['peer_p99_us'])})",
            f"{short(row['ratio_median'])}× ({short(row['ratio_min'])} to {short(row['ratio_max'])})",
        ]
        for row in rows
    ]
    return table(["Clients", "Payments per second (p99)", "Peer", "Ratio"], lines)


def overview(rows):
    """Returns a table of Strandline's best and worst result against each peer."""
    by_peer = {}
    for row in rows:
        if row["peer"] not in ("floor", "strandline-alone"):
            by_peer.setdefault((SUITES[row["suite"]], peer_of(row)), []).append(row)

    lines = []
    for names, own in by_peer.items():
        own.sort(key=lambda row: row["ratio_median"])
        faster = sum(row["ratio_median"] > NOISE and row["ratio_min"] > 1 for row in own)
        slower = sum(row["ratio_median"] < 1 / NOISE and row["ratio_max"] < 1 for row in own)
        ends = [f"{short(row['ratio_median'])}× ({label_of(row)})" for row in (own[-1], own[0])]
        lines.append([*names, *map(str, (faster, len(own) - faster - slower, slower)), *ends])
    return table(["Strandline", "Peer", "Faster", "Level", "Slower", "Best", "Worst"], lines)


def distance(rows):
    """Returns a table of three nodes with a delay between them."""

    def figures(row, side):
        if row["workload"] == "failover":
            return duration(1000 * row[f"{side}_count"])
        return f"{row[f'{side}_ops_per_s']:,.0f}/s, {duration(row[f'{side}_p50_us'])}, {duration(row[f'{side}_p99_us'])}"

    lines = []
    for row in rows:
        if "ratio_median" in row:
            work = "Pause after a kill" if row["workload"] == "failover" else f"SET, {row['concurrency']} × 1"
            ratio = "{}× ({} to {})".format(*(short(row[f"ratio_{name}"]) for name in ("median", "min", "max")))
            lines.append([f"{row['delay_ms']} ms", work, figures(row, "ours"), figures(row, "peer"), ratio])
    return table(["Round trip", "Work", "Strandline: rate, p50, p99", "etcd", "Ratio"], lines)


def method(setup, bench):
    lines = []
    for part in setup.values():
        peers = ", ".join(f"{PEERS.get(peer, peer)} {version}" for peer, version in part["peers"].items() if version)
        command = f"`{part['command']}`{part.get('remark', '')}"
        lines.append([part["date"].replace("-", "\N{NON-BREAKING HYPHEN}"), str(part["processors"]), peers, command])
    parts = [table(["Date", "Cores", "Peers", "Command"], lines)]

    if machine := bench.get("machine"):
        parts.append(f"The file system was {machine['file_system']} on {machine['device'] or 'an unknown device'}.")
    parts += [f"`strandline bench` warned: {warning}" for warning in bench.get("warnings", ())]
    return "\n\n".join(parts)


def main():
    setup = json.loads((RESULTS / "setup.json").read_text())
    [bench] = load("bench")
    rows = [
        row | {"suite": part["command"].split()[1]}
        for name, part in setup.items()
        for row in load(name)
        if "ratio_median" in row and name not in ("machine", *API_PARTS) and "delay_ms" not in row
    ]
    # The long parts come later, so they replace the same rows of the short ones.
    rows = list({(key_of(row), row["peer"]): row for row in rows}.values())
    timed = [row for row in rows if "ours_ops_per_s" in row]
    peaks = [row for row in timed if not rate_of(row)]

    blocks = {"overview": overview(peaks), "space": draw_space(rows), "bench": draw_bench(bench)}
    blocks["method"] = method(setup, bench)
    calls = {name: [row for row in load(name) if "call" in row] for name in API_PARTS}
    blocks |= {name: api_calls(own) for name, own in calls.items()}
    blocks["api-means"] = api_means([call for own in calls.values() for call in own])
    blocks["machine"] = ledgers(load("machine"))
    blocks["distance"] = distance(load("zones") + load("regions"))
    if "scaling" in bench:
        blocks["scaling"] = scaling(bench["scaling"])
    blocks |= {name: sustained_stores(name, load(name)) for name in SUSTAINED_TITLES if name in setup}
    if "sustained-server" in setup:
        blocks["sustained-server"] = sustained_servers("sustained-server", load("sustained-server"))

    for suite, title in SUITES.items():
        blocks[suite] = draw_throughput(suite, f"{title}: throughput", (row for row in peaks if row["suite"] == suite))

        own = [row for row in timed if row["suite"] == suite and row["workload"] != "load"]
        if suite == "cluster":
            # At the end of a turn at full speed, each of Valkey's connections can wait for a second.
            own = [row for row in own if rate_of(row) or row["concurrency"] == 1]
        blocks[f"{suite}-latency"] = draw_latency(suite, own, ("p50", "p99") if suite == "cluster" else ("p99",))

    peaks += [row for name in ("large", "sustained-server") if name in setup for row in sustained_ratios(name)]
    for call in calls["api"]:
        own = {"suite": "api", "workload": call["call"], "concurrency": 1, "peer": best_peer(call)}
        peaks.append(call | own | {"ours_ops_per_s": call["per_s"]["strandline"]})
    chosen = [row for key in SUMMARY for row in peaks if key_of(row) == key and row["peer"] in SUMMARY_PEERS]
    draw_throughput("summary", "Throughput at equal durability", chosen, lambda row: SUMMARY[key_of(row)])

    def fill(block):
        content = blocks.pop(block[1], None) or "This has not been measured."
        return f"<!-- generated: {block[1]} -->\n\n{content}\n\n<!-- end -->"

    docs = RESULTS.parent
    for page in [docs / "performance.md", *docs.glob("performance/*.md")]:
        text = re.sub(r"<!-- generated: (\S+) -->.*?<!-- end -->", fill, page.read_text(), flags=re.S)
        page.write_text(text if page.parent == docs else text.replace("](benchmarks/", "](../benchmarks/"))
    assert not blocks, f"no performance page has a place for {', '.join(blocks)}"


if __name__ == "__main__":
    main()
