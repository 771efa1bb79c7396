#!/usr/bin/env python3
"""Injects faults into a three-node cluster of real processes and verifies acknowledged writes.

Writers on every node write unique keys at full speed. One writer is pinned to the initial
leader, so that it is isolated together with it. Other clients read and write a few registers,
and their history must be linearizable. Each scenario injects one fault and repairs it. Every
acknowledged write is then read back, spread over the nodes. Writes with an unknown outcome are
not checked. The nodes' logs must show at most one leader per term, and a minority must
acknowledge nothing. These are the faults that `strandline fuzz cluster` does not inject.

    cluster.py                     run all scenarios and print a table
    cluster.py --list
    cluster.py --only sessions,disk_stalls --repeat 10
    cluster.py --witness 3         node 3 votes but holds no data
    cluster.py --tls 1             use TLS between the nodes
"""

import os
import shutil
import subprocess
import sys
import time

from harness.scenarios import SCENARIOS, Skipped
from harness.clients import RegisterClient, Writer, longest_gap_ms
from harness.nodes import NODES, Cluster
from harness import CannotRun, arguments, check_all, main, server_text, value_of
from harness.linearizable import check

FAULT_S = 2.0
# A stalled machine can make a scenario miss a deadline, so availability failures are retried. Lost
# writes and wrong answers are never retried.
ATTEMPTS = 3


class Run:
    """The cluster and the observations of one run of a scenario."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.leader = None
        self.began = None
        self.fault_s = FAULT_S
        self.minority = self.cut_at = self.healed_at = None
        # `problems` holds availability failures, such as a missed deadline or leadership transfer.
        self.problems, self.stats = [], {}
        self.after = None


def run_scenario(parsed, directory, fault):
    tls, witness = bool(parsed.tls), parsed.witness
    settings = getattr(fault, "settings", {})
    cluster = Cluster(parsed.binary, directory, witness, tls, flags=getattr(fault, "flags", ()), settings=settings)
    run = Run(cluster)
    load = []
    try:
        if hasattr(fault, "prepare"):
            fault.prepare(cluster)
        cluster.start()
        run.leader = cluster.leader()
        waits = getattr(fault, "waits", 0)
        writers = [Writer(f"w{node}", cluster, node, waits=waits) for node in NODES]
        pinned = Writer("pinned", cluster, run.leader, pinned=True, waits=waits)
        writers.append(pinned)
        users = [RegisterClient(f"u{node}", cluster, node) for node in cluster.data]
        load = writers + users
        for thread in load:
            thread.start()
        time.sleep(1.0)
        run.began = time.monotonic()
        steps = fault(run)
        next(steps)
        time.sleep(run.fault_s)
        ended = time.monotonic()
        for _ in steps:
            pass
        cluster.leader()
        time.sleep(1.0)
        for thread in load:
            thread.stopped = True
        for thread in load:
            thread.join(timeout=30)
        cluster.wait_until_readable()
        if run.after:
            run.after(run)
        return verify(run, writers, users, pinned, ended)
    finally:
        for thread in load:
            thread.stopped = True
        cluster.stop()
        if hasattr(fault, "clean"):
            fault.clean(cluster)
        # Each run leaves almost a gigabyte of files.
        shutil.rmtree(directory, ignore_errors=True)


def run_with_retries(parsed, directory, name):
    """Runs a scenario, and retries it if only its availability checks failed."""
    for attempt in range(ATTEMPTS):
        try:
            row = run_scenario(parsed, f"{directory}-{attempt}", SCENARIOS[name])
        except (OSError, CannotRun, subprocess.TimeoutExpired) as error:
            row = unfinished(error) | {"is_late": True}
        except AssertionError as error:
            row = unfinished(error) | {"is_late": False}
        if row["good"] or not row["is_late"]:
            break
        print(f"{name}: late in attempt {attempt + 1} of {ATTEMPTS}: {row['problems']}", file=sys.stderr)
    return row


def unfinished(error):
    return {column: 0 for column in COLUMNS} | {"good": False, "problems": [repr(error)]}


def verify(run, writers, users, pinned, ended):
    cluster, late, problems = run.cluster, run.problems, []
    lost = wrong = 0
    examples = []
    keys = [key for writer in writers for key in writer.acknowledged]
    for index, node in enumerate(cluster.data):
        pairs = ((key, value_of(key)) for key in keys[index::len(cluster.data)])
        _, now_lost, now_wrong, some = check_all(cluster.client(node, 30), pairs)
        lost, wrong, examples = lost + now_lost, wrong + now_wrong, examples + some
    digests = {cluster.client(node, 60).ask("DEBUG", "DIGEST") for node in cluster.data}
    by_minority = 0
    if run.minority is not None:
        # Writes sent before the partition may have reached a majority.
        by_minority = sum(count for t, count, sent in pinned.times if run.cut_at < sent and t < run.healed_at)
    led = cluster.leaders()
    contested = {term: sorted(nodes) for term, nodes in led.items() if len(nodes) > 1}
    violations, inconclusive = check([operation for user in users for operation in user.history])
    times = [entry for writer in writers if writer is not pinned for entry in writer.times]
    gap = longest_gap_ms(times, run.began, ended)
    if len(digests) != 1:
        problems.append(f"{len(digests)} digests")
    if by_minority:
        problems.append(f"a minority acknowledged {by_minority} writes")
    if contested:
        problems.append(f"several leaders in one term: {contested}")
    if violations:
        problems.append(f"not linearizable: {violations}")
    if not keys:
        late.append("nothing was acknowledged")
    return {
        "acknowledged": len(keys), "lost": lost, "wrong": wrong,
        "unknown": sum(writer.unknown for writer in writers),
        "refused": sum(writer.refused for writer in writers),
        "ms_to_next_write": gap,
        "acknowledged_by_minority": by_minority,
        "terms": len(led), "leaders_in_a_term_max": max((len(nodes) for nodes in led.values()), default=0),
        "operations_checked": sum(len(user.history) for user in users),
        "linearizable": not violations, "inconclusive": len(inconclusive),
        "digests_equal": len(digests) == 1,
        **run.stats, "problems": problems + late, "examples": examples,
        "good": not lost and not wrong and not problems and not late,
        "is_late": not lost and not wrong and not problems and bool(late),
    }


COLUMNS = ("acknowledged", "lost", "wrong", "unknown", "ms_to_next_write", "terms", "linearizable")


def table(rows):
    """Formats one line per scenario, with totals and the three longest write pauses."""
    lines = ["{:<30}{:>13}{:>6}{:>7}{:>9}{:>18}{:>7}{:>14}".format("scenario", *COLUMNS)]
    for name, runs in rows.items():
        if "skipped" in runs[0]:
            lines.append(f"{name:<30}  skipped: {runs[0]['skipped']}")
            continue
        total = [sum(run[column] for run in runs) for column in COLUMNS[:4]]
        gap = "/".join(str(run["ms_to_next_write"]) for run in sorted(runs, key=lambda run: run["ms_to_next_write"])[-3:])
        terms = sum(run["terms"] for run in runs)
        yes = "yes" if all(run["linearizable"] for run in runs) else "NO"
        bad = "" if all(run["good"] for run in runs) else "  BAD"
        lines.append("{:<30}{:>13}{:>6}{:>7}{:>9}{:>18}{:>7}{:>14}{}".format(name, *total, gap, terms, yes, bad))
    return "\n".join(lines)


def work(parsed, directory):
    names = parsed.only.split(",") if parsed.only else list(SCENARIOS)
    rows = {}
    for name in names:
        for attempt in range(parsed.repeat):
            try:
                row = run_with_retries(parsed, os.path.join(directory, f"{name}-{attempt}"), name)
            except Skipped as reason:
                rows[name] = [{"skipped": str(reason)}]
                print(f"skipped: {name}: {reason}", file=sys.stderr)
                break
            rows.setdefault(name, []).append(row)
            print(name, row, file=sys.stderr)
    print(table(rows), file=sys.stderr)
    good = all(row.get("good", True) for runs in rows.values() for row in runs)
    return {"good": good, "scenarios": rows}


if __name__ == "__main__":
    if "--list" in sys.argv:
        print("\n".join(SCENARIOS))
        sys.exit(0)
    main(work, arguments(__doc__, only="", repeat=1, witness=0, tls=0))
