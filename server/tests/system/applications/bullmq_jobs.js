// BullMQ: results, events, priorities, delays, retries, failures, deduplication and flows.

const assert = require("node:assert/strict");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");

const WAIT_MAX_MS = 120_000;
const options = { connection: { url: process.env.REDIS_URL } };
const startedPriorities = [];

async function processJob(job) {
  switch (job.name) {
    case "double":
      await job.updateProgress(50);
      await job.log("halfway");
      return 2 * job.data.n;
    case "prioritized":
      return startedPriorities.push(job.opts.priority);
    case "flaky":
      if (job.attemptsMade < 2) throw new Error("try again");
      return job.attemptsMade;
    case "sum":
      return Object.values(await job.getChildrenValues()).reduce((a, b) => a + b);
    default:
      throw new Error("deliberate failure");
  }
}

async function main() {
  const queue = new Queue("jobs", options);
  const flows = new FlowProducer(options);
  const events = new QueueEvents("jobs", { ...options, lastEventId: "0" });
  const result = (job) => job.waitUntilFinished(events, WAIT_MAX_MS);
  const double = (n) => ({ name: "double", queueName: "jobs", data: { n } });

  const prioritized = await queue.addBulk(
    [3, 1, 2].map((priority) => ({ name: "prioritized", data: {}, opts: { priority } })),
  );
  const worker = new Worker("jobs", processJob, options);
  // BullMQ reports failed commands as events and carries on, which would hide them.
  for (const emitter of [queue, flows, events, worker]) emitter.on("error", fail);
  await Promise.all(prioritized.map(result));
  assert.deepEqual(startedPriorities, [1, 2, 3]);

  worker.concurrency = 8;
  const numbers = [...Array(50).keys()];
  const doubled = await queue.addBulk(numbers.map(double));
  queue.setMaxListeners(0);
  events.setMaxListeners(0);
  assert.deepEqual(await Promise.all(doubled.map(result)), numbers.map((n) => 2 * n));
  assert.equal((await queue.getJob(doubled[0].id)).progress, 50);
  assert.deepEqual((await queue.getJobLogs(doubled[0].id)).logs, ["halfway"]);

  assert.equal(await result(await queue.add("double", { n: 4 }, { delay: 200 })), 8);
  assert.equal(await result(await queue.add("flaky", {}, { attempts: 3, backoff: 50 })), 2);
  await assert.rejects(result(await queue.add("failing", {})), /deliberate failure/);

  await queue.add("double", { n: 1 }, { jobId: "unique" });
  assert.equal(await result(await queue.add("double", { n: 9 }, { jobId: "unique" })), 2);

  const flow = await flows.add({ name: "sum", queueName: "jobs", children: [1, 2, 3].map(double) });
  assert.equal(await result(flow.job), 12);

  const counts = await queue.getJobCounts("completed", "failed", "active", "delayed");
  assert.deepEqual(counts, { completed: 60, failed: 1, active: 0, delayed: 0 });
  await worker.close();
  await queue.obliterate();
  assert.equal(await queue.getCompletedCount(), 0);
  await Promise.all([queue, flows, events].map((client) => client.close()));
}

function fail(error) {
  console.error(error);
  process.exit(1);
}

main().catch(fail);
