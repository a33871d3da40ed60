// Keyv or BullMQ, as the argument says. It reports its events as produce.py does.
const assert = require("node:assert");
const { appendFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const url = process.env.REDIS_URL;
const report = (event, detail) => appendFileSync(process.env.EVENTS, `${event} ${detail}\n`);

function keyv() {
  const cache = require("@keyv/redis").createKeyv(url, { namespace: "keyv", throwOnErrors: true });
  cache.on("error", (error) => report("error", error));

  return async (number) => {
    const keys = Array.from({ length: 8 }, (_, index) => `${number}:${index}`);
    const stored = await cache.setMany(keys.map((key) => ({ key, value: key, ttl: 600_000 })));
    if (stored?.includes(false)) throw new Error("setMany has failed");
    assert.deepStrictEqual(await cache.getMany(keys), keys);

    if (!(await cache.deleteMany(keys))) throw new Error("deleteMany has failed");
    assert.ok(!(await cache.hasMany(keys)).includes(true));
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
