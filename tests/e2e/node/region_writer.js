// The ioredis client of test_region_promotion.py. It appends numbers to a list in whichever region
// accepts them. When its input ends, it prints how many were acknowledged.
const { readFileSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const [modules, ...directories] = process.argv.slice(2);
const Redis = require(`${modules}/ioredis`);

const regions = directories.map((directory) => {
  const { ca, port, password } = JSON.parse(readFileSync(`${directory}/service.json`));
  return new Redis({ host: "localhost", port, password, tls: { ca: readFileSync(ca) } });
});

let isStopping = false;
process.stdin.on("end", () => (isStopping = true)).resume();

async function main() {
  let count = 0;
  while (!isStopping) {
    try {
      await regions[0].rpush("ioredis", count);
      count += 1;
    } catch (error) {
      if (!error.message.startsWith("READONLY")) throw error;
      regions.reverse();
      await sleep(5);
    }
  }
  console.log(count);
  regions.forEach((region) => region.disconnect());
}

main();
