// The ioredis clients of test_drivers.py. For each line of input, every client writes, publishes and
// reads that value once, and the output is the list of modes in which that has failed. Each mode
// runs with RESP2 and with RESP3.
const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

const [modules, directory, isCluster] = process.argv.slice(2);
const Redis = require(`${modules}/ioredis`);

const status = JSON.parse(readFileSync(`${directory}/service.json`));
const tls = { ca: readFileSync(status.ca) };
const options = { tls, password: status.password, commandTimeout: 2000 };
const endpoint = { host: "localhost", port: status.port };

const plain = (port) => (protocol) => new Redis({ ...options, ...endpoint, port, protocol });
const sentinel = (role) => (protocol) =>
  new Redis({
    ...options,
    protocol,
    role,
    name: "mymaster",
    sentinels: [endpoint],
    sentinelTLS: tls,
    sentinelPassword: status.password,
    enableTLSForSentinelMode: true,
  });
const cluster = (scaleReads) => (protocol) =>
  new Redis.Cluster([endpoint], {
    scaleReads,
    redisOptions: { ...options, protocol },
    // The certificate has the name, and not the address.
    dnsLookup: (name, done) => done(null, name),
  });

// How each mode creates a client for writes, and one for reads or subscriptions.
const modes = JSON.parse(isCluster)
  ? {
      cluster: [cluster("master"), cluster("master")],
      "cluster-replica": [cluster("slave"), cluster("slave")],
    }
  : {
      plain: [plain(status.port), plain(status.port)],
      replica: [plain(status.port), plain(new URL(status.replica_uri).port)],
      sentinel: [sentinel("master"), sentinel("master")],
      "sentinel-replica": [sentinel("master"), sentinel("slave")],
    };

async function start(mode, protocol) {
  const name = `ioredis-${mode}-resp${protocol}`;
  const [newWriter, newReader] = modes[mode];
  const clients = [newWriter(protocol), newReader(protocol), newReader(protocol)];
  const [writer, reader, subscriber] = clients.map((client) => client.on("error", () => {}));
  let received;
  subscriber.on("message", (_, message) => (received = message));
  await subscriber.subscribe(name);

  return async (value) => {
    try {
      await writer.set(name, value);
      await writer.publish(name, value);
      await sleep(20);
      return received === value && (await reader.get(name)) === value ? [] : [name];
    } catch (error) {
      return [`${name}: ${error}`];
    }
  };
}

async function main() {
  const starting = Object.keys(modes).flatMap((mode) => [start(mode, 2), start(mode, 3)]);
  const checks = await Promise.all(starting);
  for await (const value of createInterface(process.stdin)) {
    const failing = await Promise.all(checks.map((check) => check(value)));
    console.log(JSON.stringify(failing.flat()));
  }
}

main();
