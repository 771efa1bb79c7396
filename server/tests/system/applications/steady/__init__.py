"""Job queues that run one job after another while a test changes the cluster under them.

Each script has a producer and a worker, and connects to REDIS_URL. It prints a line for each job
that has completed, until its standard input is closed. It fails at the first error, lost connection
or wrong result, and if a job has run twice.
"""

import contextlib
import os
import subprocess
import tempfile
import threading

from run import APPLICATIONS, HERE, process_group

RUN_MAX_S = 600
STOP_MAX_S = 60
SCRIPTS = {"bullmq": "steady_bullmq.js", "celery": "steady_celery.py", "sidekiq": "steady_sidekiq.rb"}


class Application:
    """One running script."""

    def __init__(self, name, url, authority):
        self.name, self.jobs = name, 0
        self.cleanup = contextlib.ExitStack()
        self.log = tempfile.TemporaryFile()

        _, (interpreter, *_) = APPLICATIONS[name]
        trust = {"SSL_CERT_FILE": authority, "NODE_EXTRA_CA_CERTS": authority}
        environment = os.environ | trust | {"REDIS_URL": url, "PYTHONPATH": f"{HERE}:{HERE}/steady"}
        self.process = self.cleanup.enter_context(process_group(
            [interpreter, f"steady/{SCRIPTS[name]}"], RUN_MAX_S,
            env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self.log,
        ))
        threading.Thread(target=self._count, daemon=True).start()

    def _count(self):
        for _ in self.process.stdout:
            self.jobs += 1

    def completed(self):
        """Returns the number of jobs so far, after checking that the script has not failed."""
        assert self.process.poll() is None, self._failure()
        return self.jobs

    def stop(self):
        self.process.stdin.close()
        assert self.process.wait(STOP_MAX_S) == 0, self._failure()
        self.kill()

    def kill(self):
        self.cleanup.close()

    def _failure(self):
        self.log.seek(0)
        return f"{self.name} has failed after {self.jobs} jobs: {self.log.read().decode(errors='replace')[-3000:]}"
