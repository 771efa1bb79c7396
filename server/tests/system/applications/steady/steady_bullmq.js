// Runs one BullMQ job after another. See __init__.py.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, QueueEvents, Worker } = require("bullmq");

const JOB_MAX_MS = 60_000;
// By default the library would reconnect without a word.
const connection = { url: process.env.REDIS_URL, retryStrategy: () => fail("a connection was closed") };

let executions = 0;
let isStopping = false;

function fail(error) {
  console.error(error);
  process.exit(1);
}

async function processJob(job) {
  executions++;
  return 2 * job.data.n;
}

async function main() {
  const queue = new Queue("mail", { connection });
  const events = new QueueEvents("mail", { connection, lastEventId: "0" });
  const worker = new Worker("mail", processJob, { connection, removeOnComplete: { count: 20 } });
  for (const emitter of [queue, events, worker]) emitter.on("error", fail);
  process.stdin.on("end", () => (isStopping = true)).resume();

  for (let n = 1; !isStopping; n++) {
    const job = await queue.add("double", { n });
    assert.deepEqual([await job.waitUntilFinished(events, JOB_MAX_MS), executions], [2 * n, n]);
    console.log(n);
    await sleep(50);
  }
  process.exit(0);
}

main().catch(fail);
