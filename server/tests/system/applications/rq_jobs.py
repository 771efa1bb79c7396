"""RQ: results, dependencies, retries, failures and scheduled jobs."""

from datetime import timedelta

from redis import Redis
from rq import Queue, Retry, Worker

from common import URL, expect, wait_until, worker


def main():
    connection = Redis.from_url(URL)
    queue = Queue(connection=connection)
    sums = [queue.enqueue("operator.add", n, n) for n in range(10)]
    dependent = queue.enqueue("operator.mul", 6, 7, depends_on=sums[-1])
    scheduled = queue.enqueue_in(timedelta(seconds=1), "operator.neg", 5)
    failing = queue.enqueue("operator.truediv", 1, 0, retry=Retry(max=2))
    expect(dependent.get_status(), "deferred")

    with worker("rq.cli", "worker", "--with-scheduler", "--url", URL) as process:
        wait_until("12 jobs have finished", lambda: queue.finished_job_registry.count == 12)
        wait_until("one job has failed", lambda: queue.failed_job_registry.count == 1)
        expect(Worker.count(connection=connection), 1)
        # Do not wait for the exit. RQ's subscriber thread can delay it by a minute, also on Redis.
        process.terminate()
        wait_until("the worker has unregistered", lambda: Worker.count(connection=connection) == 0)

    expect([job.return_value() for job in sums], list(range(0, 20, 2)))
    expect(dependent.return_value(), 42)
    expect(scheduled.return_value(), -5)
    failing.refresh()
    expect(failing.retries_left, 0)
    assert "ZeroDivisionError" in failing.latest_result().exc_string
    expect(queue.count, 0)


if __name__ == "__main__":
    main()
