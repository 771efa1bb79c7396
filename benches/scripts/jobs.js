// Adds JOBS jobs to a BullMQ queue while a worker processes them, and prints the jobs per second.
//
// Usage: node jobs.js JOBS URL

const { Queue, Worker } = require("bullmq");

const CONCURRENCY = 32;
const jobs = Number(process.argv[2]);
const connection = { url: process.argv[3] };

async function main() {
  const name = `jobs-${Date.now()}`;
  const queue = new Queue(name, { connection, defaultJobOptions: { removeOnComplete: true } });
  const worker = new Worker(name, async (job) => job.data.n, { connection, concurrency: CONCURRENCY });
  await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);

  const started = performance.now();
  let added = 0;
  let completed = 0;
  const allCompleted = new Promise((resolve) => worker.on("completed", () => ++completed === jobs && resolve()));
  const produce = async () => {
    while (added < jobs) await queue.add("echo", { n: added++ });
  };
  await Promise.all([allCompleted, ...Array.from({ length: CONCURRENCY }, produce)]);
  console.log((1000 * jobs) / (performance.now() - started));
  await Promise.all([worker.close(), queue.close()]);
}

main();
