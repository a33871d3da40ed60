// Uses @upstash/redis and @upstash/ratelimit as an application does. A wrong result throws.

const { deepEqual, ok, rejects } = require("node:assert/strict");
const { Ratelimit } = require("@upstash/ratelimit");
const { Redis } = require("@upstash/redis");

const redis = Redis.fromEnv();

async function values() {
  for (const client of [redis, Redis.fromEnv({ responseEncoding: false })]) {
    for (const value of ["OK", "", 'é😀"\\\r\n\0', 1.5, true, { a: [null] }, "é".repeat(200_000)]) {
      deepEqual(await client.set("value", value), "OK");
      deepEqual(await client.get("value"), value);
      deepEqual(await client.mget("value", "missing"), [value, null]);
    }
  }
  deepEqual(await redis.ping(), "PONG");
  deepEqual(await redis.eval("return {{ok='OK'}, {'OK', 1}}", [], []), ["OK", ["OK", 1]]);
  ok(redis.readYourWritesSyncToken);
}

async function types() {
  await redis.hset("type:hash", { name: "Ada", tags: ["x"] });
  deepEqual(await redis.hgetall("type:hash"), { name: "Ada", tags: ["x"] });

  await redis.json.set("type:json", "$", { list: [1] });
  deepEqual(await redis.json.get("type:json", "$.list"), [[1]]);

  await redis.xadd("type:stream", "1-1", { f: "v" });
  deepEqual(await redis.xread("type:stream", "0"), [["type:stream", [["1-1", ["f", "v"]]]]]);

  const found = {};
  let cursor = "0";
  do {
    const [next, page] = await redis.scan(cursor, { match: "type:*", withType: true });
    page.forEach(({ key, type }) => (found[key] = type));
    cursor = next;
  } while (cursor !== "0");
  deepEqual(found, { "type:hash": "hash", "type:json": "ReJSON-RL", "type:stream": "stream" });
}

// With three shards, each has one of the keys a, b and d.
async function batches() {
  const pipeline = redis.pipeline().set("a", 0).lpush("a", 1).set("b", 0);
  const [first, failed, last] = await pipeline.exec({ keepErrors: true });
  deepEqual([first.result, failed.error.split(" ")[0], last.result], ["OK", "WRONGTYPE", "OK"]);

  const transfer = () => redis.multi().incr("a").decr("b").set("d", 1).exec();
  const transfers = await Promise.all([transfer(), transfer(), transfer()]);
  deepEqual(transfers.sort(), [1, 2, 3].map((n) => [n, -n, "OK"]));

  await rejects(redis.multi().incr("a").del().exec(), /EXECABORT|wrong number/);
  deepEqual(await Promise.all(["a", "b", "d"].map((key) => redis.get(key))), [3, -3, 1]);
}

async function subscriptions() {
  for (const [prefix, name] of [["", "room:é"], ["p", "room:*"]]) {
    const subscriber = redis[`${prefix}subscribe`](name);
    const next = (type) =>
      new Promise((resolve, reject) => {
        subscriber.on(prefix + type, resolve);
        subscriber.on("error", reject);
      });
    deepEqual(await next("subscribe"), 1);

    const sent = { text: "one,\ntwo" };
    const [event] = await Promise.all([next("message"), redis.publish("room:é", sent)]);
    deepEqual([event.channel, event.message], ["room:é", sent]);
    await subscriber.unsubscribe();
  }
}

async function limiters() {
  // Windows start at multiples of their length, so a short one could end during the test.
  const window = "100000 d";
  const algorithms = {
    fixed: Ratelimit.fixedWindow(3, window),
    sliding: Ratelimit.slidingWindow(3, window),
    bucket: Ratelimit.tokenBucket(3, window, 3),
  };
  // By default, the library answers by itself if the server is slow or has refused a request.
  const strict = { timeout: 0, ephemeralCache: false, enableUpstashScriptFlags: true };

  for (const [prefix, limiter] of Object.entries(algorithms)) {
    const limit = new Ratelimit({ redis, limiter, prefix, ...strict });
    const results = await Promise.all(Array.from({ length: 5 }, () => limit.limit("user")));
    deepEqual(results.filter((result) => result.success).length, 3);
    deepEqual((await limit.getRemaining("user")).remaining, 0);
    deepEqual((await limit.limit("other")).remaining, 2);

    // This script calls SCAN.
    await limit.resetUsedTokens("user");
    deepEqual((await limit.limit("user")).remaining, 2);
  }
}

async function main() {
  for (const step of [values, types, batches, subscriptions, limiters]) {
    await step();
  }
  console.log("passed");
}

main();
