// Keyv or BullMQ, as the argument says. It reports its events as produce.py does.
const assert = require("node:assert");
const { appendFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const url = process.env.REDIS_URL;
const report = (event, detail) => appendFileSync(process.env.EVENTS, `${event} ${detail}\n`);

function keyv() {
  const cache = require("@keyv/redis").createKeyv(url, { namespace: "keyv", throwOnErrors: true });
  cache.on("error", (error) => report("error", error));

  // A failed read returns the same as missing keys do. Only this event distinguishes them.
  let failures = 0;
  cache.on("stat:error", () => (failures += 1));
  const call = async (method, argument) => {
    const before = failures;
    const results = await cache[method](argument);
    if (failures > before) throw new Error(`${method} has failed`);
    return results;
  };

  return async (number) => {
    const keys = Array.from({ length: 8 }, (_, index) => `${number}:${index}`);
    const all = (result) => keys.map(() => result);
    const entries = keys.map((key) => ({ key, value: key, ttl: 600_000 }));
    assert.deepStrictEqual(await call("setMany", entries), all(true));
    assert.deepStrictEqual(await call("getMany", keys), keys);

    assert.deepStrictEqual(await call("deleteMany", keys), all(true));
    assert.deepStrictEqual(await call("hasMany", keys), all(false));
    report("done", number);
  };
}

function bullmq() {
  const { Queue, Worker } = require("bullmq");
  const options = { connection: { url } };
  const queue = new Queue("mail", options);
  const worker = new Worker("mail", async (job) => report("done", job.data.number), options);
  for (const emitter of [queue, worker]) emitter.on("error", (error) => report("error", error));

  return (number) => queue.add("finish", { number }, { delay: number % 4 ? 0 : 100 });
}

async function main() {
  const send = { keyv, bullmq }[process.argv[2]]();
  for (let number = 0; ; number++) {
    try {
      await send(number);
      report("sent", number);
    } catch (error) {
      report(error instanceof assert.AssertionError ? "wrong" : "error", error);
    }
    await sleep(400);
  }
}

main();
