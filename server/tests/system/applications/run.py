#!/usr/bin/env python3
"""Runs unmodified Redis applications against one node, a follower of three, and spread prefixes.

Each application has a script in this directory, which connects to REDIS_URL and exits with 0 if
its checks pass. Applications that are not installed are skipped. `.ci/steps/applications` installs
them and passes its arguments to this program.

--only takes a comma-separated list of applications, or `all`, which adds those of libraries.py and
libraries.js. --failover-jobs N runs a different test: BullMQ and Celery each process N jobs on three
nodes while the leader is killed three times. All settings are the defaults, unless --patient 1 raises
timeouts and retries for an overloaded machine.
"""

import concurrent.futures
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, "..", "end_to_end"))

import harness
from harness.nodes import Cluster

SCRIPT_MAX_S = 300
FAILOVER_MAX_S = 1800

PYTHON = sys.executable
# For each application: its script, and a command that succeeds if the application is installed.
APPLICATIONS = {
    "lock": ("redis_lock.py", [PYTHON, "-c", "import redis"]),
    "django": ("django_cache.py", [PYTHON, "-c", "import django, redis"]),
    "celery": ("celery_tasks.py", [PYTHON, "-c", "import celery, redis"]),
    "rq": ("rq_jobs.py", [PYTHON, "-c", "import rq"]),
    "bullmq": ("bullmq_jobs.js", ["node", "-e", "require.resolve('bullmq')"]),
    "sidekiq": ("sidekiq_jobs.rb", ["ruby", "-e", "gem 'sidekiq', '~> 6.0'"]),
}
DEFAULT_NAMES = ",".join(APPLICATIONS)
APPLICATIONS |= {
    name: (f"libraries.py {name}", [PYTHON, "-c", f"import {name}"])
    for name in ("dramatiq", "arq", "huey", "limits", "flask_session", "channels_redis")
} | {
    name: (f"libraries.js {name}", ["node", "-e", f"fs.statSync(process.env.NODE_PATH + '/{name}')"])
    for name in ("bee-queue", "ioredis", "connect-redis", "@socket.io/redis-adapter", "rate-limiter-flexible",
                 "@keyv/redis")
}
# The arguments of `cluster spread`. Django puts its version before each key.
PREFIXES = [["sess:"], [":1:", "--split"], ["celery-task-meta-"], ["bull:", "--until", ":"]]


def is_installed(name):
    _, probe = APPLICATIONS[name]
    with contextlib.suppress(FileNotFoundError):
        if subprocess.run(probe, cwd=HERE, capture_output=True, check=False).returncode == 0:
            return True
    print(f"skipped: the application {name} is not installed", flush=True)
    return False


def url_of(server):
    return f"redis://127.0.0.1:{server.port}/0"


@contextlib.contextmanager
def process_group(command, limit_s, **options):
    """Starts a command, and kills it and its children after `limit_s` or when the block ends."""
    process = subprocess.Popen(command, cwd=HERE, start_new_session=True, **options)

    def kill():
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    timer = threading.Timer(limit_s, kill)
    timer.start()
    try:
        yield process
    finally:
        timer.cancel()
        kill()
        process.wait()


def empty(server):
    with contextlib.closing(server.connect()) as client:
        replies = client.ask_all([("FLUSHALL",), ("SCRIPT", "FLUSH")])
    if replies != ["OK", "OK"]:
        raise harness.CannotRun(f"could not empty the server: {replies}")


def run_application(name, topology, server):
    """Runs one script against an emptied server."""
    empty(server)
    return run_script(name, topology, server)


def run_script(name, topology, server):
    """Returns whether the script of an application passes. Prints its output if it fails."""
    script, (interpreter, *_) = APPLICATIONS[name]
    environment = os.environ | {"REDIS_URL": url_of(server)}
    with tempfile.TemporaryFile() as output:
        with process_group([interpreter, *script.split()], SCRIPT_MAX_S, env=environment,
                           stdin=subprocess.DEVNULL, stdout=output, stderr=output) as process:
            code = process.wait()
        print(f"{name} on {topology}: {'ok' if code == 0 else f'FAILED with status {code}'}", flush=True)
        if code != 0:
            output.seek(0)
            print(output.read().decode(errors="replace")[-6000:], server.tail(), sep="\n", flush=True)
    return code == 0


@contextlib.contextmanager
def three_nodes(binary, directory, flags=()):
    cluster = Cluster(binary, os.path.join(directory, "cluster"), flags=flags)
    try:
        cluster.start()
        cluster.wait_until_readable()
        yield cluster
    finally:
        cluster.stop()


def administer(binary, server, *words):
    """Runs `strandline cluster ...` through a node, and returns its output as JSON."""
    command = [binary, "cluster", *words, "--json", "--node", f"127.0.0.1:{server.port}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=SCRIPT_MAX_S, check=False)
    if not done.stdout:
        raise harness.CannotRun(f"cluster {' '.join(words)}: {done.stderr}")
    return json.loads(done.stdout)


def report(what, is_good, details):
    print(f"{what}: {'ok' if is_good else f'FAILED: {details}'}", flush=True)
    return is_good


def trial_stops_rq(binary, server):
    """RQ combines all its keys in transactions, which the trial must show without disturbing it."""
    with concurrent.futures.ThreadPoolExecutor() as pool:
        trial = pool.submit(administer, binary, server, "spread", "rq:")
        harness.wait_for("the trial of rq: has begun", lambda: any(
            one["prefix"] == "rq:" and one["is_known_everywhere"]
            for one in administer(binary, server, "status")["prefixes"]))
        has_run = run_script("rq", "a prefix on trial", server)
        verdict = trial.result()
    is_shown = not verdict["spread"] and "MULTI" in verdict["example"]
    return report("the trial of rq: shows a transaction", is_shown, verdict) and has_run


def queues_get_different_leaders(binary, server):
    """Each queue stays whole, and two of a few queues are led by different nodes."""
    empty(server)
    with contextlib.closing(server.connect()) as client:
        replies = [client.ask("MSET", f"bull:queue{n}:id", 1, f"bull:queue{n}:meta", 1) for n in range(12)]

    def leaders():
        status = administer(binary, server, "status")
        shares = next(one["groups"] for one in status["prefixes"] if one["prefix"] == "bull:")
        used = {share["group"] for share in shares if share["keys"]}
        return {group["leader_id"] for group in status["groups"] if group["id"] in used} - {None}

    harness.wait_for("two queues have different leaders", lambda: len(leaders()) > 1)
    return report("queues with different leaders", set(replies) == {"OK"}, replies)


def run_with_spread_prefixes(binary, cluster, names):
    """Grows the cluster in place, and runs the applications on the new node's client port."""
    first = cluster.servers[1]
    for words in PREFIXES:
        verdict = administer(binary, first, "spread", *words, "--trial", "0")
        if not verdict["spread"]:
            return [report(f"spread {words[0]}", False, verdict)]

    server = cluster.servers[4] = cluster.server(4)
    server.start()
    cluster.wait_for(4)
    administer(binary, first, "status", "--wait")

    # Django empties the database. The others share it, which saves time.
    topology = "spread prefixes"
    empty(server)
    others = [name for name in names if name not in ("django", "rq")]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        runs = [pool.submit(run_script, name, topology, server) for name in others]
        runs += [pool.submit(trial_stops_rq, binary, server)] if "rq" in names else []
        results = [run.result() for run in runs]
    results += [run_application("django", topology, server)] if "django" in names else []
    return [*results, queues_get_different_leaders(binary, server)]


def run_applications(parsed, directory):
    names = list(APPLICATIONS) if parsed.only == "all" else parsed.only.split(",")
    if unknown := set(names) - set(APPLICATIONS):
        raise harness.CannotRun(f"unknown applications {sorted(unknown)}; there are {list(APPLICATIONS)}")
    names = [name for name in names if is_installed(name)]
    results = []

    server = harness.Server(parsed.binary, os.path.join(directory, "single"), flags=harness.PATIENT_FLAGS)
    try:
        server.start()
        results += [run_application(name, "one node", server) for name in names]
    finally:
        server.kill9()

    # These applications do not retry, so a busy machine must not cause an election.
    with three_nodes(parsed.binary, directory, [*harness.PATIENT_FLAGS, "--election-ms", "1000"]) as cluster:
        for name in names:
            leader = cluster.leader()
            follower = next(node for node in cluster.nodes if node != leader)
            results.append(run_application(name, "a follower", cluster.servers[follower]))
        results += run_with_spread_prefixes(parsed.binary, cluster, names)
    return {"good": all(results), "passed": results.count(True), "failed": results.count(False)}


def kill_leaders(cluster, command, spared=None):
    """Runs a command, and kills and restarts the leader whenever it prints "kill".

    The node `spared` is the command's REDIS_URL, and gives up leadership before each kill.
    """
    summary, kills = {}, 0
    environment = os.environ | ({"REDIS_URL": url_of(cluster.servers[spared])} if spared else {})
    with process_group(command, FAILOVER_MAX_S, env=environment, stdin=subprocess.PIPE,
                       stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout:
            if line != "kill\n":
                summary = json.loads(line)
                break
            while (leader := cluster.leader()) == spared:
                cluster.lead(spared % len(cluster.nodes) + 1)
            cluster.servers[leader].kill9()
            kills += 1
            # Restart the node only after another one has taken over.
            cluster.leader()
            cluster.start([leader])
            cluster.wait_for(leader)
            print("killed", file=process.stdin, flush=True)
        code = process.wait()
    return {"good": code == 0 and kills == 3, "kills": kills, **summary}


def run_failover(parsed, directory):
    names = [name for name in ("bullmq", "celery") if name in parsed.only.split(",") and is_installed(name)]
    if not names:
        sys.exit(harness.SKIPPED)
    jobs, results = str(parsed.failover_jobs), {}
    if "bullmq" in names:
        with three_nodes(parsed.binary, os.path.join(directory, "bullmq")) as cluster:
            urls = [url_of(server) for server in cluster.servers.values()]
            results["bullmq"] = kill_leaders(cluster, ["node", "bullmq_failover.js", jobs, str(parsed.patient), *urls])
    if "celery" in names:
        flags = ["--write-timeout-ms", "10000"] if parsed.patient else []
        with three_nodes(parsed.binary, os.path.join(directory, "celery"), flags) as cluster:
            results["celery"] = kill_leaders(cluster, [PYTHON, "celery_failover.py", jobs], spared=1)
    return {"good": all(result["good"] for result in results.values()), **results}


if __name__ == "__main__":
    options = harness.arguments(__doc__, only=DEFAULT_NAMES, failover_jobs=0, patient=0)
    harness.main(run_failover if options.failover_jobs else run_applications, options)
