"""Shared code of the process-level tests: a server process, a RESP client and verification.

Only the standard library is used. Each script prints one JSON object as its last line. It exits
with 0 if it passed, 1 for a lost write or a wrong answer, 3 if it could not run, and 77 if it
was skipped.
"""

import argparse
import contextlib
import glob
import hashlib
import json
import os
import random
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time

GOOD, BAD, CANNOT, SKIPPED = 0, 1, 3, 77

READY_MAX_S = 60.0
SILENCE_MAX_S = 60.0
WAIT_MAX_S = 120
# The time that a killed process may take to exit.
ENDED_MAX_S = 30
# With these flags, a slow disk causes neither an UNKNOWN reply nor a leadership transfer.
PATIENT_FLAGS = ("--write-timeout-ms", "30000", "--stall-max-ms", "0")
# By default, a node listens for its peers this far above its client port.
PEER_PORT_OFFSET = 10_000

# The sockets that mark the ports which `free_port` has returned. Their servers may not have bound them yet.
_reservations = []


class CannotRun(Exception):
    """The test could not run. This is not a correctness failure."""


class NotYet(Exception):
    """Raised by a condition of `wait_for` to say why it does not hold."""


class ServerError:
    """An error reply."""

    def __init__(self, text):
        self.text = text

    def __repr__(self):
        return f"-{self.text}"


class Client:
    """One connection; commands are pipelined by sending several before reading. `tls` is an
    `ssl.SSLContext`.
    """

    def __init__(self, address, timeout=SILENCE_MAX_S, tls=None):
        self.socket = socket.create_connection(address, timeout=timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.socket = tls.wrap_socket(self.socket)
        self.buffer = bytearray()
        self.at = 0

    def close(self):
        self.socket.close()

    def send(self, commands):
        self.socket.sendall(b"".join(encode(command) for command in commands))

    def ask(self, *arguments):
        self.send([arguments])
        return self.reply()

    def ask_all(self, commands):
        self.send(commands)
        return [self.reply() for _ in commands]

    def reply(self):
        line = self._line()
        kind, rest = line[:1], line[1:]
        if kind == b"+":
            return rest.decode()
        if kind == b"-":
            return ServerError(rest.decode(errors="replace"))
        if kind == b":":
            return int(rest)
        if kind == b"$":
            length = int(rest)
            return None if length < 0 else self._exactly(length + 2)[:-2]
        if kind == b"*":
            count = int(rest)
            return None if count < 0 else [self.reply() for _ in range(count)]
        raise ConnectionError(f"not the Redis protocol: {line!r}")

    def _fill(self):
        if self.at:
            del self.buffer[: self.at]
            self.at = 0
        chunk = self.socket.recv(1 << 16)
        if not chunk:
            raise ConnectionError("closed by the server")
        self.buffer += chunk

    def _line(self):
        while True:
            end = self.buffer.find(b"\r\n", self.at)
            if end >= 0:
                line = bytes(self.buffer[self.at : end])
                self.at = end + 2
                return line
            self._fill()

    def _exactly(self, length):
        while len(self.buffer) - self.at < length:
            self._fill()
        taken = bytes(self.buffer[self.at : self.at + length])
        self.at += length
        return taken


def encode(arguments):
    parts = [b"*%d\r\n" % len(arguments)]
    for argument in arguments:
        if isinstance(argument, str):
            argument = argument.encode()
        elif isinstance(argument, int):
            argument = b"%d" % argument
        parts.append(b"$%d\r\n%s\r\n" % (len(argument), argument))
    return b"".join(parts)


def is_alive(group):
    """Returns true if the process group has a thread that is neither dead nor a zombie."""
    for path in glob.glob("/proc/[0-9]*/task/*/stat"):
        try:
            with open(path, "rb") as file:
                state, _, of = file.read().rpartition(b")")[2].split()[:3]
        except (OSError, ValueError):
            continue
        if int(of) == group and state not in (b"Z", b"X"):
            return True
    return False


class Server:
    """A `strandline serve` process. `prefix` is a wrapper command such as strace, and `settings`
    are passed as environment variables.
    """

    def __init__(self, binary, directory, port=None, flags=(), prefix=(), settings=None, host="127.0.0.1"):
        self.binary = binary
        self.host = host
        self.directory = directory
        self.port = port or free_port()
        self.flags = list(flags)
        self.prefix = list(prefix)
        self.settings = {f"STRANDLINE_{name.upper()}": value for name, value in (settings or {}).items()}
        self.process = None
        self.log = None
        self.logs = []  # one for each start

    @property
    def address(self):
        return (self.host, self.port)

    def command(self):
        command = [*self.prefix, self.binary, "serve", "--dir", self.directory]
        return command + ["--listen", f"{self.host}:{self.port}", *self.flags]

    def start(self, ready_max=READY_MAX_S):
        """Starts the server, waits for its `ready` line and returns the seconds that this took."""
        started = time.monotonic()
        self.log = tempfile.TemporaryFile()
        self.logs.append(self.log)
        self.process = subprocess.Popen(
            self.command(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=self.log,
            start_new_session=True,
            # Do not inherit the user's own STRANDLINE_ settings.
            env={name: value for name, value in os.environ.items()
                 if not name.startswith("STRANDLINE_")} | self.settings,
        )
        seen = b""
        while time.monotonic() - started < ready_max:
            readable, _, _ = select.select([self.process.stdout], [], [], 0.2)
            if readable:
                chunk = os.read(self.process.stdout.fileno(), 1 << 16)
                if not chunk:
                    self.process.wait()
                    raise CannotRun(f"the server ended with {self.process.returncode}: {self.tail()}")
                seen += chunk
                if b"ready" in seen:
                    return time.monotonic() - started
        raise CannotRun(f"the server was not ready after {ready_max} s: {self.tail()}")

    def connect(self, timeout=SILENCE_MAX_S):
        return Client(self.address, timeout)

    def kill9(self):
        """Sends SIGKILL to the server and its wrapper."""
        if self.process is None:
            return
        try:
            os.killpg(self.process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        self.process.wait()
        # A tracer exits before the traced server, which still holds its directory lock.
        deadline = time.monotonic() + ENDED_MAX_S
        while self.prefix and is_alive(self.process.pid) and time.monotonic() < deadline:
            time.sleep(0.005)
        self.process.stdout.close()
        self.process = None

    def stop(self, stopped_max=30):
        """Sends SIGTERM and waits for a clean exit."""
        self.process.send_signal(signal.SIGTERM)
        try:
            code = self.process.wait(stopped_max)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the server did not stop within {stopped_max} s: {self.tail()}") from None
        if code != 0:
            raise AssertionError(f"the server exited with {code}: {self.tail()}")
        self.process.stdout.close()
        self.process = None

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def read_log(self):
        """Returns the standard error output since the last start."""
        self.log.seek(0)
        return self.log.read()

    def tail(self):
        """Returns the end of the standard error output."""
        if self.log is None:
            return ""
        self.log.seek(0, os.SEEK_END)
        self.log.seek(max(0, self.log.tell() - 4000))
        return self.log.read().decode(errors="replace").strip()[-1500:]


def wait_for(what, condition, seconds=WAIT_MAX_S, ignoring=(OSError,), failure=AssertionError):
    """Returns the first true result of `condition`, or raises `failure` after `seconds`. The
    exceptions in `ignoring` count as false.
    """
    deadline, pause_s, reason = time.monotonic() + seconds, 0.01, ""
    while True:
        try:
            if result := condition():
                return result
        except (NotYet, *ignoring) as error:
            reason = f": {error}"
        if time.monotonic() > deadline:
            raise failure(f"timed out waiting: {what}{reason}")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.1)


def wait_for_slots(servers):
    """Waits until each node of a sharded cluster has the map and knows a leader for every slot."""

    def is_ok(client):
        if "cluster_state:ok" not in repr(info := client.ask("CLUSTER", "INFO")):
            raise NotYet(info)
        return True

    for server in servers:
        with contextlib.closing(server.connect()) as client:
            wait_for("the cluster forms", lambda: is_ok(client), READY_MAX_S, ignoring=())


def wait_until_joined(ask, node):
    """Waits until `node` has all replicas that it can get now. `ask(*words)` asks any member."""

    def has_joined():
        status = json.loads(ask("STATUS"))
        own = [one for group in status["groups"] for one in group["members"] if one["node"] == node]
        if not own or any(one["role"] == "learner" or one["state"] != "online" for one in own):
            raise NotYet(status["summary"], own)
        if work := ask("MEMBER", "PROGRESS", node):
            raise NotYet(work)
        return True

    wait_for(f"node {node} has joined", has_joined)


def free_port():
    """Returns an unused port whose default peer port is unused too. Both are below the ephemeral
    range, so that a restarted server can bind them again. No other test takes them while this
    process runs.
    """
    candidates = range(10_000, 10_000 + PEER_PORT_OFFSET)
    for port in random.SystemRandom().sample(candidates, len(candidates)):
        with contextlib.suppress(OSError), contextlib.ExitStack() as marks:
            for number in (port, port + PEER_PORT_OFFSET):
                # A UDP socket on another loopback address marks a port as reserved without blocking it.
                marks.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.2", number))
                with socket.socket() as listener:
                    listener.bind(("127.0.0.1", number))

            _reservations.append(marks.pop_all())
            return port
    raise CannotRun("no port is free")


def value_of(key, length=100):
    """Derives an incompressible value from a key, so that values need not be remembered."""
    return hashlib.shake_128(key.encode()).digest(length)


def check_all(client, pairs, chunk=512):
    """Reads pairs of (key, expected value) back. Returns (right, lost, wrong, examples)."""
    right = lost = wrong = 0
    examples = []
    pending = []

    def settle():
        nonlocal right, lost, wrong
        replies = client.ask_all([("GET", key) for key, _ in pending])
        for (key, expected), found in zip(pending, replies):
            if isinstance(found, ServerError):
                raise CannotRun(f"GET {key}: {found}")
            if found == expected:
                right += 1
                continue
            if found is None:
                lost += 1
            else:
                wrong += 1
            if len(examples) < 5:
                examples.append(f"{key}: {'nothing' if found is None else found[:40]!r}")
        pending.clear()

    for pair in pairs:
        pending.append(pair)
        if len(pending) == chunk:
            settle()
    if pending:
        settle()
    return right, lost, wrong, examples


def arguments(description, **more):
    """Parses --binary, --seed, --dir, and one option for each keyword argument."""
    parser = argparse.ArgumentParser(description=description)
    here = os.path.dirname(os.path.abspath(__file__))
    binary = os.path.normpath(os.path.join(here, "..", "..", "..", "..", "..", "target", "release", "strandline"))
    parser.add_argument("--binary", default=binary)
    parser.add_argument("--seed", type=int, default=os.environ.get("STRANDLINE_TEST_SEED"),
                        help="repeats a run's random choices")
    parser.add_argument("--dir", default=None, help="where to make the temporary directory")
    for name, default in more.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=type(default), default=default)
    parsed = parser.parse_args()
    if parsed.seed is None:
        parsed.seed = random.SystemRandom().randrange(1 << 32)
    random.seed(parsed.seed)
    return parsed


def main(work, parsed):
    """Runs `work(parsed, directory)`, which returns a summary with `good`, and ends the process."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(CANNOT))
    if not os.access(parsed.binary, os.X_OK):
        print(f"cannot run: {parsed.binary} is missing: cargo build --release -p strandline-cli", file=sys.stderr)
        sys.exit(CANNOT)
    print(f"seed {parsed.seed}", file=sys.stderr)
    directory = tempfile.mkdtemp(prefix="strandline-", dir=parsed.dir)
    try:
        summary = work(parsed, directory)
    except CannotRun as reason:
        print(f"cannot run: {reason}", file=sys.stderr)
        sys.exit(CANNOT)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    print(json.dumps({"seed": parsed.seed, **summary}), flush=True)
    sys.exit(GOOD if summary["good"] else BAD)


def skip(reason):
    """Prints the reason and exits with the status for a skipped test."""
    print(f"skipped: {os.path.basename(sys.argv[0])}: {reason}", file=sys.stderr)
    sys.exit(SKIPPED)
