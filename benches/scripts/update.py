#!/usr/bin/env python3
"""Takes the measurements of docs/performance.md and docs/performance/, and redraws those pages.

It builds nothing. README.md in this folder says how to build the programs and install the peers.
"""

import argparse
import datetime
import importlib.metadata
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import charts

RESULTS = Path(__file__).resolve().parents[2] / "docs/benchmarks"
ROOT = RESULTS.parents[1]

# The output of each command becomes the JSON file of that name.
COMMANDS = {
    "api": "compare api --pairs 300000 --seconds 0.15 --rounds 3",
    "python-api": "python benches/python_api.py --pairs 50000 --rounds 3",
    "engine": "compare engine --workload put,load,put-after-load,load-space,create-space,"
    "ycsb-a,ycsb-c,ycsb-e --peer fjall,rocksdb --rounds 3 --seconds 0.5",
    "server": "compare server --workload set,get,hset,zadd --peer valkey-server,kvrocks --rounds 3 --seconds 0.5",
    "cluster": "compare cluster --concurrency 1,64 --peer floor,valkey-server,etcd --rounds 3 --seconds 1",
    "zones": "compare cluster --delay-ms 2 --workload set,failover --peer etcd --rounds 3 --seconds 1",
    "regions": "compare cluster --delay-ms 30 --workload set,failover --peer etcd --rounds 3 --seconds 1",
    "machine": "compare machine --rounds 3 --seconds 3",
    # The rows of the README's chart, in rounds that are long enough for flushes and compactions.
    "long-engine": "compare engine --workload ycsb-a --peer fjall,rocksdb --rounds 3 --seconds 10",
    "long-server": "compare server --workload set,get --concurrency 64 --pipeline 1 --peer valkey-server,kvrocks "
    "--rounds 3 --seconds 10",
    "long-pipeline": "compare server --workload zadd --pipeline 16 --peer valkey-server,kvrocks --rounds 3 --seconds 10",
    "long-cluster": "compare cluster --workload set --concurrency 64 --peer floor,valkey-server,etcd --rounds 3 --seconds 10",
    "bench": "strandline bench --seconds 30",
    "sustained": "compare sustained",
    "large": "compare sustained --data-mib 15360 --value-bytes 800 --overwrite-percent 10 --memory-mib 1024",
    "sustained-server": "compare sustained-server --seconds 120",
}
# These parts take minutes for each store, so each store is measured and saved on its own.
STORES = {
    "sustained": ["strandline", "strandline-zstd", "rocksdb", "fjall"],
    "large": ["strandline", "strandline-zstd", "rocksdb", "fjall"],
    "sustained-server": ["strandline", "three-nodes", "kvrocks"],
}
PEERS_OF_STORES = ("rocksdb", "fjall", "kvrocks")


def version_of(peer):
    """Returns the version of a peer, or nothing for the floor and our own puts."""
    if peer in ("floor", "puts"):
        return ""

    if peer == "rocksdict":
        words = importlib.metadata.version(peer)
    elif peer == "rocksdb" and "ROCKSDB_LIB_DIR" in os.environ:
        words = Path(os.environ["ROCKSDB_LIB_DIR"], "librocksdb.so").resolve().name
    elif peer == "rocksdb":
        words = re.search(r'name = "librocksdb-sys"\nversion = ".*\+(.*)"', (ROOT / "Cargo.lock").read_text())[1]
    elif peer in ("fjall", "openraft"):
        words = re.search(rf'name = "{peer}"\nversion = "(.*)"', (ROOT / "Cargo.lock").read_text())[1]
    else:
        words = subprocess.run([peer, "--version"], capture_output=True, text=True, check=True).stdout
    return re.search(r"\d+\.\d+\.\d+", words)[0]


def run(name, arguments, *flags):
    """Returns the output of a part's command, or nothing if it fails."""
    program, *words = COMMANDS[name].split()
    if program == "compare":
        command = [arguments.compare, *words, "--binary", arguments.binary]
    elif program == "python":
        command = [sys.executable, ROOT / words[0], *words[1:]]
    else:
        command = [arguments.binary, *words]

    with tempfile.TemporaryDirectory(dir=arguments.dir) as scratch:
        done = subprocess.run([*command, *flags, "--json", "--dir", scratch], stdout=subprocess.PIPE, text=True)
    if done.returncode != 0:
        print(done.stdout, end="")
        return ""
    return done.stdout


def save(name, output, versions):
    """Replaces one JSON file and its entry in setup.json."""
    setup = json.loads((RESULTS / "setup.json").read_text())
    setup[name] = {
        "date": datetime.date.today().isoformat(),
        "processors": len(os.sched_getaffinity(0)),
        "command": COMMANDS[name],
        "peers": versions,
    }
    (RESULTS / f"{name}.json").write_text(output)
    (RESULTS / "setup.json").write_text(json.dumps(setup, indent=2) + "\n")


def measure(name, arguments):
    """Measures all stores of a part together. Returns false if the command fails."""
    output = run(name, arguments)
    if not output:
        return False

    rows = [json.loads(line) for line in output.splitlines()]
    for row in rows:
        if "skipped" in row:
            print(f"  skipped {row['peer']} in {row['workload']} ({row['concurrency']}): {row['skipped']}")
        for warning in row.get("warnings", ()):
            print(f"  warning: {warning}")

    compared = [row for row in rows if "ratio_median" in row]
    peers = dict.fromkeys(peer for row in compared for peer in row.get("per_s") or [row["peer"]] if peer != "strandline")
    save(name, output, {peer: version_of(peer) for peer in peers})
    return True


def measure_store(name, store, arguments):
    """Measures one store, and keeps the others' results of the same command. Returns false if it fails."""
    limit = ["--seconds", arguments.step_seconds] if arguments.step_seconds and name != "sustained-server" else []
    output = run(name, arguments, "--store", store, *limit)
    if not output:
        return False

    lines, versions = {}, {}
    earlier = json.loads((RESULTS / "setup.json").read_text()).get(name)
    if earlier and earlier["command"] == COMMANDS[name]:
        lines = {json.loads(line)["store"]: line for line in (RESULTS / f"{name}.json").read_text().splitlines(True)}
        versions = earlier["peers"]

    lines[store] = output
    if store in PEERS_OF_STORES:
        versions[store] = version_of(store)
    save(name, "".join(lines[other] for other in STORES[name] if other in lines), versions)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    short = [name for name in COMMANDS if name not in STORES]
    parts = f"any of {', '.join(short)}, which are the default, or of {', '.join(STORES)}"
    parser.add_argument("parts", nargs="*", default=short, metavar="PART", help=parts)
    parser.add_argument("--store", action="append", help="measure only this store of a long part, and keep the others")
    parser.add_argument("--step-seconds", help="the time limit of each step of `compare sustained`")
    parser.add_argument("--binary", default=ROOT / "target/release/strandline", help="the program strandline")
    parser.add_argument("--compare", default=ROOT / "target/release/compare", help="the program compare")
    parser.add_argument("--dir", default="/var/tmp", help="a directory on the disk to measure")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(COMMANDS):
        parser.error(f"no such part: {', '.join(unknown)}")
    if any(store not in STORES.get(name, ()) for name in arguments.parts for store in arguments.store or ()):
        parser.error("--store must name a store of each part")

    failed = []
    for name in arguments.parts:
        print(COMMANDS[name], flush=True)
        start = time.monotonic()
        if name in STORES:
            # Strandline with zstd needs a build of its own.
            stores = arguments.store or [store for store in STORES[name] if store != "strandline-zstd"]
            failed += [f"{name}/{store}" for store in stores if not measure_store(name, store, arguments)]
        elif not measure(name, arguments):
            failed.append(name)
        print(f"  took {time.monotonic() - start:.0f} s", flush=True)

    charts.main()
    if failed:
        sys.exit(f"These parts failed, and keep their earlier figures: {' '.join(failed)}")


if __name__ == "__main__":
    main()
