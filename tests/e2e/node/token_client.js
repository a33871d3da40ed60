// The node-redis client of test_tokens.py. Each line of its input is a new token. It counts in a
// key meanwhile, and prints its results when the input ends.
const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

const [modules, directory, port] = process.argv.slice(2);
const { createClient } = require(`${modules}/redis`);
const { ca } = JSON.parse(readFileSync(`${directory}/service.json`));

const results = { connections: 0, replies: 0, errors: [] };
const listeners = new Set();
let credentials;
let isStopping = false;

const input = createInterface({ input: process.stdin });
input.on("line", (password) => {
  credentials = { username: "app", password };
  listeners.forEach((listener) => listener.onNext(credentials));
});
input.on("close", () => (isStopping = true));

const client = createClient({
  socket: { host: "localhost", port: Number(port), tls: true, ca: readFileSync(ca) },
  credentialsProvider: {
    type: "streaming-credentials-provider",
    onReAuthenticationError: (error) => results.errors.push(error.message),
    async subscribe(listener) {
      listeners.add(listener);
      return [credentials, { dispose: () => listeners.delete(listener) }];
    },
  },
});
client.on("ready", () => (results.connections += 1));
client.on("error", (error) => results.errors.push(error.message));

input.once("line", async () => {
  await client.connect();
  while (!isStopping) {
    await client.incr("node-redis").then(
      () => (results.replies += 1),
      (error) => results.errors.push(error.message),
    );
    await sleep(20);
  }
  console.log(JSON.stringify(results));
  client.destroy();
});
