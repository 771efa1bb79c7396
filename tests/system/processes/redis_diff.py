#!/usr/bin/env python3
"""Sends the same random commands to Strandline and to redis-server and compares the replies.

Arguments come from small sets that include edge cases: empty keys, extreme integers, mixed case
and wrong argument counts. Intentional differences (docs/reference/redis-compatibility.md) are
either not generated or allowed by `is_alike`.

    redis_diff.py                          20,000 commands
    redis_diff.py --commands 1000000
    redis_diff.py --seed 7 --history 30    also print the commands before a difference
"""

import itertools
import os
import random
import shutil
import subprocess
import time

from harness import CannotRun, Client, Server, ServerError, arguments, free_port, main, skip

RUN = 40  # commands per pipeline
KEYS = [b"", b"a", b"b", b"c", b"count", b"long key", b"\x00\xff"]
INTEGERS = [0, 1, -1, 2, 3, 7, 8, 10, -10, 100, 2**31, 2**32, 2**63 - 1, -(2**63), 2**63, "1.5", "", " 1", "+1", "01", "-0", "abc"]
VALUES = [b"", b"0", b"1", b"-1", b"10", b"9223372036854775807", b"-9223372036854775808", b"3.5", b"1e3", b"-0",
          b" 1", b"abc", b"a" * 44, b"b" * 45, b"c" * 2000, b"\x00\x01", b"007"]
# Floats use a separate key, because Strandline's sums are more precise than those of Redis.
FLOATS = ["1", "-3", "1e2", "3.0", "abc", "", "-0", "100000000000", " 1", "1 "]
SECONDS = [1000, 5000, 100000, 0, -1, "abc", "", 2**63 - 1, "1.5"]
# Nothing may expire during the run, because the servers would disagree for a moment.
MILLISECONDS = [10**6, 5 * 10**6, 0, -1, "abc", "", 2**63 - 1, "1.5"]
DATES = [0, 5000, 10**9, 4 * 10**9, "x"]
DATES_MS = [0, 5000, 10**12, 4 * 10**12, "x"]
INDEXES = [0, 1, 2, 3, 5, 44, -1, -2, -3, -50, 2000, 2**31, -(2**31), "x", 2**63 - 1, -(2**63), 2**63]
BITS = [0, 1, 2, 7, 8, 9, 100, 1000, 20000, -1, "x", 2**32 - 1, 2**32]
OFFSETS = [0, 1, 5, 100, -1, "x", 2**29, 2**31]
# Times to live that are far from each other and from those above, in a scattered order.
DISTINCT_SECONDS = (n * 7919 % 100_003 * 10_000 + 2500 for n in itertools.count())


def expire(rng, key):
    """Generates EXPIRE or one of its variants."""
    one = rng.choice
    options = [one(group) for group in (["NX", "XX", "GT", "LT", "gt", "x"], ["NX", "LT"]) if rng.random() < 0.25]
    name, times = one([("EXPIRE", SECONDS), ("PEXPIRE", MILLISECONDS), ("EXPIREAT", DATES), ("PEXPIREAT", DATES_MS)])
    when = one(times)

    # If the key got the same time to live before, GT and LT would depend on whether a millisecond has passed since.
    if name in ("EXPIRE", "PEXPIRE") and {"GT", "LT", "gt"} & set(options) and isinstance(when, int) and 0 < when < 2**32:
        when = next(DISTINCT_SECONDS) * (1000 if name == "PEXPIRE" else 1)
    return [name, key, when, *options]


def command(rng):
    """Generates one command. Some are invalid on purpose."""
    one = rng.choice
    key = lambda: one(KEYS)
    value = lambda: one(VALUES)
    pick = lambda *options: [option for option in options if rng.random() < 0.25]
    span = lambda: one([[], ["EX", one(SECONDS)], ["PX", one(MILLISECONDS)], ["KEEPTTL"], ["persist"],
                        ["EXAT", one(DATES)], ["PXAT", one(DATES_MS)], ["EX"]])
    words = one([
        lambda: ["SET", key(), value()],
        lambda: ["SET", key(), value(), *pick(one(["NX", "XX", "nx"])), *pick("GET"), *span()],
        lambda: ["GET", key()],
        lambda: ["SETNX", key(), value()],
        lambda: ["SETEX", key(), one(SECONDS), value()],
        lambda: ["PSETEX", key(), one(MILLISECONDS), value()],
        lambda: ["GETSET", key(), value()],
        lambda: ["GETDEL", key()],
        lambda: ["GETEX", key(), *span()],
        lambda: ["MGET", *[key() for _ in range(rng.randrange(4))]],
        lambda: ["MSET", *[word for _ in range(rng.randrange(4)) for word in (key(), value())], *pick("odd")],
        lambda: ["MSETNX", *[word for _ in range(rng.randrange(4)) for word in (key(), value())], *pick("odd")],
        lambda: ["APPEND", key(), value()],
        lambda: ["STRLEN", key()],
        lambda: [one(["GETRANGE", "SUBSTR"]), key(), one(INDEXES), one(INDEXES)],
        lambda: ["SETRANGE", key(), one(OFFSETS), value()],
        lambda: [one(["INCR", "DECR"]), one([b"count", key()])],
        lambda: [one(["INCRBY", "DECRBY"]), one([b"count", key()]), one(INTEGERS)],
        lambda: [one(["SET", "INCRBYFLOAT", "INCRBYFLOAT"]), "float", one(FLOATS)],
        lambda: ["INCRBYFLOAT", key(), "abc"],
        lambda: ["LCS", key(), key(), *pick("LEN"), *pick("IDX"), *pick("MINMATCHLEN", 2), *pick("WITHMATCHLEN")],
        lambda: ["SETBIT", key(), one(BITS[:-2]), one([0, 1, 0, 1, 2, "x"])],
        lambda: ["GETBIT", key(), one(BITS)],
        lambda: ["BITCOUNT", key(), *one([[], [one(INDEXES), one(INDEXES)], [one(INDEXES), one(INDEXES), one(["BIT", "BYTE", "bit", "x"])], [1]])],
        lambda: [one(["DEL", "UNLINK", "EXISTS", "TOUCH"]), *[key() for _ in range(rng.randrange(4))]],
        lambda: ["TYPE", key()],
        lambda: [one(["RENAME", "RENAMENX"]), key(), key()],
        lambda: ["COPY", key(), key(), *pick("REPLACE"), *one([[], [], ["DB", one([0, 1, 16, "x"])]])],
        lambda: ["MOVE", key(), one([0, 1, 1, 1, 16, -1, "x"])],
        lambda: ["DBSIZE"],
        lambda: ["KEYS", one(["*", "?", "[ab]", "c*", "[^a]", "\\a", "count", "[a-c]", "*n*", "long key", ""])],
        lambda: ["SELECT", one([0, 0, 0, 1, 1, 15, 16, -1, "x"])],
        lambda: ["SWAPDB", one([0, 1, 16, "x"]), one([0, 1, "x"])],
        lambda: [one(["FLUSHDB", "FLUSHDB", "FLUSHALL"]), *pick(one(["ASYNC", "SYNC", "x"]))] if rng.random() < 0.1 else ["PING"],
        lambda: expire(rng, key()),
        lambda: [one(["TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"]), key()],
        lambda: ["PERSIST", key()],
        lambda: ["OBJECT", "x", key()],
        lambda: ["PING", *pick("hello"), *pick("again")],
        lambda: ["ECHO", *pick(value()), value()],
        lambda: ["CLIENT", one(["SETNAME", "GETNAME", "x"]), *pick(one(["name", "two words", ""]))],
    ])()
    if rng.random() < 0.02:
        return words[: rng.randrange(1, len(words) + 1)]
    return [*words, "more"] if rng.random() < 0.01 else words


def text(words):
    shown = [word.decode("latin1") if isinstance(word, bytes) else str(word) for word in words]
    return " ".join(repr(word[:60]) if not word or not word.isalnum() else word[:60] for word in shown)


def is_alike(words, ours, theirs):
    """Returns true if the replies match, allowing for the time between the two requests."""
    name = str(words[0]).upper()
    if isinstance(ours, ServerError) and isinstance(theirs, ServerError):
        return ours.text == theirs.text
    if name in ("TTL", "EXPIRETIME") and isinstance(theirs, int) and theirs > 0:
        return isinstance(ours, int) and abs(ours - theirs) <= 5
    if name in ("PTTL", "PEXPIRETIME") and isinstance(theirs, int) and theirs > 0:
        return isinstance(ours, int) and abs(ours - theirs) <= 5000
    if name == "DBSIZE":
        # Redis counts a key that was set with a past expiry until it is accessed.
        return isinstance(ours, int) and ours <= theirs
    if name == "KEYS" and isinstance(ours, list) and isinstance(theirs, list):
        return sorted(ours) == sorted(theirs)
    return type(ours) is type(theirs) and ours == theirs


def work(parsed, directory):
    redis = shutil.which("redis-server")
    if redis is None:
        skip("redis-server is missing (Debian: apt-get install redis-server)")
    rng = random.Random(parsed.seed)
    ours = Server(parsed.binary, os.path.join(directory, "ours"), settings={"durability": "memory"})
    port = free_port()
    theirs = subprocess.Popen([redis, "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", directory],
                              stdout=subprocess.DEVNULL)
    differences = []
    try:
        ours.start()
        clients = [ours.connect(), connect(port)]
        history = []
        done = 0
        while done < parsed.commands and len(differences) < parsed.show:
            commands = [command(rng) for _ in range(RUN)]
            replies = [client.ask_all(commands) for client in clients]
            for words, one, other in zip(commands, *replies):
                done += 1
                history.append(f"{text(words)}  ->  {one!r:.80}")
                if not is_alike(words, one, other):
                    differences.append({"command": text(words), "ours": f"{one!r:.200}", "redis": f"{other!r:.200}"})
                    print(f"{text(words)}\n    ours:  {one!r:.200}\n    redis: {other!r:.200}")
                    if parsed.history:
                        print("    after: " + "\n           ".join(history[-parsed.history:-1]))
                    # Reset both servers, so that one difference does not cause many more.
                    for client in clients:
                        client.ask_all([["FLUSHALL"], ["SELECT", 0]])
                    break
        return {"good": not differences, "commands": done, "differences": len(differences)}
    finally:
        ours.kill9()
        theirs.kill()
        theirs.wait()


def connect(port):
    for _ in range(100):
        try:
            return Client(("127.0.0.1", port))
        except OSError:
            time.sleep(0.1)
    raise CannotRun("redis-server does not answer")


if __name__ == "__main__":
    main(work, arguments(__doc__, commands=20_000, show=10, history=0))
