// Runs a BullMQ producer and worker on each node while run.py kills leaders, and checks that
// every job whose enqueue was acknowledged completes.
//
// Usage: node bullmq_failover.js JOBS PATIENT URL...
// Prints "kill" when a quarter, a half and three quarters of the jobs have been acknowledged, and
// continues to the next quarter only when a line on standard input confirms the previous kill.

const assert = require("node:assert/strict");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const STALL_MAX_MS = 120_000;
const PRODUCERS_PER_NODE = 4;
const jobs = Number(process.argv[2]);
const isPatient = process.argv[3] === "1";
const urls = process.argv.slice(4);

const acknowledged = new Map(); // job id -> job number
const errors = {};
let nextNumber = 0;
let executions = 0;

function countError(error) {
  const kind = error.message.replace(/\d+/g, "N").slice(0, 80);
  errors[kind] = (errors[kind] ?? 0) + 1;
}

async function produce(queue, target) {
  while (acknowledged.size < target) {
    const n = nextNumber++;
    try {
      const job = await queue.add("double", { n });
      assert(!acknowledged.has(job.id), `job id ${job.id} was assigned twice`);
      acknowledged.set(job.id, n);
    } catch (error) {
      if (error instanceof assert.AssertionError) throw error;
      countError(error);
      await sleep(50);
    }
  }
}

async function processJob(job) {
  executions++;
  return 2 * job.data.n;
}

async function waitUntilCompleted(queue, id) {
  const deadline = Date.now() + STALL_MAX_MS;
  for (;;) {
    const state = await queue.getJobState(id).catch(countError);
    if (state === "completed") return;
    if (state === "failed") assert.fail(`job ${id} failed: ${(await queue.getJob(id)).failedReason}`);
    assert(state !== "unknown" && Date.now() < deadline, `job ${id} is ${state}`);
    await sleep(100);
  }
}

async function main() {
  const queues = urls.map((url) => new Queue("jobs", { connection: { url } }));
  // If the reply that hands a job to a worker is lost, BullMQ runs the job when its lock expires.
  // That can happen to the same job at every kill.
  const recovery = isPatient ? { lockDuration: 10_000, stalledInterval: 2_000, maxStalledCount: 10 } : {};
  const workers = urls.map(
    (url) => new Worker("jobs", processJob, { connection: { url }, concurrency: 8, ...recovery }),
  );
  for (const emitter of [...queues, ...workers]) emitter.on("error", countError);

  const confirmations = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  const producers = queues.flatMap((queue) => Array(PRODUCERS_PER_NODE).fill(queue));
  for (const quarter of [1, 2, 3, 4]) {
    const producing = Promise.all(producers.map((queue) => produce(queue, (jobs * quarter) / 4)));
    if (quarter > 1) console.log("kill");
    await Promise.all([producing, quarter > 1 && confirmations.next()]);
  }

  for (const [id, n] of acknowledged) {
    await waitUntilCompleted(queues[0], id);
    const job = await queues[0].getJob(id);
    assert.deepEqual([job.data.n, job.returnvalue], [n, 2 * n]);
  }
  console.log(JSON.stringify({ acknowledged: acknowledged.size, executions, errors }));
  process.exit(0);
}

main().catch((error) => {
  console.error(error, errors);
  process.exit(1);
});
