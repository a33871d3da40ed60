//! The DEBUG command, which test suites use to inspect, sleep and reload. It is restricted unless
//! the node was started for development.
//!
//! Switches for Redis internals that Pontoon does not have are accepted and ignored.

use std::sync::atomic::Ordering::Relaxed;

use bytes::BytesMut;
use sha2::{Digest, Sha256};

use pontoon_common::limits::OPERATOR_REPLY_LEN_MAX;
use pontoon_engine::EngineState;
use pontoon_engine::command::args::{self, is};
use pontoon_engine::command::hash::LiveHash;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Entry, ValueRef, evict};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use super::config;
use crate::dispatch::sleep::parse_sleep;
use crate::dispatch::{Exec, Handler};
use crate::limits::{DEBUG_POPULATE_MAX, DEBUG_SLEEP_LOCKED_MAX};
use crate::shards;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[("debug", debug)];

/// The subcommands that reveal the state of keys. Their replies wait until earlier writes are
/// committed.
const DATA_SUBCOMMANDS: [&str; 8] = [
    "digest",
    "digest-value",
    "htstats",
    "htstats-key",
    "listpack",
    "object",
    "quicklist",
    "sdslen",
];

fn debug(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let sub = args[1].to_ascii_lowercase();
    let sub = String::from_utf8_lossy(&sub);
    if DATA_SUBCOMMANDS.contains(&&*sub) {
        exec.wait = exec.wait.max(exec.core.gate.all());
    }

    match (&*sub, args.len()) {
        ("help", 2) => help(out),
        ("sleep", 3) => {
            // EXEC must not be interrupted, so it sleeps briefly while holding the engine lock.
            if exec.session.execution.is_nested {
                std::thread::sleep(parse_sleep(args[2]).min(DEBUG_SLEEP_LOCKED_MAX));
            }
            out.ok();
        }
        ("reload", _) => return reload(exec, &args[2..], out),
        ("loadaof", 2) => return reload(exec, &[], out),
        ("object", 3) => return object(exec, args[2], out),
        ("sdslen", 3) => return sdslen(exec, args[2], out),
        ("listpack", 3) => return check_encoding(exec, args[2], "listpack", "Listpack", out),
        ("quicklist", 3 | 4) => {
            return check_encoding(exec, args[2], "quicklist", "Quicklist", out);
        }
        ("set-active-expire", 3) => {
            exec.core.settings.active_expire = parse_flag(args[2]);
            out.ok();
        }
        ("rules", 2) if exec.session.login.is_admin => return rules(exec, out),
        ("correct-clock", 2) if exec.session.login.is_admin => return correct_clock(exec, out),
        ("group", 3) if exec.session.login.is_admin => {
            return crate::dropin::request_operation(exec, args[2]);
        }
        ("digest", 2) => {
            let digest = exec.core.ks.digest_without_version();
            out.simple(&format!("{digest:040x}"));
        }
        ("digest-value", _) => {
            out.array(args.len() - 2);
            let until = exec.core.ctx(exec.session.db).expired_until();
            for key in &args[2..] {
                exec.core.ks.drop_unpacked();
                let entry = exec.core.ks.entry_ref(exec.session.db, key);
                let is_emptied = |e: &Entry| e.value().as_hash().is_some_and(|h| h.all_due(until));
                let entry = entry.filter(|e| !is_emptied(e));
                let digest = entry.map(|e| digest_value(e, until));
                out.simple(&digest.unwrap_or_else(|| "0".repeat(40)));
            }
        }
        ("populate", _) if Ownership::of(&exec.core.ks.system).is_some() => {
            return Err(shards::UNSUPPORTED);
        }
        ("populate", 3..=5) => return populate(exec, &args[2..], out),
        ("protocol", 3) => return protocol(args[2], out),
        ("set-disable-deny-scripts", 3) => {
            let allowed = &exec.server.live.debug_in_scripts;
            allowed.store(parse_flag(args[2]), Relaxed);
            out.ok();
        }
        ("error", 3) => {
            exec.server.stats.count_error(args[2]);
            out.error_bytes(args[2]);
        }
        ("log", 3) => {
            tracing::warn!("DEBUG LOG: {}", String::from_utf8_lossy(args[2]));
            out.ok();
        }
        ("htstats", 3..) => return htstats(exec, args[2], out),
        ("htstats-key", 3..) => return htstats_key(exec, args[2], out),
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
            let limit = crate::client_eviction::memory_limit(&exec.core.settings);
            let limit = limit.ok_or(CommandError::new("ERR maxmemory-clients is disabled."))?;
            let clients = exec.server.clients.list();
            let held: usize = clients.iter().map(|client| client.memory()).sum();
            let text = format!("{} clients hold {held} of {limit} bytes\n", clients.len());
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

/// Handles DEBUG CORRECT-CLOCK, which only admin sessions may run. Replies with the step in
/// milliseconds. Like every reply, this one waits for the commit of the changed system table.
fn correct_clock(exec: &mut Exec<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    // The clock keeps a copy of the offset, which a transaction's rollback would not restore.
    if exec.session.execution.is_nested || exec.session.execution.in_script {
        return Err(CommandError::new(
            "ERR DEBUG CORRECT-CLOCK cannot run in a transaction or script",
        ));
    }

    let step_ms = crate::clock_correction::correct(exec.server, exec.core)?;
    if step_ms != 0 {
        exec.require_commit();
    }
    out.int(step_ms);
    Ok(())
}

/// Handles DEBUG RULES, which only admin sessions may run. Replies with the cluster id, the term
/// and index of the last applied entry, and the stored form of all users and settings. The console
/// keeps a copy of the users and settings for restores.
fn rules(exec: &mut Exec<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if !exec.leading() {
        return Err(CommandError::new("TRYAGAIN this node is not the primary"));
    }

    let (index, term) = exec.core.applied;
    let cluster_id = exec.server.view.borrow().cluster_id.clone();
    let position = [term.cast_signed(), index.cast_signed()];
    write_rules(exec, &cluster_id, &position, out)
}

pub(crate) const RULE_TABLES: [Table; 2] = [Table::Users, Table::Settings];
/// Maximum total bytes of users and settings in a reply. It is half of the admin client's reply
/// limit, which leaves room for names and framing.
pub(crate) const RULES_LEN_MAX: usize = OPERATOR_REPLY_LEN_MAX / 2;

/// The total bytes of users and settings.
pub(crate) fn rules_len(core: &EngineState) -> usize {
    let sizes = RULE_TABLES.map(|table| core.ks.system.table(table).size().1);
    sizes.iter().sum()
}

/// Replies with an array of `label`, the `numbers`, and the tables of users and settings.
pub(crate) fn write_rules(
    exec: &Exec<'_>,
    label: &str,
    numbers: &[i64],
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if rules_len(exec.core) > RULES_LEN_MAX {
        return Err(CommandError::text(format!(
            "ERR users and settings exceed {RULES_LEN_MAX} bytes; shorten the users' rules"
        )));
    }

    let tables = RULE_TABLES.map(|table| exec.core.ks.system.table(table));
    out.array(1 + numbers.len() + tables.len());
    out.bulk(label.as_bytes());
    for number in numbers {
        out.int(*number);
    }
    for table in tables {
        out.array(2 * table.size().0);
        for (name, value) in table.iter() {
            out.bulk(name);
            out.bulk(value);
        }
    }
    Ok(())
}

/// Parses a flag as Redis does with `atoi`: any number but zero is true.
fn parse_flag(arg: &[u8]) -> bool {
    number::parse_i64(arg).unwrap_or(0) != 0
}

fn reload(
    exec: &mut Exec<'_>,
    options: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    for option in options {
        if !["merge", "noflush", "nosave"].iter().any(|o| is(option, o)) {
            return Err(CommandError::new(
                "ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.",
            ));
        }
    }

    let has = |option| options.iter().any(|o| is(o, option));
    // With NOFLUSH, Redis loads the dump over the existing data, which fails without MERGE.
    let has_data =
        !exec.core.ks.is_empty() || exec.core.ks.system.table(Table::Libraries).size().0 > 0;
    if has("noflush") && !has("merge") && has_data {
        return Err(CommandError::new(
            "ERR Error trying to load the RDB dump, check server logs.",
        ));
    }

    if let Some(requested) = crate::dropin::request_reload(exec) {
        return requested;
    }
    (exec.server.reload)().map_err(|reason| CommandError::text(format!("ERR {reason}")))?;
    out.ok();
    Ok(())
}

/// Returns the entry of a key, expired or not.
fn entry<'a>(exec: &'a Exec<'_>, key: &[u8]) -> Result<&'a Entry, CommandError> {
    exec.core
        .ks
        .entry_ref(exec.session.db, key)
        .ok_or(CommandError::NO_KEY)
}

fn object(exec: &mut Exec<'_>, key: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let now = exec.core.now_ms();
    let found = entry(exec, key)?;
    let extra = match found.value() {
        ValueRef::List(collection) if collection.encoding() == "quicklist" => format!(
            " ql_listpack_max:{} ql_compressed:0 ql_uncompressed_size:{}",
            exec.core.ks.limits.list_max_listpack_size,
            collection.heap_bytes()
        ),
        _ => String::new(),
    };

    // Report the value's memory address as 0x0. The real one would reveal the process's memory
    // layout.
    let text = format!(
        "Value at:0x0 refcount:1 encoding:{} serializedlength:{} lru:{} lru_seconds_idle:{}{extra}",
        found.value().encoding(),
        found.value_bytes(),
        found.access,
        evict::idle_seconds(found.access, now),
    );
    out.simple(&text);
    Ok(())
}

fn sdslen(exec: &mut Exec<'_>, key: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let found = entry(exec, key)?;
    let Some(text) = found.value().as_str().filter(|s| s.as_int().is_none()) else {
        return Err(CommandError::new("ERR Not an sds encoded string."));
    };

    let line = format!(
        "key_sds_len:{}, key_sds_avail:0, key_zmalloc: {}, val_sds_len:{}, val_sds_avail:0, val_zmalloc: {}",
        key.len(),
        key.len(),
        text.len(),
        found.value_bytes(),
    );
    out.simple(&line);
    Ok(())
}

/// Handles DEBUG LISTPACK and DEBUG QUICKLIST. Redis prints the value's structure to stdout;
/// Pontoon only checks that the value has the expected encoding.
fn check_encoding(
    exec: &mut Exec<'_>,
    key: &[u8],
    encoding: &str,
    title: &str,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if entry(exec, key)?.value().encoding() != encoding {
        return Err(CommandError::text(format!(
            "ERR Not a {encoding} encoded object."
        )));
    }
    out.simple(&format!("{title} structure printed on stdout"));
    Ok(())
}

/// Computes a digest of a value and of whether its key has an expiry time. The digest does not
/// depend on the key's name, the encoding or the order of writes. Hash fields that expire by
/// `until` are left out.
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

    let mut digest = hash(&[entry.value().type_name().as_bytes()]);
    let mut mix = |part: [u8; 20]| {
        for (d, p) in digest.iter_mut().zip(part) {
            *d ^= p;
        }
    };

    match entry.value() {
        ValueRef::Str(text) => mix(hash(&[&text.as_bytes()])),
        // A document's stored bytes depend on its past edits, but its fingerprint does not.
        ValueRef::Module(_) => mix(hash(&[&entry.value().fingerprint()])),
        ValueRef::List(collection) => {
            for (i, item) in collection.iter().enumerate() {
                mix(hash(&[&i.to_be_bytes(), item]));
            }
        }
        ValueRef::Set(collection) => collection.iter().for_each(|m| mix(hash(&[&m]))),
        ValueRef::Hash(collection) => {
            for (field, value, at) in LiveHash::new(collection, until).iter() {
                mix(match at {
                    0 => hash(&[field, value]),
                    _ => hash(&[field, value, b"expires"]),
                });
            }
        }
        ValueRef::ZSet(collection) => {
            for (member, score) in collection.iter() {
                mix(hash(&[member, &score.to_bits().to_be_bytes()]));
            }
        }
        // As in Redis, consumer groups are not part of the digest.
        ValueRef::Stream(collection) => {
            for (id, fields) in collection.iter() {
                mix(hash(&[&id.to_be_bytes(), fields]));
            }
        }
    }

    if entry.expire_at != 0 {
        mix(hash(&[b"expires"]));
    }
    hex::encode(digest)
}

fn parse_positive(arg: &[u8]) -> Result<u64, CommandError> {
    args::int_from(arg, 0, CommandError::OUT_OF_RANGE_POSITIVE).map(|n| n as u64)
}

fn populate(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let count = parse_positive(args[0])?;
    if count > DEBUG_POPULATE_MAX {
        return Err(CommandError::OUT_OF_RANGE);
    }
    let prefix = args.get(1).copied().unwrap_or(b"key");
    let size = args.get(2).map_or(Ok(0), |size| parse_positive(size))? as usize;
    if size as u64 > exec.core.settings.bulk_len_max {
        return Err(CommandError::STRING_TOO_LONG);
    }

    let mut ctx = exec.core.ctx(exec.session.db);
    let mut key = BytesMut::new();
    for i in 0..count {
        key.clear();
        key.extend_from_slice(prefix);
        key.extend_from_slice(format!(":{i}").as_bytes());
        if ctx.entry_write(&key).is_some() {
            continue;
        }

        let mut value = format!("value:{i}").into_bytes();
        if size > 0 {
            value.resize(size, 0);
        }
        ctx.mutate(Mutation::StrSet {
            db: ctx.db,
            key: &key,
            value: &value,
            expire_at: 0,
        })?;
    }

    exec.wait = exec.wait.max(ctx.wait);
    out.ok();
    Ok(())
}

fn protocol(kind: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let kind = kind.to_ascii_lowercase();
    match &kind[..] {
        b"string" => out.bulk(b"Hello World"),
        b"integer" => out.int(12345),
        // Redis replies with 3.141. It is computed here because, as a literal, it looks like an
        // imprecise pi.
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

/// Formats the DEBUG HTSTATS text for a hash table with this number of elements.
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

fn htstats(exec: &mut Exec<'_>, db: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let db = args::int(db)?;
    let db = u32::try_from(db)
        .ok()
        .filter(|&db| db < exec.core.ks.selectable())
        .ok_or(CommandError::new("ERR Out of range database"))?;

    let db = exec.core.ks.db_size(db);
    let text = format!(
        "[Dictionary HT]\n{}[Expires HT]\n{}",
        table_stats(db.keys),
        table_stats(db.expiring)
    );
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn htstats_key(exec: &mut Exec<'_>, key: &[u8], out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let value = entry(exec, key)?.value();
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
