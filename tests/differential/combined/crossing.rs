//! The workload of scripts whose keys are on several shards. Each script returns only what is the
//! same on every server, whichever members it draws and whenever it runs.

use rand::seq::IndexedRandom;

use super::client::{request, request_with};
use super::worker::Worker;

/// Each has three declared keys, of which the first is a set of `MEMBERS` names of further keys.
const SCRIPTS: &[&str] = &[
    // Moves a large value between shards.
    "redis.call('RPUSH', KEYS[2], string.rep('x', 100000), 'job')
     redis.call('RPOPLPUSH', KEYS[2], KEYS[3])
     return {#redis.call('LINDEX', KEYS[2], 0), redis.call('LRANGE', KEYS[3], 0, -1)}",
    // Changes the key that it has drawn.
    "local name = redis.call('SRANDMEMBER', KEYS[1])
     redis.call('INCR', name)
     return {redis.call('GETDEL', name), redis.call('SISMEMBER', KEYS[1], name)}",
    // Sees one time on all shards.
    "local before = redis.call('TIME')
     redis.call('SET', KEYS[2], 1, 'EX', 1000) redis.call('SET', KEYS[3], 1, 'EX', 1000)
     return {redis.call('PEXPIRETIME', KEYS[2]) - redis.call('PEXPIRETIME', KEYS[3]),
         redis.call('TIME')[1] - before[1] <= 1}",
    // Scans a set that changes its shard after the first page.
    "local page, seen, count = redis.call('SSCAN', KEYS[1], 0, 'COUNT', 50), {}, 0
     redis.call('RENAME', KEYS[1], KEYS[2])
     while true do
         for _, name in ipairs(page[2]) do
             if not seen[name] then seen[name], count = true, count + 1 end
         end
         if page[1] == '0' then return count end
         page = redis.call('SSCAN', KEYS[2], page[1], 'COUNT', 50)
     end",
    // Fails half way, and keeps only its first write.
    "pcall(function()
         redis.call('INCR', KEYS[2]) redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[3])
     end)
     return redis.call('MGET', KEYS[2], KEYS[3])",
];
const MEMBERS: usize = 200;

pub(super) fn scripts(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    worker.retry(|worker| {
        let mut client = worker.connect(2)?;
        while worker.is_running() {
            let keys = [(); 3].map(|()| worker.new_key());
            let members = Vec::from_iter((0..MEMBERS).map(|_| worker.new_key()));
            client.compare(&[request_with(&format!("SADD {}", keys[0]), members)])?;

            let script = SCRIPTS.choose(&mut worker.rng).expect("there are scripts");
            let words = [*script, "3"]
                .into_iter()
                .chain(keys.iter().map(String::as_str));
            client.compare(&[request_with("EVAL", words)])?;

            let deletions = keys.map(|key| request(&format!("DEL {key}")));
            client.compare(&deletions)?;
            worker.complete_step();
        }
        Ok(())
    })
}
