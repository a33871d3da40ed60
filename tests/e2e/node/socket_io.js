// For test_sharded_messages.py: a socket.io server with one client for each Redis port. Prints how
// many sockets each server finds, and which clients answer a broadcast.
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");

const [modules, directory, ...ports] = process.argv.slice(2);
const Redis = require(`${modules}/ioredis`);
const { Server } = require(`${modules}/socket.io`);
const { io: connect } = require(`${modules}/socket.io-client`);
const { createAdapter } = require(`${modules}/@socket.io/redis-adapter`);

const { ca, password } = JSON.parse(readFileSync(`${directory}/service.json`));

async function start(port, number) {
  const options = { host: "localhost", port: Number(port), password, tls: { ca: readFileSync(ca) } };
  const publisher = new Redis(options);
  const subscriber = new Redis(options);
  await Promise.all([once(publisher, "ready"), once(subscriber, "ready")]);

  const http = createServer();
  const adapter = createAdapter(publisher, subscriber, { requestsTimeout: 30_000 });
  const server = new Server(http, { adapter });
  await once(http.listen(0, "127.0.0.1"), "listening");

  const client = connect(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  client.on("question", (answer) => answer(number));
  await new Promise((resolve) => client.on("connect", resolve));
  return server;
}

async function main() {
  const servers = await Promise.all(ports.map(start));
  for (const server of servers) {
    while ((await server.of("/").adapter.serverCount()) < servers.length) await sleep(10);
  }

  const found = await Promise.all(servers.map((server) => server.fetchSockets()));
  const answers = await servers[0].timeout(30_000).emitWithAck("question");

  console.log(JSON.stringify({ sockets: found.map((all) => all.length), answers: answers.sort() }));
  process.exit(0);
}

main();
