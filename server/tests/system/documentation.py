#!/usr/bin/env python3
"""Runs the commands and client programs that the README and the first guides show.

The test has its own network namespace, so that the commands can use port 6379 as they stand. Every
command must succeed. The output of redis-cli and of `serve` must also be the one on the page; the
others print measurements. The programs of the guide for clients run behind a proxy that replaces
replies with UNKNOWN or drops them, and must still write exactly once.
"""

import contextlib
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "server/tests/system/end_to_end"))

from harness import PATIENT_FLAGS, READY_MAX_S, Server, arguments, main, skip, wait_for  # noqa: E402

COMMAND_MAX_S = 120
# For each language: the interpreter with its flag for a program, and a program that loads the client.
CLIENTS = {"python": ([sys.executable, "-c"], "import redis"), "js": (["node", "-e"], "require('ioredis')")}


def blocks(page, until=None):
    """Returns the language and the text of each code block before the heading `until`."""
    text = (ROOT / page).read_text()
    return re.findall(r"^```(\w+)[^\n]*\n(.*?)^```", text[: text.index(until) if until else None], re.M | re.S)


def commands(page, until=None):
    """Yields the shell commands of a page with their output."""
    for language, text in blocks(page, until):
        if language == "console":
            found = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", text, re.M)
        else:
            found = [(text.strip(), "")] if language == "sh" else []
        for command, output in found:
            command = command.replace("cargo serve", "strandline serve")
            # The first command and the two tools have tests in their own packages.
            if not command.startswith("cargo"):
                yield command, output


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def follow(page, directory, until=None):
    servers = []
    try:
        for command, expected in commands(page, until):
            print(f"{page}: {command}", file=sys.stderr)
            if "strandline serve" in command:
                output = start(command, directory, servers)
            else:
                # By default, redis-cli prints the types of replies only to a terminal.
                script = re.sub("^redis-cli", "redis-cli --no-raw", command)
                output = subprocess.check_output(["bash", "-c", script], cwd=directory, text=True, timeout=COMMAND_MAX_S)

            if expected and (command.startswith("redis-cli") or "strandline serve" in command):
                assert output == expected, f"{page}: `{command}` printed {output!r}, not {expected!r}"
            if command.startswith("kill "):
                servers.pop().wait(COMMAND_MAX_S)
    finally:
        for server in servers:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()
        wait_for("the ports are free", lambda: not any(map(is_listening, (6379, 7001, 17001))))


def start(command, directory, servers):
    """Runs a command that starts servers, and returns the first line that they print."""
    server = subprocess.Popen(
        ["bash", "-c", f"{command}\nwait"], cwd=directory, text=True, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
    )
    servers.append(server)
    assert select.select([server.stdout], [], [], READY_MAX_S)[0], f"`{command}` printed nothing"

    loop = re.search(r"for port in ([\d ]+)", command)
    count = len(loop[1].split()) if loop else 1
    lines = [server.stdout.readline() for _ in range(count)]
    assert all(line.startswith("ready") for line in lines), f"`{command}` printed {lines}"
    return lines[0]


def relay(listener, server, faults):
    """Replaces the reply to a write by the next of `faults`. An empty one closes the connection."""
    while True:
        client, _ = listener.accept()
        with client, socket.create_connection(server.address) as upstream, contextlib.suppress(OSError):
            is_write = False
            while True:
                source = select.select([client, upstream], [], [])[0][0]
                data = source.recv(1 << 16)
                if source is client:
                    is_write = b"INCR" in data
                elif is_write and faults:
                    data = faults.pop()
                if not data:
                    break
                (upstream if source is client else client).sendall(data)


def run_clients(binary, directory):
    server, faults = Server(binary, f"{directory}/data", flags=PATIENT_FLAGS), []
    listener = socket.create_server(("127.0.0.1", 6379))
    threading.Thread(target=relay, args=(listener, server, faults), daemon=True).start()

    programs = [block for block in blocks("docs/server/clients.md", "## Ride out") if block[0] in CLIENTS]
    assert len(programs) == len(CLIENTS)
    try:
        server.start()
        for language, program in programs:
            interpreter, probe = CLIENTS[language]
            if not shutil.which(interpreter[0]) or subprocess.run([*interpreter, probe], capture_output=True).returncode:
                print(f"skipped: documentation.py: `{probe}` fails", file=sys.stderr)
                continue

            codes = ("UNKNOWN", "CLUSTERDOWN", "TRYAGAIN", "THROTTLED", "NOREPLICAS")
            faults += [b"", *(f"-{code} injected\r\n".encode() for code in codes)]
            output = subprocess.check_output([*interpreter, program], text=True, timeout=COMMAND_MAX_S)
            result = (output, server.connect().ask("GETDEL", "visits"), faults)
            assert result == ("1\n", b"1", []), f"the {language} program gave {result}"
            print(f"the {language} program wrote exactly once", file=sys.stderr)
    finally:
        server.kill9()


def work(parsed, directory):
    os.mkdir(f"{directory}/bin")
    os.symlink(os.path.abspath(parsed.binary), f"{directory}/bin/strandline")
    os.environ["PATH"] = f"{directory}/bin:{os.environ['PATH']}"
    for name in [name for name in os.environ if name.startswith("STRANDLINE_")]:
        del os.environ[name]
    # A slow disk must not turn a reply into UNKNOWN.
    os.environ["STRANDLINE_WRITE_TIMEOUT_MS"] = "30000"

    for page, until in (
        ("README.md", None),
        ("server/README.md", None),
        ("docs/server/getting-started.md", None),
        ("docs/server/cluster.md", "### Use a witness"),
    ):
        os.mkdir(own := f"{directory}/{page.replace('/', '-')}")
        follow(page, own, until)
    run_clients(parsed.binary, directory)
    return {"good": True}


if __name__ == "__main__":
    parsed = arguments(__doc__, is_isolated=0)
    if parsed.is_isolated:
        main(work, parsed)

    isolate = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if not shutil.which("redis-cli") or subprocess.run([*isolate, "true"], capture_output=True).returncode:
        skip("it needs redis-cli, ip and the right to create a network namespace")
    os.execvp("unshare", [*isolate, sys.executable, *sys.argv, "--is-isolated", "1"])
