#!/usr/bin/env python3
"""Draws the charts of docs/performance.md and the README from the JSON files beside this script.

engine.json, server.json and cluster.json are the output of `compare NAME --json`, and bench.json is
that of `strandline bench --json`. A chart for which they have no figures is left out.
"""

import html
import json
import math
from pathlib import Path

HERE = Path(__file__).resolve().parent
WIDTH, LINE, TOP = 860, 26, 84
PLOT_LEFT, COLUMN = 300, 78
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#8e44ad", "#8a6d00", "#555555")

PEERS = {
    "redis-server": "Redis",
    "valkey-server": "Valkey",
    "kvrocks": "Kvrocks",
    "rocksdb": "RocksDB",
    "lmdb": "LMDB",
    "floor": "Floor",
    "strandline-alone": "One node",
}
WORKLOADS = {
    "put": "Durable puts",
    "load": "Bulk load",
    "read": "Random reads",
    "range": "Range scans",
    "set-get": "SET and GET",
    "mixed": "Mixed commands",
    "bullmq": "BullMQ jobs",
}
LEVELS = {"memory": "Memory", "disk": "Disk", "replicated": "3 replicas"}
# The rows of the README's chart: the comparison, the workload, its clients and their pipeline.
SUMMARY = {
    ("engine", "ycsb-a", 8, 1): "Library: YCSB A with syncs",
    ("engine", "read", 1, 1): "Library: random reads",
    ("engine", "range", 1, 1): "Library: range scans",
    ("server", "set", 64, 1): "Server: SET",
    ("server", "get", 64, 1): "Server: GET",
    ("server", "zadd", 64, 16): "Server: pipelined ZADD",
}


def load(name):
    return [json.loads(line) for line in (HERE / f"{name}.json").read_text().splitlines()]


def text(x, y, words, anchor="start", colour="#222", more=""):
    return f'<text x="{x:.0f}" y="{y + 4}" text-anchor="{anchor}" fill="{colour}"{more}>{html.escape(words)}</text>'


def short(number):
    return f"{number:.0f}" if number >= 100 else f"{number:.3g}" if number >= 1 else f"{number:.2f}"


def duration(micros):
    return f"{micros / 1000:.3g} ms" if micros >= 1000 else f"{micros:.3g} µs"


def draw(name, title, note, lines, show=short, tick="{:g}×".format, mark=1, is_log=True):
    """Writes a dot chart with a line at `mark`, and the same figures in columns on its right.

    Each of `lines` is a label, Strandline's own figure, and (value, lowest, highest) by series.
    """
    if not lines:
        return
    series = list(dict.fromkeys(name for _, _, points in lines for name in points))
    ends = [mark, *(end for _, _, points in lines for point in points.values() for end in point)]
    right = WIDTH - 30 - COLUMN * len(series)
    bottom = TOP + LINE * len(lines)

    if is_log:
        scale, low, high = math.log, min(ends) / 1.3, max(ends) * 1.3
        steps = (1,) if high / low > 300 else (1, 2, 5)
        ticks = [step * 10.0**power for power in range(-4, 9) for step in steps]
    else:
        scale, low, high = float, 0, max(ends) * 1.05
        ticks = [step / 4 for step in range(40)]

    def x(value):
        return PLOT_LEFT + (right - PLOT_LEFT) * (scale(value) - scale(low)) / (scale(high) - scale(low))

    parts = [
        f'<rect width="{WIDTH}" height="{bottom + 34}" rx="8" fill="#fff"/>',
        text(16, 22, title, more=' font-size="16" font-weight="bold"'),
        text(16, 44, note, colour="#555"),
    ]
    for top in range(TOP, bottom, 2 * LINE):
        parts.append(f'<rect x="8" y="{top}" width="{WIDTH - 16}" height="{LINE}" fill="#f3f5f6"/>')
    for value in (value for value in ticks if low <= value <= high):
        parts.append(f'<path d="M{x(value):.1f} {TOP}V{bottom}" stroke="#d5d9dc"/>')
        parts.append(text(x(value), bottom + 14, tick(value), "middle", "#555"))
    parts.append(f'<path d="M{x(mark):.1f} {TOP}V{bottom}" stroke="#222" stroke-width="1.5"/>')

    parts.append(text(PLOT_LEFT - 14, TOP - 12, "Strandline", "end", more=' font-weight="bold"'))
    columns = {key: WIDTH - 16 - COLUMN * (len(series) - 1 - at) for at, key in enumerate(series)}
    colours = dict(zip(series, COLOURS))
    for key in series:
        parts.append(text(columns[key], TOP - 12, key, "end", colours[key], ' font-weight="bold"'))

    for number, (label, own, points) in enumerate(lines):
        y = TOP + LINE * number + LINE // 2
        parts += [text(16, y, label), text(PLOT_LEFT - 14, y, own, "end", "#555")]
        for at, (key, (value, lowest, highest)) in enumerate(points.items()):
            # The dots of one line are staggered, so that equal values stay visible.
            level, colour = y + 5 * at - 2.5 * (len(points) - 1), colours[key]
            parts += [
                f'<path d="M{x(lowest):.1f} {level}H{x(highest):.1f}" stroke="{colour}" stroke-width="1.5"/>',
                f'<circle cx="{x(value):.1f}" cy="{level}" r="4" fill="{colour}"/>',
                text(columns[key], y, show(value), "end", colour),
            ]

    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{bottom + 34}" '
        f'viewBox="0 0 {WIDTH} {bottom + 34}" font-family="Helvetica, Arial, sans-serif" font-size="13">'
    )
    (HERE / f"{name}.svg").write_text("\n".join([head, f"<title>{title}</title>", *parts, "</svg>\n"]))
    if f"/{name}.svg" not in (HERE / "../performance.md").read_text() + (HERE / "../../README.md").read_text():
        print(f"{name}.svg is not on any page yet; add it to docs/performance.md")


def key_of(row):
    return row["suite"], row["workload"], row["concurrency"], row.get("pipeline", 1)


def label_of(row):
    suite, workload, clients, pipeline = key_of(row)
    is_command = suite != "engine" or workload.startswith("ycsb")
    name = WORKLOADS.get(workload, workload.upper() if is_command else workload).replace("YCSB-", "YCSB ")
    if suite == "engine":
        return name + f", {clients} threads" * (clients > 1)
    return f"{name}, {clients} × {pipeline}"


def ratios(row):
    return row["ratio_median"], row["ratio_min"], row["ratio_max"]


def rate(row):
    return f"{row['ours_ops_per_s']:,.0f}/s"


def by_peer(rows, own=rate, point=ratios, label=label_of):
    """Makes one line from the rows of each workload."""
    lines = {}
    for row in rows:
        _, _, points = lines.setdefault(key_of(row), (label(row), own(row), {}))
        points[PEERS.get(row["peer"], row["peer"])] = point(row)
    return list(lines.values())


def draw_rates(rows):
    """Draws the latencies at fixed rates. A peer that did not keep the rate is left out."""
    lines = {}
    for row in rows:
        for quantile in ("p50", "p99"):
            label = f"{row['rate']:,} writes/s, {quantile}"
            own = row[f"ours_{quantile}_us"]
            _, _, points = lines.setdefault(label, (label, rate(row), {"Strandline": [own] * 3}))
            if row["peer_ops_per_s"] > 0.9 * row["rate"]:
                points[PEERS.get(row["peer"], row["peer"])] = [row[f"peer_{quantile}_us"]] * 3

    sync = rows[0]["probe_us"] if rows else 0
    note = f"From the time at which a write was due. The black line is one sync, which takes {duration(sync)}."
    draw("cluster-rates", "Three nodes: latency at a fixed rate", note, list(lines.values()), duration, duration, sync)


def draw_comparisons():
    suites = {"engine": "Library", "server": "One server", "cluster": "Three nodes"}
    rows = [row | {"suite": suite} for suite in suites for row in load(suite) if row.get("ratio_min", 0) > 0]
    timed = [row for row in rows if "ours_ops_per_s" in row and "rate" not in row]
    faster = "Strandline's throughput divided by the peer's. Right of the black line, Strandline is faster."

    for suite, title in suites.items():
        own = [row for row in timed if row["suite"] == suite]
        draw(suite, f"{title}: throughput", faster, by_peer(own))

        latencies = by_peer(
            (row for row in own if row.get("ours_p99_us") and row.get("peer_p99_us")),
            own=lambda row: duration(row["ours_p99_us"]),
            point=lambda row: [row["peer_p99_us"] / row["ours_p99_us"]] * 3,
        )
        note = "The peer's p99 divided by Strandline's. Right of the black line, Strandline is faster."
        draw(f"{suite}-latency", f"{title}: p99 latency", note, latencies)

    draw_rates([row for row in rows if "rate" in row])

    spaces = by_peer(
        (row for row in rows if "space" in row["workload"]),
        own=lambda row: short(row["ours_count"]) + (f" {row['unit']}" if len(row["unit"]) < 6 else ""),
    )
    note = "Strandline's disk space divided by the peer's. Left of the black line, Strandline needs less."
    draw("space", "Library: disk space", note, spaces)

    timed = [row for row in timed if row["peer"] in ("fjall", "rocksdb", "valkey-server", "kvrocks")]
    chosen = [row for key in SUMMARY for row in timed if key_of(row) == key]
    draw("summary", "Throughput at equal durability", faster, by_peer(chosen, label=lambda row: SUMMARY[key_of(row)]))


def draw_bench():
    [bench] = load("bench")
    disk, rows = bench["disk"], bench["rows"]

    def line(row, **values):
        size = row["value_bytes"]
        size = f"{size >> 10} KiB" if size >= 1024 else f"{size} B"
        label = f"{LEVELS[row['level']]}, {row['writers']} writer{'s' * (row['writers'] > 1)}, {size}"
        return label, f"{row['ops_per_s']:,.0f}/s", {name: [value] * 3 for name, value in values.items()}

    lines = [line(row, p50=row["p50_us"], p99=row["p99_us"], **{"p99.9": row["p99_9_us"]}) for row in rows]
    sync = disk["serial"]["p50_us"]
    note = f"The black line is one sync of the disk alone, which takes {duration(sync)}."
    draw("latency", "Latency of a write", note, lines, duration, duration, sync)

    lines = [line(row, Share=row["share_of_disk"]) for row in rows]
    note = (
        f"The black line is the disk alone: {disk['serial']['ops_per_s']:,.0f} syncs/s one at a time, "
        f"{disk['concurrent']['ops_per_s']:,.0f} concurrently, or {disk['bytes_per_s'] / 2**20:,.0f} MiB/s."
    )
    percent = "{:.0%}".format
    draw("disk", "Share of the disk's limit that the log uses", note, lines, percent, percent, is_log=False)


if __name__ == "__main__":
    draw_comparisons()
    draw_bench()
