"""Short checks of Python libraries. The argument names the one to run."""

import asyncio
import sys

from redis import Redis

from common import URL, WAIT_MAX_S, expect, wait_until

NUMBERS = range(20)
DOUBLED = [2 * n for n in NUMBERS]
attempts = []


def double(number):
    """The job of each queue. It fails once, so that the queue must retry it."""
    attempts.append(number)
    if number == 7 and attempts.count(7) == 1:
        raise ValueError("deliberate failure")
    return 2 * number


def expect_all_jobs(results):
    expect(results, DOUBLED)
    expect(sorted(attempts), sorted([*NUMBERS, 7]))


def check_dramatiq():
    from dramatiq import Worker, actor
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker, backend = RedisBroker(url=URL), RedisBackend(url=URL)
    broker.add_middleware(Results(backend=backend))
    task = actor(double, broker=broker, store_results=True, min_backoff=50)
    messages = [task.send(n) for n in NUMBERS]
    worker = Worker(broker, worker_threads=2, worker_timeout=100)
    worker.start()
    expect_all_jobs([one.get_result(backend=backend, block=True, timeout=1000 * WAIT_MAX_S) for one in messages])
    broker.join(task.queue_name, timeout=1000 * WAIT_MAX_S)
    worker.stop()


async def check_arq():
    from arq import Retry, Worker, create_pool, func
    from arq.connections import RedisSettings

    async def task(_, number):
        try:
            return double(number)
        except ValueError as error:
            raise Retry(defer=0.05) from error

    pool = await create_pool(RedisSettings.from_dsn(URL))
    jobs = [await pool.enqueue_job("double", n) for n in NUMBERS]
    expect(await pool.enqueue_job("double", 0, _job_id=jobs[0].job_id), None)
    await Worker([func(task, name="double")], redis_pool=pool, burst=True, poll_delay=0.05).main()
    expect_all_jobs([await job.result(WAIT_MAX_S) for job in jobs])
    expect(len(await pool.all_job_results()), len(jobs))


def check_huey():
    from huey import PriorityRedisHuey

    huey = PriorityRedisHuey(url=URL)
    task = huey.task(retries=1, retry_delay=1)(double)
    completed = []
    huey.signal("complete")(lambda _, job: completed.append(job))
    results = [task(n, priority=n) for n in NUMBERS]
    huey.create_consumer(workers=1, periodic=False).start()
    wait_until("all jobs have completed", lambda: len(completed) == len(results))
    expect_all_jobs([result.get() for result in results])
    expect((attempts[0], huey.pending_count(), huey.scheduled_count()), (max(NUMBERS), 0, 0))


def check_limits():
    from limits import parse, storage, strategies

    store, limit = storage.storage_from_string(URL), parse("3/year")
    for name, strategy in strategies.STRATEGIES.items():
        limiter = strategy(store)
        expect([limiter.hit(limit, name) for _ in range(4)], [True, True, True, False])
        # This runs KEYS in a script.
        expect(store.reset(), 1)
        expect(limiter.get_window_stats(limit, name).remaining, 3)


def check_flask_session():
    from flask import Flask, session
    from flask_session import Session

    app, redis = Flask(__name__), Redis.from_url(URL)
    app.config.update(TESTING=True, SESSION_TYPE="redis", SESSION_REDIS=redis, SESSION_KEY_PREFIX="sess:flask:")
    Session(app)

    @app.get("/")
    def visit():
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    @app.delete("/")
    def log_out():
        session.clear()
        return ""

    browsers = [app.test_client() for _ in NUMBERS]
    for visits in "123":
        expect({browser.get("/").text for browser in browsers}, {visits})
    browsers[0].delete("/")
    expect([redis.ttl(key) > 0 for key in redis.keys("sess:flask:*")], [True] * (len(browsers) - 1))


async def check_channels_redis():
    from channels_redis.core import RedisChannelLayer

    sender, receiver = RedisChannelLayer([URL]), RedisChannelLayer([URL])
    channels = [await receiver.new_channel(), "worker"]
    for channel in channels:
        await receiver.group_add("room", channel)
    for n in NUMBERS:
        *messages, _ = await asyncio.gather(*map(receiver.receive, channels), sender.group_send("room", {"n": n}))
        expect(messages, [{"n": n}] * 2)
    # This runs KEYS in a script.
    await sender.flush()
    expect(Redis.from_url(URL).keys("asgi*"), [])


if __name__ == "__main__":
    if coroutine := globals()[f"check_{sys.argv[1]}"]():
        asyncio.run(coroutine)
