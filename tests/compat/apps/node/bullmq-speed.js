// Compares BullMQ's jobs per second on two running servers, in alternating runs.
//
// usage: node bullmq-speed.js PONTOON_URI REDIS_URI [SECONDS [PAIRS]]
// NODE_EXTRA_CA_CERTS must name the servers' CA. Each run uses a queue of its own and deletes it.
'use strict'
const { randomUUID } = require('crypto')
const { Queue, Worker } = require('bullmq')

const CONCURRENCY = 50
const DATA = { text: 'v'.repeat(100) }

// Adds a job for each one that completes, so that the queue neither drains nor grows.
async function jobsPerSecond(url, seconds) {
  const name = `speed-${randomUUID()}`
  const connection = { url, maxRetriesPerRequest: null }
  const queue = new Queue(name, { connection, defaultJobOptions: { removeOnComplete: true } })
  await Promise.all(Array.from({ length: 4 * CONCURRENCY }, () => queue.add('job', DATA)))
  const worker = new Worker(name, async () => {}, { connection, concurrency: CONCURRENCY })
  let completed = 0
  worker.on('completed', () => { completed++; queue.add('job', DATA) })
  const started = performance.now()
  await new Promise(done => setTimeout(done, seconds * 1000))
  const rate = completed / ((performance.now() - started) / 1000)
  worker.removeAllListeners('completed')
  await worker.close()
  await queue.obliterate({ force: true })
  await queue.close()
  return rate
}

async function main([pontoon, redis, seconds = 10, pairs = 5]) {
  if (!redis || !(seconds > 0 && pairs >= 1)) {
    throw new Error('usage: node bullmq-speed.js PONTOON_URI REDIS_URI [SECONDS [PAIRS]]')
  }
  const urls = [pontoon, redis]
  // Warms up Node's compiler and both script caches.
  for (const url of urls) await jobsPerSecond(url, 1)
  const ratios = []
  for (let pair = 0; pair < pairs; pair++) {
    const rates = []
    for (const side of [pair % 2, 1 - pair % 2]) rates[side] = await jobsPerSecond(urls[side], seconds)
    console.error(`pontoon ${rates[0].toFixed(0)} jobs/s, redis ${rates[1].toFixed(0)} jobs/s`)
    ratios.push(rates[0] / rates[1])
  }
  ratios.sort((a, b) => a - b)
  const median = (ratios[(ratios.length - 1) >> 1] + ratios[ratios.length >> 1]) / 2
  console.log(JSON.stringify({ median, least: ratios[0], most: ratios.at(-1) }))
}

main(process.argv.slice(2)).catch(error => { console.error(error.message); process.exit(1) })
