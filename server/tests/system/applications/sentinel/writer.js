// Adds numbers to a set through the Sentinel client of ioredis until standard input closes, and then
// prints those that were acknowledged.
//
// Usage: node writer.js KEY SENTINEL_PORT...

const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");

const [key, ...ports] = process.argv.slice(2);
const sentinels = ports.map((port) => ({ host: "127.0.0.1", port: Number(port) }));
// With the failover detector, the client also follows +switch-master after a planned failover.
const master = new Redis({ sentinels, name: "mymaster", failoverDetector: true });
master.on("error", () => {});
// ioredis gives up for good if +switch-master arrives while it is already reconnecting.
master.on("end", () => master.connect().catch(() => {}));

async function main() {
  const acknowledged = [];
  process.stdin.resume();
  for (let number = 1; !process.stdin.readableEnded; number++) {
    await master.sadd(key, number).then(() => acknowledged.push(number), () => {});
    await sleep(2);
  }
  process.stdout.write(JSON.stringify(acknowledged), () => process.exit(0));
}

main();
