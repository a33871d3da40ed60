//! When two replies count as the same: as far as the command promises anything.
//!
//! Always: errors are compared to the letter; what is passed over is named here with its reason.

use pontoon_resp::number::format_significant;

use crate::grammar;
use crate::wire::Reply;

/// Replies that tell of the process, of time or of chance: of these the type alone is compared, and whether it is an error.
const OF_ITS_OWN: &[&str] = &[
    "acl|genpass",
    "acl|help",
    "acl|log",
    "client|help",
    "client|id",
    "client|info",
    "client|list",
    "command",
    "command|docs",
    "command|help",
    "commandlog|get",
    "commandlog|help",
    "commandlog|len",
    "config|help",
    "dump",
    "function|dump",
    "function|help",
    "function|stats",
    "hello",
    "info",
    "lastsave",
    "latency|doctor",
    "latency|help",
    "latency|histogram",
    "latency|latest",
    "latency|reset",
    "lolwut",
    "memory|doctor",
    "memory|help",
    "memory|malloc-stats",
    "memory|stats",
    "memory|usage",
    "module|help",
    "object|help",
    "object|idletime",
    "pubsub|help",
    "randomkey",
    "role",
    "script|help",
    "wait",
    "slowlog|get",
    "slowlog|help",
    "slowlog|len",
    "time",
    "xgroup|help",
    "xinfo|help",
];
/// Replies without an order.
const UNORDERED: &[&str] = &[
    "acl|cat",
    "acl|list",
    "acl|users",
    "command|getkeysandflags",
    "command|info",
    "command|list",
    "config|get",
    "function|list",
    "hgetall",
    "hkeys",
    "hrandfield",
    "hscan",
    "hvals",
    "keys",
    "pubsub|channels",
    "pubsub|shardchannels",
    "scan",
    "sdiff",
    "sinter",
    "smembers",
    "sort",
    "sort_ro",
    "spop",
    "srandmember",
    "sscan",
    "sunion",
    "zrandmember",
    "zscan",
    "unsubscribe",
    "punsubscribe",
    "sunsubscribe",
];
/// Times and places in memory that stand within replies, behind these names.
const BLURRED: &[&[u8]] = &[
    b"idle",
    b"inactive",
    b"seen-time",
    b"active-time",
    b"radix-tree-keys",
    b"radix-tree-nodes",
    b"notes",
];
/// Later than this, milliseconds, a number is a time.
const TIMES_FROM: i64 = 1_600_000_000_000;

fn number(reply: &Reply) -> Option<i64> {
    String::from_utf8_lossy(&reply.text).parse().ok()
}

/// Redis's reply with each negative lag replaced by Pontoon's, provided that one is not negative.
/// See XINFO in docs/compatibility.md.
fn without_negative_lag(pontoon: &Reply, redis: &Reply) -> Reply {
    let mut reply = redis.clone();
    let mut is_lag = false;
    for (theirs, ours) in reply.items.iter_mut().zip(&pontoon.items) {
        let corrected =
            is_lag && number(theirs).is_some_and(|n| n < 0) && number(ours).is_some_and(|n| n >= 0);
        is_lag = theirs.text == b"lag";
        *theirs = if corrected {
            ours.clone()
        } else {
            without_negative_lag(ours, theirs)
        };
    }
    reply
}

fn is_string_encoding(reply: &Reply) -> bool {
    [&b"int"[..], b"embstr", b"raw"].contains(&&reply.text[..])
}

fn sorted(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    reply.items = reply.items.iter().map(sorted).collect();
    reply.items.sort();
    reply
}

/// ZSCAN's reply with its scores as those of a skiplist are written.
fn of_skiplist(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    let found = reply.items.iter_mut().flat_map(|found| &mut found.items);
    for score in found.skip(1).step_by(2) {
        if let Ok(value) = String::from_utf8_lossy(&score.text).parse() {
            score.text = format_significant(value).to_vec();
        }
    }
    reply
}

/// Without what depends on the moment.
fn blurred(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    if reply.kind == b':' && number(&reply).is_some_and(|n| n > TIMES_FROM) {
        reply.text = b"a time".to_vec();
    }
    let mut blur = false;
    for item in &mut reply.items {
        let known = BLURRED.contains(&&item.text[..]);
        *item = blurred(item);
        if std::mem::replace(&mut blur, known) && b":$".contains(&item.kind) {
            item.text = b"some".to_vec();
        }
    }
    reply
}

/// Without what the two servers have for themselves: their own user's password, XPENDING's idle times.
fn apart(command: &str, reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    match command {
        "acl|list" => reply
            .items
            .retain(|user| !user.text.starts_with(b"user default ")),
        "xpending" => {
            for entry in &mut reply.items {
                if let [_, _, idle, _] = &mut entry.items[..] {
                    idle.text.clear();
                }
            }
        }
        "xreadgroup" => clear_idle_times(&mut reply),
        _ => {}
    }
    reply
}

/// With CLAIM, an entry of XREADGROUP is an ID, fields, an idle time and a delivery count.
fn clear_idle_times(reply: &mut Reply) {
    match &mut reply.items[..] {
        [_, _, idle, count] if idle.kind == b':' && count.kind == b':' => idle.text.clear(),
        items => items.iter_mut().for_each(clear_idle_times),
    }
}

/// Whether Pontoon says what its entry in docs/compatibility.md says, and Redis what that row stands in for.
fn by_design(command: &str, pontoon: &Reply, redis: &Reply) -> bool {
    let ours = |text: &str| pontoon.text.starts_with(text.as_bytes());
    let theirs = |text: &str| String::from_utf8_lossy(&redis.text).contains(text);
    let saves = || theirs("in progress") || theirs("child process") || theirs("scheduled");
    match command {
        "asking" | "readonly" | "readwrite" => ours("OK") && theirs("cluster support disabled"),
        "bgrewriteaof" | "bgsave" => ours("Background") && saves(),
        "save" => ours("OK") && saves(),
        "failover" => ours("ERR FAILOVER is not supported") && redis.kind == b'-',
        "shutdown" => ours("ERR SHUTDOWN is not supported") && redis.kind == b'-',
        "module|load" | "module|loadex" | "module|unload" => {
            ours("ERR modules are not supported") && redis.kind == b'-'
        }
        "script|debug" => {
            theirs("outside a pipeline") && (ours("OK") || ours("ERR Use SCRIPT DEBUG"))
        }
        // This Redis has no AOF.
        "waitaof" => pontoon.items.first().and_then(number) == Some(1) && redis.kind == b'*',
        _ => false,
    }
}

/// What a monitor is told of a command, without the time and the client's address: the database and the words.
fn monitored(reply: &Reply) -> Option<(&str, &str)> {
    let text = std::str::from_utf8(&reply.text).ok()?;
    let (time, rest) = text.split_once(" [")?;
    let (client, words) = rest.split_once("] ")?;
    let is_one = reply.kind == b'+' && time.parse::<f64>().is_ok();
    is_one.then_some((client.split_once(' ')?.0, words))
}

/// Whether the replies agree.
pub fn same(request: &[Vec<u8>], pontoon: &Reply, redis: &Reply) -> bool {
    let command = grammar::command(request);
    if let Some(told) = monitored(redis) {
        return monitored(pontoon) == Some(told);
    }
    if by_design(command, pontoon, redis) {
        return true;
    }
    if pontoon.kind == b'-' || redis.kind == b'-' {
        return pontoon == redis;
    }
    let pontoon = &apart(command, pontoon);
    let redis = &apart(command, redis);
    match command {
        _ if OF_ITS_OWN.contains(&command) => {
            pontoon.kind == redis.kind && (pontoon.text == b"-1") == (redis.text == b"-1")
        }
        "ttl" | "expiretime" | "pttl" | "pexpiretime" => match (number(pontoon), number(redis)) {
            (Some(a), Some(b)) if a > 0 && b > 0 => {
                a.abs_diff(b) <= if command.starts_with('p') { 2000 } else { 2 }
            }
            _ => pontoon == redis,
        },
        "httl" | "hexpiretime" | "hpttl" | "hpexpiretime" if pontoon.kind == b'*' => {
            let as_key = [&command.as_bytes()[1..], b"k"].map(<[u8]>::to_vec);
            let mut fields = pontoon.items.iter().zip(&redis.items);
            pontoon.items.len() == redis.items.len() && fields.all(|(a, b)| same(&as_key, a, b))
        }
        // Notes are in our own words.
        "command|info" => sorted(&blurred(pontoon)) == sorted(&blurred(redis)),
        // SORT leaves a sorted set a skiplist in Redis, whose scores ZSCAN writes with 17 digits.
        "zscan" if sorted(&of_skiplist(pontoon)) == sorted(redis) => true,
        _ if UNORDERED.contains(&command) => sorted(pontoon) == sorted(redis),
        "xinfo|consumers" => blurred(pontoon) == blurred(redis),
        "xinfo|groups" => *pontoon == without_negative_lag(pontoon, redis),
        "xinfo|stream" => blurred(pontoon) == blurred(&without_negative_lag(pontoon, redis)),
        // Of a string it follows from the text and from what changed it; see docs/compatibility.md.
        "object|encoding" if is_string_encoding(pontoon) => is_string_encoding(redis),
        // SORT, even SORT_RO, leaves a sorted set a skiplist in Redis.
        "object|encoding" if pontoon.text == b"listpack" && redis.text == b"skiplist" => true,
        // Redis makes a set by the number of arguments, those named twice included.
        "object|encoding" if pontoon.text == b"listpack" && redis.text == b"hashtable" => true,
        // In Redis a list that was a quicklist goes by its nodes, too.
        "object|encoding" if pontoon.text == b"listpack" && redis.text == b"quicklist" => true,
        // How Redis shares objects.
        "object|refcount" if number(pontoon).is_some() => number(redis).is_some(),
        _ => pontoon == redis,
    }
}
