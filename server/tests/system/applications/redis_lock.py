"""redis-py's Lock: ownership, extension, expiry and mutual exclusion."""

from concurrent.futures import ThreadPoolExecutor

from redis import Redis
from redis.exceptions import LockNotOwnedError

from common import URL, WAIT_MAX_S, expect

client = Redis.from_url(URL)

first, second = client.lock("lock", timeout=3600), client.lock("lock", timeout=3600)
expect(first.acquire(blocking=False), True)
expect(second.acquire(blocking=False), False)
expect((first.owned(), second.owned()), (True, False))
first.extend(3600)
assert client.ttl("lock") > 3600
first.reacquire()
assert 0 < client.ttl("lock") <= 3600

# After the lock expires, its former owner must not be able to release the next owner's lock.
first.extend(0.1, replace_ttl=True)
expect(second.acquire(blocking_timeout=WAIT_MAX_S), True)
try:
    first.release()
    raise AssertionError("an expired lock was released")
except LockNotOwnedError:
    pass
second.release()
expect(second.locked(), False)


def increment(_):
    with client.lock("lock", sleep=0.01, blocking_timeout=WAIT_MAX_S):
        client.set("counter", int(client.get("counter") or 0) + 1)


with ThreadPoolExecutor(4) as pool:
    list(pool.map(increment, range(100)))
expect(client.get("counter"), b"100")
