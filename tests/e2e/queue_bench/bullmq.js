// Sends one BullMQ job after another to a worker, and prints the completed jobs per second.
// usage: bullmq.js QUEUE SECONDS
const { once } = require("node:events");
const { Queue, Worker } = require("bullmq");

async function main([name, seconds]) {
  const options = { connection: { url: process.env.SERVICE_URI } };
  const queue = new Queue(name, options);
  const worker = new Worker(name, async () => {}, options);
  const runJob = () => Promise.all([once(worker, "completed"), queue.add("job", {})]);
  await runJob();

  const started = performance.now();
  let jobs = 0;
  for (; performance.now() - started < seconds * 1000; jobs++) await runJob();
  console.log((jobs * 1000) / (performance.now() - started));

  await worker.close();
  await queue.close();
}

main(process.argv.slice(2));
