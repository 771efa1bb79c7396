// Writes every data type with ioredis's cluster client until standard input ends. It then reads back
// the acknowledged writes, and prints their counts as JSON. See redis_cluster.py.

const { once } = require("node:events");
const { setTimeout } = require("node:timers/promises");
const { Cluster } = require("ioredis");

const PAUSE_MS = 20;

const client = new Cluster([{ host: "127.0.0.1", port: Number(process.argv[2]) }]);
// For each type: how to write a value to a new key, and how to read it.
const TYPES = [
  [(key, value) => client.set(key, value), (key) => client.get(key)],
  [(key, value) => client.hset(key, "field", value), (key) => client.hget(key, "field")],
  [(key, value) => client.rpush(key, value), (key) => client.lindex(key, 0)],
  [(key, value) => client.sadd(key, value), (key) => client.srandmember(key)],
  [(key, value) => client.zadd(key, 1, value), async (key) => (await client.zrange(key, 0, 0))[0]],
  [(key, value) => client.xadd(key, "*", "field", value), async (key) => (await client.xrange(key, "-", "+"))[0]?.[1][1]],
  [(key, value) => client.multi().set(key, value).exec(), (key) => client.get(key)],
];

async function main() {
  await once(client, "ready");
  let isWriting = true;
  process.stdin.on("end", () => (isWriting = false)).resume();
  client.on("error", () => {});
  console.log("writing");

  const acknowledged = [];
  const errors = {};
  for (let number = 0; isWriting; number++) {
    try {
      await TYPES[number % TYPES.length][0](`node:${number}`, String(number));
      acknowledged.push(number);
    } catch (error) {
      const word = error.message.split(" ")[0];
      errors[word] = (errors[word] ?? 0) + 1;
    }
    await setTimeout(PAUSE_MS);
  }

  let lost = 0;
  for (const number of acknowledged) {
    lost += (await TYPES[number % TYPES.length][1](`node:${number}`)) !== String(number);
  }
  console.log(JSON.stringify({ acknowledged: acknowledged.length, lost, errors }));
  client.disconnect();
}

main();
