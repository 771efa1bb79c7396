#!/usr/bin/env python3
"""Takes the measurements of docs/performance.md, which needs about seven minutes, and redraws it.

It builds nothing. README.md in this folder says how to build the programs and install the peers.
"""

import argparse
import datetime
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import charts

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]

# The output of each command becomes the JSON file of that name.
COMMANDS = {
    "engine": "compare engine --workload put,load,put-after-load,read,range,load-space,create-space,"
    "ycsb-a,ycsb-c,ycsb-e --peer fjall,rocksdb --rounds 3 --seconds 0.5",
    "server": "compare server --workload set,get,hset,zadd --peer valkey-server,kvrocks --rounds 3 --seconds 0.5",
    "cluster": "compare cluster --concurrency 1,64 --peer floor,valkey-server,etcd --rounds 3 --seconds 1",
    "bench": "strandline bench --seconds 20",
    # This workload lasts 600 times as long as a turn.
    "overwrite": "compare engine --workload overwrite,overwrite-space-amplification --peer fjall,rocksdb --seconds 0.05",
}


def version_of(peer):
    """Returns the version of a peer, or nothing for the floor."""
    if peer == "floor":
        return ""

    if peer == "rocksdb" and "ROCKSDB_LIB_DIR" in os.environ:
        words = Path(os.environ["ROCKSDB_LIB_DIR"], "librocksdb.so").resolve().name
    elif peer == "rocksdb":
        words = re.search(r'name = "librocksdb-sys"\nversion = ".*\+(.*)"', (ROOT / "Cargo.lock").read_text())[1]
    elif peer == "fjall":
        words = re.search(r'name = "fjall"\nversion = "(.*)"', (ROOT / "Cargo.lock").read_text())[1]
    else:
        words = subprocess.run([peer, "--version"], capture_output=True, text=True, check=True).stdout
    return re.search(r"\d+\.\d+\.\d+", words)[0]


def measure(name, arguments):
    """Replaces one JSON file and its entry in setup.json. Returns false if the command fails."""
    program, *words = COMMANDS[name].split()
    if program == "compare":
        command = [arguments.compare, *words, "--binary", arguments.binary]
    else:
        command = [arguments.binary, *words]

    with tempfile.TemporaryDirectory(dir=arguments.dir) as scratch:
        run = subprocess.run([*command, "--json", "--dir", scratch], stdout=subprocess.PIPE, text=True)
    if run.returncode != 0:
        return False

    rows = [json.loads(line) for line in run.stdout.splitlines()]
    for row in rows:
        if "skipped" in row:
            print(f"  skipped {row['peer']} in {row['workload']} ({row['concurrency']}): {row['skipped']}")
        for warning in row.get("warnings", ()):
            print(f"  warning: {warning}")

    peers = dict.fromkeys(row["peer"] for row in rows if "ratio_median" in row)
    setup = json.loads((HERE / "setup.json").read_text())
    setup[name] = {
        "date": datetime.date.today().isoformat(),
        "processors": len(os.sched_getaffinity(0)),
        "command": COMMANDS[name],
        "peers": {peer: version_of(peer) for peer in peers},
    }
    (HERE / f"{name}.json").write_text(run.stdout)
    (HERE / "setup.json").write_text(json.dumps(setup, indent=2) + "\n")
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(COMMANDS)}; all by default")
    parser.add_argument("--binary", default=ROOT / "target/release/strandline", help="the program strandline")
    parser.add_argument("--compare", default=ROOT / "target/release/compare", help="the program compare")
    parser.add_argument("--dir", default="/var/tmp", help="a directory on the disk to measure")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - set(COMMANDS):
        parser.error(f"no such part: {', '.join(unknown)}")

    failed = []
    for name in arguments.parts or COMMANDS:
        print(COMMANDS[name], flush=True)
        start = time.monotonic()
        if not measure(name, arguments):
            failed.append(name)
        print(f"  took {time.monotonic() - start:.0f} s", flush=True)

    charts.main()
    if failed:
        sys.exit(f"These parts failed, and keep their earlier figures: {' '.join(failed)}")


if __name__ == "__main__":
    main()
