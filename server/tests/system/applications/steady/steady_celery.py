"""Runs one Celery task after another, with the server as broker and result backend. See __init__.py."""

import itertools
import select
import sys
import tempfile

from celery import Celery

from common import URL, WAIT_MAX_S, expect, worker

URL += "?ssl_cert_reqs=required"
app = Celery("steady_celery", broker=URL, backend=URL)
# By default the library would hide most failures behind retries.
app.conf.update(task_publish_retry=False, result_backend_transport_options={"retry_policy": {"max_retries": 0}})
executions = itertools.count(1)


@app.task(acks_late=True)
def double(number):
    return [2 * number, next(executions)]


def main():
    with tempfile.NamedTemporaryFile() as log:
        options = ["--pool", "solo", "--without-mingle", "--loglevel", "warning", "--logfile", log.name]
        with worker("celery", "--quiet", "--app", "steady_celery", "worker", *options):
            for number in itertools.count(1):
                pending = double.delay(number)
                expect(pending.get(timeout=WAIT_MAX_S), [2 * number, number])
                pending.forget()

                # The worker reconnects after a failure, but logs it.
                expect(log.read(), b"")
                print(number, flush=True)
                if select.select([sys.stdin], [], [], 0.05)[0]:
                    return


if __name__ == "__main__":
    main()
