//! The rows for the ways in which applications combine commands and connections.

use super::cases::Case;
use super::fixtures::Size;
use super::traffic::{Audience, Traffic};

/// A pool of connections, each of which waits for its replies before it sends the next call.
const POOL: Traffic = Traffic {
    clients: 50,
    pipeline: 1,
    reconnects: false,
    audience: Audience::None,
};
/// The traffic of `valkey-benchmark -P 16`.
pub(super) const PIPELINES: Traffic = Traffic {
    pipeline: 16,
    ..POOL
};
const ONE_CLIENT: Traffic = Traffic { clients: 1, ..POOL };

const RATE_LIMITER: &str = "SCRIPT LOAD `
    redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, ARGV[1] - 1000)
    redis.call('ZADD', KEYS[1], ARGV[1], ARGV[1])
    redis.call('PEXPIRE', KEYS[1], 60000)
    return redis.call('ZCARD', KEYS[1])` => EVALSHA {reply} 1 k {i}";
const LOCK: &str = "SCRIPT LOAD `
    if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
    return redis.call('DEL', KEYS[1])` => SET lock:{i} {i} NX PX 60000 ;
    EVALSHA {reply} 1 lock:{i} {i}";
const JOB: &str = r#"SCRIPT LOAD `
    local job = cjson.decode(ARGV[1])
    job.id = redis.call('INCR', 'id')
    redis.call('HSET', 'job:' .. job.id, 'data', cjson.encode(job), 'attempts', 0)
    redis.call('XADD', 'events', 'MAXLEN', '~', 1000, '*', 'added', job.id)
    return redis.call('LPUSH', KEYS[1], job.id)` => EVALSHA {reply} 1 jobs
    {"to":"{word}","n":{i}}"#;

pub(super) fn all() -> Vec<Case> {
    let subscribers = |count, request| Traffic {
        clients: 4,
        audience: Audience::Subscribers { count, request },
        ..PIPELINES
    };
    let workers = |request| Traffic {
        audience: Audience::Workers { count: 10, request },
        ..ONE_CLIENT
    };
    let short_connections = Traffic {
        clients: 4,
        reconnects: true,
        ..POOL
    };

    let rows = [
        ("one client, GET", "string", 2000, "GET k", ONE_CLIENT),
        (
            "one client, SET",
            "string",
            2000,
            "SET k {value}",
            ONE_CLIENT,
        ),
        ("50 clients, GET", "string", 4000, "GET k", POOL),
        ("50 clients, SET", "none", 4000, "SET key:{r} {value}", POOL),
        ("50 pipelines, GET", "string", 32_000, "GET k", PIPELINES),
        (
            "50 pipelines, SET",
            "none",
            32_000,
            "SET key:{r} {value}",
            PIPELINES,
        ),
        (
            "50 pipelines, reads and writes",
            "string",
            8000,
            "GET k ; GET o ; EXISTS k ; SETEX k 1000 {value}",
            PIPELINES,
        ),
        (
            "short connections, GET",
            "string",
            500,
            "GET k",
            short_connections,
        ),
        (
            "short connections, SET",
            "string",
            500,
            "SET k {value}",
            short_connections,
        ),
        (
            "transaction, counter",
            "number",
            3000,
            "MULTI ; INCR k ; EXPIRE k 1000 ; EXEC",
            POOL,
        ),
        (
            "transaction, enqueue",
            "none",
            8000,
            "MULTI ; SADD queues default ; LPUSH jobs {value} ; EXEC",
            PIPELINES,
        ),
        (
            "transaction, WATCH",
            "number",
            2000,
            "WATCH k ; GET k ; MULTI ; SET k {i} ; EXEC",
            ONE_CLIENT,
        ),
        ("script, rate limiter", "none", 3000, RATE_LIMITER, POOL),
        ("script, lock", "none", 3000, LOCK, POOL),
        ("script, job with JSON", "none", 2000, JOB, POOL),
        (
            "waiting workers, BRPOP",
            "none",
            1500,
            "LPUSH jobs {value}",
            workers("BRPOP jobs 0"),
        ),
        (
            "waiting workers, BLMOVE",
            "none",
            1500,
            "LPUSH jobs {value}",
            workers("BLMOVE jobs active RIGHT LEFT 0"),
        ),
        (
            "waiting workers, BZPOPMIN",
            "none",
            1500,
            "ZADD jobs {i} {i}",
            workers("BZPOPMIN jobs 0"),
        ),
        (
            "waiting workers, XREADGROUP",
            "none",
            1000,
            "XGROUP CREATE jobs g $ MKSTREAM => XADD jobs * data {value}",
            workers("XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS jobs >"),
        ),
        (
            "publishing, one subscriber",
            "none",
            8000,
            "PUBLISH news {value}",
            subscribers(1, "SUBSCRIBE news"),
        ),
        (
            "publishing, 50 subscribers",
            "none",
            1600,
            "PUBLISH news {value}",
            subscribers(50, "SUBSCRIBE news"),
        ),
        (
            "publishing, patterns",
            "none",
            4000,
            "PUBLISH news:{i} {value}",
            subscribers(10, "PSUBSCRIBE news:*"),
        ),
        (
            "publishing, shard channel",
            "none",
            4000,
            "SPUBLISH news {value}",
            subscribers(10, "SSUBSCRIBE news"),
        ),
        (
            "notifications, key events",
            "none",
            8000,
            "CONFIG SET notify-keyspace-events EA => SET key:{r} {value}",
            subscribers(1, "SUBSCRIBE __keyevent@0__:set"),
        ),
        (
            "notifications, keyspace",
            "none",
            1000,
            "CONFIG SET notify-keyspace-events KA => HSET key:{i} field {word}",
            Traffic {
                pipeline: 1,
                ..subscribers(1, "PSUBSCRIBE __keyspace@0__:key:*")
            },
        ),
        (
            "notifications, expired keys",
            "none",
            4000,
            "CONFIG SET notify-keyspace-events Ex => SET key:{i} {value} PX 20",
            subscribers(1, "SUBSCRIBE __keyevent@0__:expired"),
        ),
    ];

    let case = |(name, value, calls, text, traffic)| Case {
        name: format!("pattern: {name}"),
        traffic,
        ..Case::new(value, Size::Small, calls, text)
    };
    rows.map(case).into()
}
