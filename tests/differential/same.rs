//! Decides whether two replies are equivalent, comparing only what the command guarantees.
//!
//! Error replies must match exactly, unless `by_design` lists the difference. Wherever this file
//! relaxes the comparison, it gives the reason.

use pontoon_resp::number::format_significant;

use crate::grammar;
use crate::wire::Reply;

/// Commands whose replies depend on the process, the time or randomness. Only their type is
/// compared.
const NONDETERMINISTIC: &[&str] = &[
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
/// Commands whose replies have no defined order.
const UNORDERED: &[&str] = &[
    "acl|cat",
    "acl|list",
    "acl|users",
    "command|getkeysandflags",
    "command|info",
    "command|list",
    "function|list",
    "hkeys",
    "hrandfield",
    "hvals",
    "keys",
    "pubsub|channels",
    "pubsub|shardchannels",
    "scan",
    "sdiff",
    "sinter",
    "smembers",
    "spop",
    "srandmember",
    "sscan",
    "sunion",
    "zrandmember",
    "unsubscribe",
    "punsubscribe",
    "sunsubscribe",
];
/// Fields of replies whose values depend on the time or on the implementation.
const MASKED_FIELDS: &[&[u8]] = &[
    b"idle",
    b"inactive",
    b"seen-time",
    b"active-time",
    b"radix-tree-keys",
    b"radix-tree-nodes",
    b"notes",
];
/// An integer above this is taken to be a Unix time in milliseconds.
const TIMESTAMP_MIN: i64 = 1_600_000_000_000;

fn number(reply: &Reply) -> Option<i64> {
    String::from_utf8_lossy(&reply.text).parse().ok()
}

/// Returns Redis's XINFO reply with each negative consumer group `lag` replaced by Pontoon's value,
/// unless Pontoon's is negative too. See XINFO in docs/reference/compatibility.md.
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

/// Sorts a list of alternating names and values, keeping each value with its name. The list may be
/// the second element of a reply that starts with a cursor.
fn sorted_pairs(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    reply.items = reply.items.iter().map(sorted_pairs).collect();
    reply.items.as_chunks_mut::<2>().0.sort();
    reply
}

/// Reformats the scores in a ZSCAN reply as Redis does for a skiplist.
fn with_skiplist_scores(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    let found = reply.items.iter_mut().flat_map(|found| &mut found.items);
    for score in found.skip(1).step_by(2) {
        if let Ok(value) = String::from_utf8_lossy(&score.text).parse() {
            score.text = format_significant(value).to_vec();
        }
    }
    reply
}

/// Masks timestamps and the values of [`MASKED_FIELDS`].
fn masked(reply: &Reply) -> Reply {
    let mut reply = reply.clone();
    if reply.kind == b':' && number(&reply).is_some_and(|n| n > TIMESTAMP_MIN) {
        reply.text = b"a time".to_vec();
    }

    let mut mask_next = false;
    for item in &mut reply.items {
        let known = MASKED_FIELDS.contains(&&item.text[..]);
        *item = masked(item);
        if std::mem::replace(&mut mask_next, known) && b":$".contains(&item.kind) {
            item.text = b"some".to_vec();
        }
    }
    reply
}

/// Removes the parts of a reply that always differ between the servers: the default user in ACL
/// LIST, whose password differs, and the idle times of pending stream entries.
fn normalized(command: &str, reply: &Reply) -> Reply {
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

/// Clears the idle times in a reply to XREADGROUP with CLAIM. Each entry of such a reply has an ID,
/// fields, an idle time and a delivery count.
fn clear_idle_times(reply: &mut Reply) {
    match &mut reply.items[..] {
        [_, _, idle, count] if idle.kind == b':' && count.kind == b':' => idle.text.clear(),
        items => items.iter_mut().for_each(clear_idle_times),
    }
}

/// Whether this is an intended difference that docs/reference/compatibility.md lists.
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
        // The Redis server in this test has no append-only file.
        "waitaof" => pontoon.items.first().and_then(number) == Some(1) && redis.kind == b'*',
        _ => false,
    }
}

/// Parses a MONITOR line into its database and arguments, dropping the time and the address.
fn parse_monitor_line(reply: &Reply) -> Option<(&str, &str)> {
    let text = std::str::from_utf8(&reply.text).ok()?;
    let (time, rest) = text.split_once(" [")?;
    let (client, words) = rest.split_once("] ")?;
    let is_monitor_line = reply.kind == b'+' && time.parse::<f64>().is_ok();
    is_monitor_line.then_some((client.split_once(' ')?.0, words))
}

/// Whether the two servers' replies to `request` are equivalent, ignoring what the command leaves
/// unspecified, such as the order of a set's members.
pub(crate) fn same(request: &[Vec<u8>], pontoon: &Reply, redis: &Reply) -> bool {
    let command = grammar::command(request);
    if let Some(line) = parse_monitor_line(redis) {
        return parse_monitor_line(pontoon) == Some(line);
    }
    if by_design(command, pontoon, redis) {
        return true;
    }
    if pontoon.kind == b'-' || redis.kind == b'-' {
        return pontoon == redis;
    }

    let pontoon = &normalized(command, pontoon);
    let redis = &normalized(command, redis);
    let has_word = |word: &str| {
        request
            .iter()
            .any(|w| w.eq_ignore_ascii_case(word.as_bytes()))
    };
    match command {
        _ if NONDETERMINISTIC.contains(&command) => {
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
        // Mask the `notes` of key specifications, which Pontoon words differently.
        "command|info" => sorted(&masked(pontoon)) == sorted(&masked(redis)),
        // In Redis, SORT converts a sorted set to a skiplist, and ZSCAN then formats its scores
        // with 17 digits.
        "zscan" if sorted_pairs(&with_skiplist_scores(pontoon)) == sorted_pairs(redis) => true,
        "hscan" | "zscan" if has_word("novalues") || has_word("noscores") => {
            sorted(pontoon) == sorted(redis)
        }
        "config|get" | "hgetall" | "hscan" | "zscan" => {
            sorted_pairs(pontoon) == sorted_pairs(redis)
        }
        // Ignore the order with SORT BY, which can skip sorting or give all elements the same
        // weight.
        "sort" | "sort_ro" if has_word("by") => sorted(pontoon) == sorted(redis),
        _ if UNORDERED.contains(&command) => sorted(pontoon) == sorted(redis),
        "xinfo|consumers" => masked(pontoon) == masked(redis),
        "xinfo|groups" => *pontoon == without_negative_lag(pontoon, redis),
        "xinfo|stream" => masked(pontoon) == masked(&without_negative_lag(pontoon, redis)),
        // A string's encoding depends on how it was modified. See docs/reference/compatibility.md.
        "object|encoding" if is_string_encoding(pontoon) => is_string_encoding(redis),
        // In Redis, SORT and even SORT_RO convert a sorted set to a skiplist.
        "object|encoding" if pontoon.text == b"listpack" && redis.text == b"skiplist" => true,
        // Redis chooses a set's encoding by the number of arguments, including duplicates.
        "object|encoding" if pontoon.text == b"listpack" && redis.text == b"hashtable" => true,
        // Whether Redis converts a quicklist back to a listpack also depends on the quicklist's
        // number of nodes.
        "object|encoding" if pontoon.text == b"listpack" && redis.text == b"quicklist" => true,
        // Redis's reference count depends on which objects it shares, so accept any number.
        "object|refcount" if number(pontoon).is_some() => number(redis).is_some(),
        _ => pontoon == redis,
    }
}
