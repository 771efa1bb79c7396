"""Runs a Celery producer and worker on one node while run.py kills the leader, and checks that every
task whose enqueue was acknowledged completes.

Usage: celery_failover.py TASKS
Prints "kill" when a quarter, a half and three quarters of the tasks have been acknowledged, and keeps
enqueueing that quarter while run.py kills the leader. A line on standard input confirms the kill.
"""

import json
import sys
import threading

import redis
from celery import Celery

from common import URL, wait_until, worker

app = Celery("celery_failover", broker=URL)
app.conf.task_ignore_result = True
client = redis.Redis.from_url(URL)


@app.task
def record(number):
    client.sadd("completed", number)


def main():
    tasks = int(sys.argv[1])
    with worker("celery", "--quiet", "--app", "celery_failover", "worker", "--concurrency", "2"):
        wait_until("the worker answers a ping", lambda: app.control.ping(limit=1))
        for quarter in range(4):
            confirmation = threading.Thread(target=sys.stdin.readline if quarter > 0 else None)
            confirmation.start()
            if quarter > 0:
                print("kill", flush=True)
            for number in range(tasks * quarter // 4, tasks * (quarter + 1) // 4):
                record.delay(number)
            confirmation.join()
        # A lost task ends the progress, and the wait then fails.
        while (completed := client.scard("completed")) < tasks:
            wait_until(f"more than {completed} tasks complete", lambda: client.scard("completed") > completed)
    print(json.dumps({"acknowledged": tasks, "completed": completed}))


if __name__ == "__main__":
    main()
