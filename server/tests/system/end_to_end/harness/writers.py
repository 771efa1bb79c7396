"""Writers that create, overwrite and delete keys until their server stops, and the check of their keys.

A write without a reply may or may not have taken effect, but the outcome must not change once it
has been observed.
"""

import itertools
import random
import sys
import threading

from harness import CannotRun, ServerError, check_all, value_of


class Writer(threading.Thread):
    """The writer of one connection in one round. No other writer uses its keys."""

    def __init__(self, number, known, server, seed, pipeline):
        super().__init__(daemon=True)
        self.number = number
        self.known = known  # key -> acknowledged version; 0 is deleted
        self.server = server
        self.random = random.Random(seed)
        self.pipeline = pipeline
        self.unknown = {}  # key -> unacknowledged versions
        self.keys = list(known)
        self.acknowledged = 0
        self.refused = 0
        self.failure = None

    def run(self):
        try:
            client = self.server.connect()
        except OSError:
            return
        try:
            while True:
                self.batch(client)
        except OSError:
            pass  # The server was killed, as expected.
        except Exception as error:  # Shown by the main thread.
            self.failure = error
        finally:
            client.close()

    def batch(self, client):
        asked, commands = [], []
        for _ in range(self.pipeline):
            key, version = self.choose(asked)
            asked.append((key, version))
            if version == 0:
                commands.append(("DEL", key))
            else:
                commands.append(("SET", key, value_of(f"{key}@{version}")))
        for key, version in asked:
            self.unknown.setdefault(key, []).append(version)
        client.send(commands)
        for key, version in asked:
            reply = client.reply()
            if isinstance(reply, ServerError) and reply.text.startswith("UNKNOWN"):
                raise ConnectionError(reply.text)  # It may still take effect, like an unanswered write.
            if isinstance(reply, ServerError):
                self.refused += 1
                self.unknown[key].remove(version)
            elif version == 0 or reply == "OK":
                # Replies arrive in order, so earlier writes to this key are resolved too.
                if key not in self.known:
                    self.keys.append(key)
                self.known[key] = version
                versions = self.unknown[key]
                del versions[: versions.index(version) + 1]
                self.acknowledged += 1
            else:
                raise AssertionError(f"{key}: {reply!r}")
            if not self.unknown[key]:
                del self.unknown[key]

    def choose(self, asked):
        """Usually picks a new key, and sometimes overwrites or deletes an old one."""
        dice = self.random.random()
        if dice < 0.8 or not self.keys:
            return f"w{self.number}:{next(COUNTER)}", next(COUNTER)
        key = self.random.choice(self.keys)
        return key, (0 if dice < 0.85 else next(COUNTER))


COUNTER = itertools.count(1)


def expected(key, version):
    return None if version == 0 else value_of(f"{key}@{version}")


def settle_unknown(client, known, unknown):
    """Resolves the outcome of unanswered writes. Returns the numbers of lost and wrong keys."""
    lost = wrong = 0
    for key, versions in unknown.items():
        found = client.ask("GET", key)
        if isinstance(found, ServerError):
            raise CannotRun(f"GET {key}: {found}")
        possible = ([known[key]] if key in known else [0]) + versions
        for version in possible:
            if found == expected(key, version):
                known[key] = version
                break
        else:
            lost += found is None
            wrong += found is not None
            if lost + wrong <= 5:
                print(f"BAD {key}: {found!r} is none of versions {possible}", file=sys.stderr)
    return lost, wrong


def check(client, pairs):
    pairs = list(pairs)
    there = [(key, expected(key, version)) for key, version in pairs if version]
    _, lost, wrong, examples = check_all(client, there)
    gone = [(key, None) for key, version in pairs if not version]
    _, none, back, more = check_all(client, gone)
    for example in examples + more:
        print(f"BAD {example}", file=sys.stderr)
    return lost, wrong + none + back
