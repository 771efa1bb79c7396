"""A linearizability checker for registers: the Wing and Gong search with Lowe's memoization.

A history is a list of tuples (key, kind, value, called, answered). `kind` is "write" or "read",
and `value` is None for a read of a missing key. `answered` is None if the outcome is unknown.
Each value is written once, so an unobserved write with an unknown outcome can be dropped. Keys
are checked separately, because linearizability is a local property (Herlihy and Wing).

Run this file to test the checker itself.
"""

import math
import sys

STEPS_MAX = 2_000_000


def check(history):
    """Returns the keys that are not linearizable and the keys whose search hit the step limit."""
    by_key = {}
    for key, *operation in history:
        by_key.setdefault(key, []).append(operation)
    violations, inconclusive = [], []
    for key, operations in by_key.items():
        answer = check_register(operations)
        if answer is None:
            inconclusive.append(key)
        elif not answer:
            violations.append(key)
    return violations, inconclusive


def check_register(operations):
    """Returns whether the operations are linearizable, or None if the search hit the step limit."""
    found = {value for kind, value, _, _ in operations if kind == "read"}
    kept = []
    for kind, value, called, answered in operations:
        if answered is None:
            if kind == "read" or value not in found:
                continue
            answered = math.inf
        kept.append((called, answered, kind, value))
    kept.sort()
    written = {value for _, _, kind, value in kept if kind == "write"}
    if any(kind == "read" and value is not None and value not in written for _, _, kind, value in kept):
        return False
    # Depth-first search over the next operation. `done` has a bit for each linearized one.
    count = len(kept)
    everything = (1 << count) - 1
    stack = [(0, 0, None)]
    seen = set()
    steps = 0
    while stack:
        done, first, state = stack.pop()
        while first < count and done >> first & 1:
            first += 1
        if done == everything:
            return True
        # `done` starts with a long run of ones, so store only the length of the run and the rest.
        place = (first, done >> first, state)
        if place in seen:
            continue
        seen.add(place)
        steps += 1
        if steps > STEPS_MAX:
            return None
        # Any operation called before the earliest remaining answer can be next.
        limit = math.inf
        at = first
        candidates = []
        while at < count and kept[at][0] <= limit:
            if not done >> at & 1:
                limit = min(limit, kept[at][1])
                candidates.append(at)
            at += 1
        for at in candidates:
            called, _, kind, value = kept[at]
            if called > limit:
                continue
            if kind == "write":
                stack.append((done | 1 << at, first, value))
            elif value == state:
                stack.append((done | 1 << at, first, state))
    return False


def self_test():
    write, read = "write", "read"
    good = [
        [(write, 1, 0, 1), (read, 1, 2, 3)],
        [(write, 1, 0, 5), (read, None, 1, 2), (read, 1, 3, 4)],
        [(write, 1, 0, 1), (write, 2, 2, None), (read, 1, 3, 4), (read, 2, 5, 6)],
        [(write, 1, 0, 1), (write, 2, 2, None), (read, 1, 300, 400)],
        [(write, 1, 0, 9), (write, 2, 0, 9), (read, 2, 1, 3), (read, 1, 4, 8)],
    ]
    bad = [
        [(write, 1, 0, 1), (read, None, 2, 3)],
        [(write, 1, 0, 1), (write, 2, 2, 3), (read, 1, 4, 5)],
        [(write, 1, 0, 5), (read, 1, 1, 2), (read, None, 3, 4)],
        [(read, 7, 0, 1)],
        [(write, 1, 0, 1), (write, 2, 2, None), (read, 2, 3, 4), (read, 1, 5, 6)],
    ]
    for history in good:
        assert check_register(history) is True, history
    for history in bad:
        assert check_register(history) is False, history
    # A long history with high concurrency.
    long = []
    for turn in range(2000):
        for client in range(4):
            long.append((write, (turn, client), turn * 10, turn * 10 + 9))
        long.append((read, (turn, 2), turn * 10 + 9.5, turn * 10 + 9.7))
    assert check_register(long) is True
    long.append((read, (3, 1), 30_000, 30_001))
    assert check_register(long) is False
    assert check([("a", *operation) for operation in good[0]] + [("b", *bad[0][0]), ("b", *bad[0][1])]) == (["b"], [])


if __name__ == "__main__":
    self_test()
    print("passed")
    sys.exit(0)
