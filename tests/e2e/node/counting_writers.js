// The Node.js clients of test_resharding_drivers.py. Each writes numbered keys until the input ends.
// For each line of input, the output has each client's acknowledged numbers and its errors.
const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

const [modules, directory, mode] = process.argv.slice(2);
const Redis = require(`${modules}/ioredis`);
const { createClient, createCluster } = require(`${modules}/redis`);

const { ca: caFile, password, port } = JSON.parse(readFileSync(`${directory}/service.json`));
const ca = readFileSync(caFile);
const endpoint = { host: "localhost", port };
const ignoringErrors = (client) => client.on("error", () => {});

function ioredis() {
  const redisOptions = { tls: { ca }, password };
  if (mode === "plain") return new Redis({ ...redisOptions, ...endpoint });
  // The certificate has the name, and not the address.
  return new Redis.Cluster([endpoint], { redisOptions, dnsLookup: (name, done) => done(null, name) });
}

function nodeRedis() {
  const defaults = { password, socket: { tls: true, ca } };
  const root = { ...defaults, socket: { ...defaults.socket, ...endpoint } };
  return mode === "plain" ? createClient(root) : createCluster({ rootNodes: [root], defaults });
}

async function write(name, client, { acknowledged, errors }) {
  for (let number = 0; ; number++) {
    try {
      await client.set(`${name}:${number}`, `${number}`);
      acknowledged.push(number);
    } catch (error) {
      errors.push(`${error}`);
    }
    await sleep(2);
  }
}

async function main() {
  const clients = {
    ioredis: ignoringErrors(ioredis()),
    "node-redis": await ignoringErrors(nodeRedis()).connect(),
  };
  const results = {};
  for (const [name, client] of Object.entries(clients)) {
    write(name, client, (results[name] = { acknowledged: [], errors: [] }));
  }

  for await (const _ of createInterface(process.stdin)) console.log(JSON.stringify(results));
  process.exit();
}

main();
