// The subscribers of test_group_minority.py. They print their driver's name for each message.
const [modules, port] = process.argv.slice(2);
const Redis = require(`${modules}/ioredis`);
const { createClient } = require(`${modules}/redis`);

const ioredis = new Redis({ host: "127.0.0.1", port: Number(port) });
ioredis.on("error", () => {});
ioredis.on("message", (_, message) => console.log("ioredis", message));
ioredis.subscribe("news");

const nodeRedis = createClient({ url: `redis://127.0.0.1:${port}` });
nodeRedis.on("error", () => {});
nodeRedis
  .connect()
  .then(() => nodeRedis.subscribe("news", (message) => console.log("node-redis", message)));
