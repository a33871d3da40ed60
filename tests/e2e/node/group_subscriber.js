// The subscribers of test_group_minority.py. They print their driver and protocol for each message.
const [modules, port] = process.argv.slice(2);
const Redis = require(`${modules}/ioredis`);
const { createClient } = require(`${modules}/redis`);

for (const protocol of [2, 3]) {
  const print = (driver, message) => console.log(`${driver} RESP${protocol} ${message}`);

  const ioredis = new Redis({ host: "127.0.0.1", port: Number(port), protocol });
  ioredis.on("error", () => {});
  ioredis.on("message", (_, message) => print("ioredis", message));
  ioredis.subscribe("news");

  const nodeRedis = createClient({ url: `redis://127.0.0.1:${port}`, RESP: protocol });
  nodeRedis.on("error", () => {});
  nodeRedis
    .connect()
    .then(() => nodeRedis.subscribe("news", (message) => print("node-redis", message)));
}
