//! The DEBUG command, which test suites use to inspect, sleep and reload. It is restricted unless
//! the node was started for development.
//!
//! Switches for Redis internals that Pontoon does not have are accepted and ignored.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use sha2::{Digest, Sha256};

use pontoon_common::limits::OPERATOR_REPLY_LEN_MAX;
use pontoon_engine::command::args::{self, is};
use pontoon_engine::command::ctx::as_hash;
use pontoon_engine::command::hash::LiveHash;
use pontoon_engine::command::help;
use pontoon_engine::command::table::Spec;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::Keys;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Entry, Value, evict};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use super::config;
use crate::dispatch::{Exec, Handler};
use crate::limits::{DEBUG_POPULATE_MAX, DEBUG_SLEEP_LOCKED_MAX};
use crate::{Server, Session};

pub const COMMANDS: &[(&str, Handler)] = &[("debug", debug)];

/// The longest DEBUG SLEEP, seconds.
const SLEEP_SECONDS_MAX: f64 = 3600.0;

fn seconds(arg: &[u8]) -> Duration {
    let s = number::parse_f64(arg).unwrap_or(0.0);
    Duration::from_secs_f64(s.clamp(0.0, SLEEP_SECONDS_MAX))
}

/// Starts a DEBUG SLEEP: no client is served until it ends, while Raft and the log go on. The command
/// itself runs when it has ended; until then this says when that is.
pub fn falls_asleep(
    server: &Server,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
) -> Option<Instant> {
    if spec.full_name != "debug" || args.len() != 3 || !is(args[1], "sleep") {
        return None;
    }
    let now = Instant::now();
    match session.asleep {
        Some((_, until)) => (until > now).then_some(until),
        None => {
            let until = now + seconds(args[2]);
            if until == now {
                return None;
            }
            session.asleep = Some((now, until));
            server.live.sleep_until(until);
            Some(until)
        }
    }
}

/// The subcommands that describe keys, and so wait for the commit of earlier writes.
const SHOW_DATA: [&str; 8] = [
    "digest",
    "digest-value",
    "htstats",
    "htstats-key",
    "listpack",
    "object",
    "quicklist",
    "sdslen",
];

fn debug(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let sub = args[1].to_ascii_lowercase();
    let sub = String::from_utf8_lossy(&sub);
    if SHOW_DATA.contains(&&*sub) {
        x.wait = x.wait.max(x.core.gate.all());
    }

    match (&*sub, args.len()) {
        ("help", 2) => help(out),
        ("sleep", 3) => {
            // Within EXEC nothing may come between: then it is slept under the lock, but not for long.
            if x.session.in_exec {
                std::thread::sleep(seconds(args[2]).min(DEBUG_SLEEP_LOCKED_MAX));
            }
            out.ok();
        }
        ("reload", _) => return reload(x, &args[2..], out),
        ("loadaof", 2) => return reload(x, &[], out),
        ("object", 3) => return object(x, args[2], out),
        ("sdslen", 3) => return sdslen(x, args[2], out),
        ("listpack", 3) => return encoded(x, args[2], "listpack", "Listpack", out),
        ("quicklist", 3 | 4) => return encoded(x, args[2], "quicklist", "Quicklist", out),
        ("set-active-expire", 3) => {
            x.core.settings.active_expire = switch(args[2]);
            out.ok();
        }
        ("rules", 2) if x.session.operator => return rules(x, out),
        ("digest", 2) => {
            let digest = x.core.ks.digest_without_version();
            out.simple(&format!("{digest:040x}"));
        }
        ("digest-value", _) => {
            out.array(args.len() - 2);
            let until = x.core.ctx(x.session.db).expired_until();
            for key in &args[2..] {
                let entry = x.core.ks.entry(x.session.db, key);
                let is_emptied = |e: &&Entry| as_hash(&e.value).is_some_and(|h| h.all_due(until));
                let entry = entry.filter(|e| !is_emptied(e));
                let digest = entry.map(|e| digest_value(e, until));
                out.simple(&digest.unwrap_or_else(|| "0".repeat(40)));
            }
        }
        ("populate", 3..=5) => return populate(x, &args[2..], out),
        ("protocol", 3) => return protocol(args[2], out),
        ("set-disable-deny-scripts", 3) => {
            let allowed = &x.server.live.debug_in_scripts;
            allowed.store(switch(args[2]), Relaxed);
            out.ok();
        }
        ("error", 3) => {
            x.server.stats.error(args[2]);
            out.error_bytes(args[2]);
        }
        ("log", 3) => {
            tracing::warn!("DEBUG LOG: {}", String::from_utf8_lossy(args[2]));
            out.ok();
        }
        ("htstats", 3..) => return htstats(x, args[2], out),
        ("htstats-key", 3..) => return htstats_key(x, args[2], out),
        ("quicklist-packed-threshold", 3) => {
            let size = config::memory(args[2]).filter(|&n| n < (1 << 32) - (1 << 20));
            size.ok_or(CommandError::new(
                "ERR argument must be a memory value bigger than 1 and smaller than 4gb",
            ))?;
            out.ok();
        }
        ("drop-cluster-packet-filter", 3) => {
            args::int(args[2])?;
            out.ok();
        }
        ("replybuffer", 4) if is(args[2], "peak-reset-time") || is(args[2], "resizing") => out.ok(),
        ("client-eviction", 2) => {
            let most = crate::client_eviction::bound(&x.core.settings);
            let most = most.ok_or(CommandError::new("ERR maxmemory-clients is disabled."))?;
            let clients = x.server.clients.list();
            let held: usize = clients.iter().map(|client| client.memory()).sum();
            let text = format!("{} clients hold {held} of {most} bytes\n", clients.len());
            out.verbatim(*b"txt", text.as_bytes());
        }
        ("change-repl-id", 2)
        | (
            "leak"
            | "pause-cron"
            | "set-skip-checksum-validation"
            | "aof-flush-sleep"
            | "stringmatch-len",
            3,
        ) => out.ok(),
        ("stringmatch-test", 2) => out.simple("Apparently Redis did not crash: test passed"),
        ("config-rewrite-force-all", 2) => {
            return Err(CommandError::new(
                "ERR CONFIG-REWRITE-FORCE-ALL failed: there is no configuration file to write",
            ));
        }
        (
            "segfault" | "panic" | "oom" | "assert" | "restart" | "crash-and-recover" | "mallctl"
            | "mallctl-str" | "structsize" | "replicate" | "clusterlink",
            _,
        ) => {
            return Err(CommandError::text(format!(
                "ERR DEBUG {} is not supported",
                sub.to_ascii_uppercase()
            )));
        }
        _ => return Err(CommandError::subcommand(args)),
    }
    Ok(())
}

/// DEBUG RULES, for operators only: the cluster id, the term and index of the last applied entry,
/// and the stored rows of all users and settings. The console keeps a copy of them for restores.
fn rules(x: &mut Exec<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    /// Half of what an operator's client reads, which leaves room for names and framing.
    const RULES_LEN_MAX: usize = OPERATOR_REPLY_LEN_MAX / 2;
    if !x.leading() {
        return Err(CommandError::new("TRYAGAIN this node is not the primary"));
    }
    let system = &x.core.ks.system;
    let tables = [Table::Users, Table::Settings];
    if tables.iter().map(|t| system.size(*t).1).sum::<usize>() > RULES_LEN_MAX {
        return Err(CommandError::text(format!(
            "ERR users and settings exceed {RULES_LEN_MAX} bytes; shorten the users' rules"
        )));
    }
    let (index, term) = x.core.applied;
    out.array(5);
    out.bulk(x.server.view.borrow().cluster_id.as_bytes());
    out.int(term.cast_signed());
    out.int(index.cast_signed());
    for table in tables {
        out.array(2 * system.size(table).0);
        for (name, value) in system.iter(table) {
            out.bulk(name);
            out.bulk(value);
        }
    }
    Ok(())
}

/// As C's atoi, of which only zero or not counts.
fn switch(arg: &[u8]) -> bool {
    number::parse_i64(arg).unwrap_or(0) != 0
}

fn reload(x: &mut Exec<'_>, options: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    for option in options {
        if !["merge", "noflush", "nosave"].iter().any(|o| is(option, o)) {
            return Err(CommandError::new(
                "ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.",
            ));
        }
    }
    let has = |option| options.iter().any(|o| is(o, option));
    // Redis loads what it saved beside what is there, and does not without being told to merge them.
    let is_there = !x.core.ks.is_empty() || x.core.ks.system.size(Table::Libraries).0 > 0;
    if has("noflush") && !has("merge") && is_there {
        return Err(CommandError::new(
            "ERR Error trying to load the RDB dump, check server logs.",
        ));
    }
    (x.server.reload)().map_err(|why| CommandError::text(format!("ERR {why}")))?;
    out.ok();
    Ok(())
}

/// The entry of a key, expired or not.
fn entry<'a>(x: &'a Exec<'_>, key: &[u8]) -> Result<&'a Entry, CommandError> {
    x.core
        .ks
        .entry(x.session.db, key)
        .ok_or(CommandError::NO_KEY)
}

fn object(x: &mut Exec<'_>, key: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let now = x.core.now_ms();
    let found = entry(x, key)?;
    let extra = match &found.value {
        Value::List(c) if c.data.encoding() == "quicklist" => format!(
            " ql_listpack_max:{} ql_compressed:0 ql_uncompressed_size:{}",
            x.core.ks.limits.list_max_listpack_size,
            c.data.heap_bytes()
        ),
        _ => String::new(),
    };
    // No address: it would tell of the process's layout.
    let text = format!(
        "Value at:0x0 refcount:1 encoding:{} serializedlength:{} lru:{} lru_seconds_idle:{}{extra}",
        found.value.encoding(),
        found.value.heap_bytes(),
        found.access,
        evict::idle_seconds(found.access, now),
    );
    out.simple(&text);
    Ok(())
}

fn sdslen(x: &mut Exec<'_>, key: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let found = entry(x, key)?;
    let Some(text) = found.value.as_str().filter(|s| s.as_int().is_none()) else {
        return Err(CommandError::new("ERR Not an sds encoded string."));
    };
    let line = format!(
        "key_sds_len:{}, key_sds_avail:0, key_zmalloc: {}, val_sds_len:{}, val_sds_avail:0, val_zmalloc: {}",
        key.len(),
        key.len(),
        text.len(),
        found.value.heap_bytes(),
    );
    out.simple(&line);
    Ok(())
}

/// Redis prints a structure to its own output; here it is only checked that there is one.
fn encoded(
    x: &mut Exec<'_>,
    key: &[u8],
    encoding: &str,
    shown: &str,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if entry(x, key)?.value.encoding() != encoding {
        return Err(CommandError::text(format!(
            "ERR Not a {encoding} encoded object."
        )));
    }
    out.simple(&format!("{shown} structure printed on stdout"));
    Ok(())
}

/// A digest of a value and whether it expires, whatever its key, encoding or history. Hash fields
/// that expire by `until` are left out.
fn digest_value(entry: &Entry, until: u64) -> String {
    let hash = |parts: &[&[u8]]| -> [u8; 20] {
        let mut sha = Sha256::new();
        for part in parts {
            sha.update((part.len() as u64).to_be_bytes());
            sha.update(part);
        }
        let full = sha.finalize();
        std::array::from_fn(|i| full[i])
    };
    let mut digest = hash(&[entry.value.type_name().as_bytes()]);
    let mut mix = |part: [u8; 20]| {
        for (d, p) in digest.iter_mut().zip(part) {
            *d ^= p;
        }
    };
    match &entry.value {
        Value::Str(_) | Value::Long(_) => {
            if let Some(text) = entry.value.as_str() {
                mix(hash(&[&text.as_bytes()]));
            }
        }
        Value::List(c) => {
            for (i, item) in c.data.iter().enumerate() {
                mix(hash(&[&i.to_be_bytes(), item]));
            }
        }
        Value::Set(c) => c.data.iter().for_each(|m| mix(hash(&[&m]))),
        Value::Hash(c) => {
            for (field, value, at) in LiveHash::new(&c.data, until).iter() {
                mix(match at {
                    0 => hash(&[field, value]),
                    _ => hash(&[field, value, b"expires"]),
                });
            }
        }
        Value::ZSet(c) => {
            for (member, score) in c.data.iter() {
                mix(hash(&[member, &score.to_bits().to_be_bytes()]));
            }
        }
        // As in Redis, what groups know is not part of it.
        Value::Stream(c) => {
            for (id, fields) in c.data.iter() {
                mix(hash(&[&id.to_be_bytes(), fields]));
            }
        }
    }
    if entry.expire_at != 0 {
        mix(hash(&[b"expires"]));
    }
    hex::encode(digest)
}

fn positive(arg: &[u8]) -> Result<u64, CommandError> {
    args::int_from(arg, 0, CommandError::OUT_OF_RANGE_POSITIVE).map(|n| n as u64)
}

fn populate(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let count = positive(args[0])?;
    if count > DEBUG_POPULATE_MAX {
        return Err(CommandError::OUT_OF_RANGE);
    }
    let prefix = args.get(1).copied().unwrap_or(b"key");
    let size = args.get(2).map_or(Ok(0), |size| positive(size))? as usize;
    if size as u64 > x.core.settings.bulk_len_max {
        return Err(CommandError::STRING_TOO_LONG);
    }
    let mut ctx = x.core.ctx(x.session.db);
    let mut key = BytesMut::new();
    for i in 0..count {
        key.clear();
        key.extend_from_slice(prefix);
        key.extend_from_slice(format!(":{i}").as_bytes());
        if ctx.lookup_write(&key).is_some() {
            continue;
        }
        let mut value = format!("value:{i}").into_bytes();
        if size > 0 {
            value.resize(size, 0);
        }
        ctx.apply(Mutation::StrSet {
            db: ctx.db,
            key: &key,
            value: &value,
            expire_at: 0,
        })?;
    }
    x.wait = x.wait.max(ctx.wait);
    out.ok();
    Ok(())
}

fn protocol(kind: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let kind = kind.to_ascii_lowercase();
    match &kind[..] {
        b"string" => out.bulk(b"Hello World"),
        b"integer" => out.int(12345),
        // Redis's test value, which only looks like pi.
        b"double" => out.double(f64::from(3141) / 1000.0),
        b"bignum" => out.big_number("1234567999999999999999999999999999999"),
        b"null" => out.null(),
        b"array" => {
            out.array(3);
            (0..3).for_each(|i| out.int(i));
        }
        b"set" => {
            out.set(3);
            (0..3).for_each(|i| out.int(i));
        }
        b"map" => {
            out.map(3);
            for i in 0..3 {
                out.int(i);
                out.bool(i == 1);
            }
        }
        b"attrib" => {
            if out.attribute(1) {
                out.bulk(b"key-popularity");
                out.array(2);
                out.bulk(b"key:123");
                out.int(90);
            }
            out.bulk(b"Some real reply following the attribute");
        }
        b"push" => {
            if !out.is_resp3() {
                return Err(CommandError::new(
                    "ERR RESP2 is not supported by this command",
                ));
            }
            out.push(2);
            out.bulk(b"server-cpu-usage");
            out.int(42);
            out.bulk(b"Some real reply following the push reply");
        }
        b"true" => out.bool(true),
        b"false" => out.bool(false),
        b"verbatim" => out.verbatim(*b"txt", b"This is a verbatim\nstring"),
        _ => {
            return Err(CommandError::new(
                "ERR Wrong protocol type name. Please use one of the following: string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false",
            ));
        }
    }
    Ok(())
}

/// A table's line in HTSTATS.
fn table_stats(elements: usize) -> String {
    if elements == 0 {
        return "Hash table 0 stats (main hash table):\nNo stats available for empty dictionaries\n"
            .into();
    }
    format!(
        "Hash table 0 stats (main hash table):\n table size: {}\n number of elements: {elements}\n",
        elements.next_power_of_two()
    )
}

fn htstats(x: &mut Exec<'_>, db: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let db = args::int(db)?;
    let db = u32::try_from(db)
        .ok()
        .filter(|&db| db < x.core.ks.selectable())
        .ok_or(CommandError::new("ERR Out of range database"))?;
    let db = x.core.ks.db_size(db);
    let text = format!(
        "[Dictionary HT]\n{}[Expires HT]\n{}",
        table_stats(db.keys),
        table_stats(db.expiring)
    );
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn htstats_key(x: &mut Exec<'_>, key: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let value = &entry(x, key)?.value;
    if !matches!(value.encoding(), "hashtable" | "skiplist") {
        return Err(CommandError::new(
            "ERR The value stored at the specified key is not represented using an hash table",
        ));
    }
    out.verbatim(*b"txt", table_stats(value.elements()).as_bytes());
    Ok(())
}

fn help(out: &mut ReplyBuffer) {
    help::reply(
        out,
        "DEBUG",
        &[
            (
                "CHANGE-REPL-ID",
                "Accepted for compatibility; has no effect.",
            ),
            ("DIGEST", "Show a digest of the whole data set."),
            (
                "DIGEST-VALUE <key> [<key> ...]",
                "Show a digest of each key's value.",
            ),
            ("ERROR <string>", "Reply with <string> as an error."),
            (
                "HTSTATS <dbid> [full]",
                "Show the sizes of a database's hash tables.",
            ),
            (
                "HTSTATS-KEY <key> [full]",
                "Show the size of a value's hash table.",
            ),
            (
                "LISTPACK <key>",
                "Check that the value is encoded as a listpack.",
            ),
            ("LOADAOF", "Same as RELOAD."),
            ("LOG <message>", "Write to the node's log."),
            ("OBJECT <key>", "Show how a value is stored."),
            (
                "POPULATE <count> [<prefix>] [<size>]",
                "Create <count> string keys.",
            ),
            ("PROTOCOL <type>", "Send a sample reply of the given type."),
            (
                "QUICKLIST <key> [<0|1>]",
                "Check that the value is encoded as a quicklist.",
            ),
            (
                "QUICKLIST-PACKED-THRESHOLD <size>",
                "Accepted for compatibility; has no effect.",
            ),
            (
                "RELOAD [option ...]",
                "Discard the data in memory and reload it from the store and the log.",
            ),
            (
                "SDSLEN <key>",
                "Show the lengths of a key and its string value.",
            ),
            (
                "SET-ACTIVE-EXPIRE <0|1>",
                "Turn background deletion of expired keys off or on.",
            ),
            ("SLEEP <seconds>", "Stop serving clients for <seconds>."),
        ],
    );
}
