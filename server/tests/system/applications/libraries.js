// Short checks of Node.js libraries. The argument names the one to run.

const { deepEqual: expect } = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");

const url = process.env.REDIS_URL;
const numbers = [...Array(20).keys()];
const forAll = (action) => Promise.all(numbers.map(action));
const connect = () => new Redis(url).on("error", fail);

function fail(error) {
  console.error(error);
  process.exit(1);
}

async function listen(server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

const checks = {
  async "bee-queue"() {
    const Queue = require("bee-queue");
    const queue = new Queue("jobs", { redis: { url } }).on("error", fail);
    await queue.ready();
    const jobs = await forAll((n) => queue.createJob({ n }).retries(1).save());
    const results = forAll((n) => once(jobs[n], "succeeded"));
    let attempts = 0;
    queue.process(4, async (job) => {
      if (++attempts === 7) throw new Error("deliberate failure");
      return 2 * job.data.n;
    });
    expect(await results, numbers.map((n) => [2 * n]));
    const { succeeded, waiting, active } = await queue.checkHealth();
    expect([attempts, succeeded, waiting, active], [21, 20, 0, 0]);
    await queue.destroy();
  },

  async ioredis() {
    const redis = new Redis(url, { enableAutoPipelining: true }).on("error", fail);
    const keys = numbers.map((n) => `sess:io:${n}`);
    redis.defineCommand("add", { numberOfKeys: 1, lua: "return redis.call('INCRBY', KEYS[1], ARGV[1])" });
    expect(await forAll((n) => redis.add(keys[n], n)), numbers);
    expect(await redis.mget(keys), numbers.map(String));
    expect(new Set((await redis.scanStream({ match: "sess:io:*" }).toArray()).flat()), new Set(keys));
    expect(await redis.del(keys), keys.length);
    const replies = await redis.multi().sadd("red", 1, 2).sadd("round", 2, 3).sinter("red", "round").exec();
    expect(replies, [[null, 2], [null, 2], [null, ["2"]]]);
  },

  async "connect-redis"() {
    // The package exports only to `import`, which ignores NODE_PATH.
    const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
    const client = await require("redis").createClient({ url }).on("error", fail).connect();
    const store = new RedisStore({ client, prefix: "sess:express:" });
    const app = require("express")()
      .use(require("express-session")({ store, secret: "tide", resave: false, saveUninitialized: false }))
      .get("/", ({ session }, response) => response.json((session.visits = (session.visits ?? 0) + 1)));
    const site = await listen(createServer(app));
    await forAll(async () => {
      const first = await fetch(site);
      expect(await first.json(), 1);
      const second = await fetch(site, { headers: { cookie: first.headers.get("set-cookie") } });
      expect(await second.json(), 2);
    });
    expect((await store.all()).map((session) => session.visits), numbers.map(() => 2));
    await store.clear();
    expect(await store.length(), 0);
  },

  async "@socket.io/redis-adapter"() {
    const { Server } = require("socket.io");
    const { createAdapter } = require("@socket.io/redis-adapter");
    const [near, far] = [0, 1].map(() => new Server(createServer(), { adapter: createAdapter(connect(), connect()) }));
    const browser = require("socket.io-client")(await listen(near.httpServer));
    browser.on("double", (n, reply) => reply(2 * n));
    await once(browser, "connect");
    while ((await far.of("/").adapter.serverCount()) < 2) await sleep(50);
    expect(await forAll((n) => far.timeout(120_000).emitWithAck("double", n)), numbers.map((n) => [2 * n]));
    expect((await far.fetchSockets()).map((socket) => socket.id), [browser.id]);
  },

  async "rate-limiter-flexible"() {
    const { RateLimiterRedis } = require("rate-limiter-flexible");
    const limiter = new RateLimiterRedis({ storeClient: connect(), keyPrefix: "sess:rate", points: 5, duration: 3600 });
    const outcomes = await Promise.allSettled(numbers.map(() => limiter.consume("ada")));
    expect(outcomes.filter(({ status }) => status === "fulfilled").length, 5);
    expect((await limiter.get("ada")).consumedPoints, numbers.length);
    expect([await limiter.delete("ada"), await limiter.get("ada")], [true, null]);
  },

  async "@keyv/redis"() {
    // Like Django, it writes unrelated keys in one transaction, so it uses the prefix with --split.
    const cache = require("@keyv/redis").createKeyv(url, { namespace: ":1:keyv" }).on("error", fail);
    const keys = numbers.map((n) => `page${n}`);
    await cache.setMany(numbers.map((n) => ({ key: keys[n], value: n, ttl: 3_600_000 })));
    expect(await cache.getMany(keys), numbers);
    await cache.deleteMany(keys.slice(10));
    expect(await cache.hasMany(keys), numbers.map((n) => n < 10));
    await cache.clear();
    expect(await cache.hasMany(keys), numbers.map(() => false));
  },
};

// Node.js also exits if a check waits for an event that can no longer come.
process.exitCode = 1;
checks[process.argv[2]]().then(() => process.exit(0), fail);
