// Increments each key among the arguments until standard input closes, and prints the counts.
// The SDK keeps its default retries. An error, or a skipped or repeated count, ends the program.

const { deepEqual } = require("node:assert/strict");
const { Redis } = require("@upstash/redis");

const redis = Redis.fromEnv({ enableAutoPipelining: false });
const FORMS = {
  command: async (key) => [await redis.incr(key)],
  pipeline: (key) => redis.pipeline().incr(key).incr(key).exec(),
  transaction: (key) => redis.multi().incr(key).incr(key).exec(),
};

async function count(key) {
  const increment = FORMS[key.split(":")[0]];
  let expected = 0;
  while (!process.stdin.readableEnded) {
    for (const result of await increment(key)) {
      expected += 1;
      deepEqual([key, result], [key, expected]);
    }
  }
  return expected;
}

process.stdin.resume();
Promise.all(process.argv.slice(2).map(count)).then((counts) => console.log(counts.join(" ")));
