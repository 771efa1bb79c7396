"""Celery, with the server as both broker and result backend."""

from celery import Celery, chord, group

from common import URL, WAIT_MAX_S, expect, wait_until, worker

app = Celery("celery_tasks", broker=URL, backend=URL)


@app.task
def add(a, b):
    return a + b


@app.task(acks_late=True)
def total(numbers):
    return sum(numbers)


@app.task(bind=True)
def succeed_on_third_attempt(task):
    if task.request.retries < 2:
        raise task.retry(countdown=0.1)
    return task.request.retries


@app.task
def fail():
    raise ValueError("deliberate failure")


def result(pending):
    return pending.get(timeout=WAIT_MAX_S, propagate=False)


def main():
    queued_before_start = add.delay(1, 2)
    with worker("celery", "--app", "celery_tasks", "worker", "--concurrency", "2") as process:
        expect(result(queued_before_start), 3)
        expect(result(group(add.s(n, n) for n in range(50))()), list(range(0, 100, 2)))
        expect(result((add.s(1, 1) | add.s(10) | add.s(100))()), 112)
        expect(result(chord(add.s(n, 1) for n in range(10))(total.s())), 55)
        expect(result(add.apply_async((2, 3), priority=6)), 5)
        expect(result(succeed_on_third_attempt.delay()), 2)
        expect(repr(result(fail.delay())), "ValueError('deliberate failure')")
        # Remote control uses pattern subscriptions.
        wait_until("the worker answers a ping", lambda: app.control.ping(limit=1))
        process.terminate()
        expect(process.wait(WAIT_MAX_S), 0)
    # At shutdown a worker returns unacknowledged messages to the queue.
    expect(app.backend.client.llen("celery"), 0)


if __name__ == "__main__":
    main()
