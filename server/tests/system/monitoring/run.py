#!/usr/bin/env python3
"""Checks alerts, metrics, the dashboard and overload control with real processes and real tools.

It uses promtool, Chromium and the npm package playwright-core, and skips what needs a missing one.
`.ci/steps/applications` installs them. --seconds is the length of the overload.
"""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "end_to_end"))

import harness
from harness import wait_for
from harness.nodes import Cluster

DEPLOY = HERE.parents[2] / "deploy" / "monitoring"
WAIT_MAX_S = 60
# The metrics in server/deploy/ that this cluster lacks, because it has no certificates, primary or backups.
ABSENT = {"strandline_certificate_expiry_timestamp_seconds", "strandline_replicaof_link_up",
          "strandline_backup_last_success_timestamp_seconds", "strandline_backup_failed", "strandline_backup_gap"}
MEMORY_BYTES_MAX = 1 << 30
RATE_LIMIT = 200


def get(port, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return opener.open(f"http://127.0.0.1:{port}{path}", timeout=WAIT_MAX_S).read().decode()


def check_prometheus(metrics):
    used = re.findall(r"strandline_\w+", "".join(path.read_text() for path in DEPLOY.iterdir()))
    unknown = set(used) - set(re.findall(r"^strandline_\w+", metrics, re.MULTILINE)) - ABSENT
    assert not unknown, f"server/deploy/monitoring uses metrics that do not exist: {unknown}"
    if not shutil.which("promtool"):
        return print("skipped: promtool is not installed")
    subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)
    subprocess.run(["promtool", "test", "rules", DEPLOY / "alerts.test.yaml"], check=True)
    panels = json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel["targets"]]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    text = json.dumps({"groups": [{"name": "grafana", "rules": rules}]})
    subprocess.run(["promtool", "check", "rules", "/dev/stdin"], input=text, text=True, check=True)


@contextlib.contextmanager
def dashboard(port):
    """Yields a function that waits until the page has an element that matches a selector."""
    chromium = shutil.which("chromium")
    probe = ["node", "-e", "require.resolve('playwright-core')"]
    if not (chromium and shutil.which("node") and subprocess.run(probe, capture_output=True).returncode == 0):
        print("skipped: Chromium or playwright-core is not installed")
        yield lambda selector: None
        return
    command = ["node", HERE / "dashboard.js", chromium, f"http://127.0.0.1:{port}/"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as browser:

        def expect(selector):
            print(selector, file=browser.stdin, flush=True)
            assert browser.stdout.readline() == "found\n", f"the dashboard does not show {selector}"

        yield expect
    assert browser.returncode == 0, "the dashboard has logged errors"


def check_failover(binary, directory):
    """Kills the leader while a browser watches, restarts it, and returns the alerts."""
    script, log = Path(directory, "alert"), Path(directory, "alerts")
    script.write_text(f'#!/bin/sh\necho "$1" >>{log}\n')
    script.chmod(0o700)
    log.touch()
    flags = ["--notify-script", str(script), "--election-ms", "1000", *harness.PATIENT_FLAGS]
    cluster = Cluster(binary, os.path.join(directory, "cluster"), flags=flags)
    https = {node: harness.free_port() for node in cluster.nodes}
    for node, port in https.items():
        cluster.servers[node].flags += ["--http", f"127.0.0.1:{port}"]
    try:
        cluster.start()
        cluster.lead(1)
        with dashboard(https[2]) as expect:
            expect("#health[data-severity=ok]")
            cluster.client(1).ask("SET", "sess:1", "value")
            expect("#prefixes :text('sess:')")
            check_prometheus(get(https[cluster.leader()], "/metrics"))
            cluster.lead(1)
            expect("[data-node='1'][data-role=leader]")
            # A busy machine can delay heartbeats enough to cause true alerts before the kill.
            wait_for("health", lambda: log.read_text().count("down") == log.read_text().count("up"))
            log.write_text("")
            cluster.servers[1].kill9()
            expect(f"[data-node='{cluster.leader(among=(2, 3))}'][data-role=leader]")
            expect("[data-node='1'][data-role=down]")
            wait_for("the first alert", lambda: "node-down" in log.read_text())
            expect("#events :text('is down')")
            cluster.servers[1].start()
            wait_for("the second alert", lambda: "node-up" in log.read_text())
            expect("#health[data-severity=ok]")
        for port in https.values():
            wait_for("every node to know the events", lambda: "node-up" in get(port, "/status.json"))
    finally:
        cluster.stop()
    # A busy machine can also cause true alerts about its disk.
    alerts = [name for name in log.read_text().split() if not name.startswith("disk-")]
    assert alerts == ["node-down", "node-up"], alerts
    return alerts


def check_overload(binary, seconds):
    command = [binary, "demo", "overload", "--seconds", str(seconds), "--json"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stdout
    report = json.loads(done.stdout)
    assert report["memory_bytes_max"] < MEMORY_BYTES_MAX, report
    return report


def reads_per_second(server):
    client, began, count = server.connect(), time.monotonic(), 0
    while time.monotonic() - began < 1:
        assert client.ask_all([("GET", "key")] * 10) == [None] * 10
        count += 10
    return count


def check_isolation(binary, directory):
    """Reads as one user while another one floods the server from many connections."""
    flags = ["--user-rate-limits", f"greedy={RATE_LIMIT}", *harness.PATIENT_FLAGS]
    server = harness.Server(binary, os.path.join(directory, "limited"), flags=flags)
    stop, replies = threading.Event(), []

    def flood():
        clients = [server.connect() for _ in range(32)]
        assert all(client.ask("AUTH", "greedy", "x") == "OK" for client in clients)
        while not stop.is_set():
            for client in clients:
                client.send([("SET", "flood", "x" * 1000)] * 4)
            replies.extend(client.reply() for client in clients for _ in range(4))

    try:
        server.start()
        server.connect().ask("ACL", "SETUSER", "greedy", "on", ">x", "~*", "+@all")
        alone, began = reads_per_second(server), time.monotonic()
        flooding = ThreadPoolExecutor().submit(flood)
        beside = reads_per_second(server)
        stop.set()
        flooding.result()
        served = replies.count("OK")
        assert 0 < served <= RATE_LIMIT * (time.monotonic() - began + 0.2), served
        assert all(reply == "OK" or "reason=limit" in reply.text for reply in replies)
    finally:
        server.kill9()
    return {"limited_served": served, "limited_rejected": len(replies) - served,
            "other_per_s_alone": alone, "other_per_s_beside": beside}


def work(parsed, directory):
    return {
        "alerts": check_failover(parsed.binary, directory),
        "rate_limit": check_isolation(parsed.binary, directory),
        "overload": check_overload(parsed.binary, parsed.seconds),
        "good": True,
    }


if __name__ == "__main__":
    harness.main(work, harness.arguments(__doc__, seconds=2))
