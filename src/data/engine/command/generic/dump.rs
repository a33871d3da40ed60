//! DUMP and RESTORE, with the payload formats of Redis and Valkey.
//!
//! A payload is decoded completely before anything is changed, so an invalid one changes nothing.
//! As in Redis and Valkey, RESTORE also restores hash fields that are past their expiry time;
//! normal expiry then deletes them.

use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::rdb::{self, ValueRef, kind, payload, target};
use pontoon_keyspace::types::{Limits, Stream};
use pontoon_keyspace::{Entry, evict};
use pontoon_resp::ReplyBuffer;

use crate::command::args as arg;
use crate::command::hash::LiveHash;
use crate::command::settings::notify;
use crate::command::table::{Command, command};
use crate::command::{Args, CommandError, Ctx, Cursor};

const BUSY_KEY: CommandError = CommandError::new("BUSYKEY Target key name already exists.");
const WRONG_FOOTER: CommandError =
    CommandError::new("ERR DUMP payload version or checksum are wrong");
const BAD_FORMAT: CommandError = CommandError::new("ERR Bad data format");
const TTL: CommandError = CommandError::new("ERR Invalid TTL value, must be >= 0");
const IDLE_TIME: CommandError = CommandError::new("ERR Invalid IDLETIME value, must be >= 0");
const FREQ: CommandError = CommandError::new("ERR Invalid FREQ value, must be >= 0 and <= 255");

/// Whether there is memory to encode a key's payload, and to copy it into the reply.
fn fits_dump(entry: &Entry, offset: ClockOffset) -> bool {
    let value = entry.value();
    let copies = 2 + usize::from(offset.changes(value));
    let scratch_len = rdb::module::scratch_len(value);
    pontoon_common::memory::fits_scratch(scratch_len + copies * entry.bytes() as usize)
}

pub(super) const DUMP: Command = command! {
    name: "dump",
    summary: "Serializes a value for RESTORE.",
    arguments: "key",
    arity: 2,
    group: Generic,
    since: "2.6.0",
    flags: READONLY,
    categories: KEYSPACE,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [one(1, RO | ACCESS)],
    run: dump,
};

pub(super) fn dump(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let limits = ctx.ks.limits;
    let until = ctx.expired_until();
    let offset = ctx.clock_offset();
    let encode = |value: ValueRef<'_>| {
        let converted = offset.value_to_cluster(value);
        payload::encode(converted.as_ref().map_or(value, rdb::Value::view), &limits)
    };

    match ctx.entry(args[1]) {
        Some(entry) if !fits_dump(entry, offset) => {
            return Err(CommandError::NO_MEMORY_FOR_REPLY);
        }
        Some(entry) => out.bulk(&match entry.value() {
            ValueRef::Hash(hash) => {
                let live = LiveHash::new(hash, until).to_hash(&limits);
                encode(ValueRef::Hash(&live))
            }
            value => encode(value),
        }),
        None => out.null(),
    }
    Ok(())
}

/// The options of RESTORE.
#[derive(Default)]
struct Options {
    replace: bool,
    absolute: bool,
    idle_seconds: Option<u64>,
    freq: Option<u8>,
}

impl Options {
    fn parse(args: Args<'_>) -> Result<Options, CommandError> {
        let mut options = Options::default();
        let mut cursor = Cursor::from(args, 4);
        while !cursor.is_empty() {
            if cursor.keyword("replace") {
                options.replace = true;
            } else if cursor.keyword("absttl") {
                options.absolute = true;
            } else if cursor.left() >= 2 && options.freq.is_none() && cursor.keyword("idletime") {
                let seconds = cursor.int()?;
                options.idle_seconds = Some(u64::try_from(seconds).map_err(|_| IDLE_TIME)?);
            } else if cursor.left() >= 2 && options.idle_seconds.is_none() && cursor.keyword("freq")
            {
                options.freq = Some(u8::try_from(cursor.int()?).map_err(|_| FREQ)?);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(options)
    }
}

/// Sets a restored key's idle time or access frequency, whichever the eviction policy uses.
pub fn used(
    (db, key): (u32, &[u8]),
    idle_seconds: Option<u64>,
    freq: Option<u8>,
    ctx: &mut Ctx<'_>,
) {
    if let Some(access) = access_of(idle_seconds, freq, ctx) {
        ctx.ks.update_access(db, key, |word| *word = access);
    }
}

/// Returns the eviction state that [`used`] sets, if any.
pub fn access_of(idle_seconds: Option<u64>, freq: Option<u8>, ctx: &Ctx<'_>) -> Option<u32> {
    let now = ctx.now;
    let settings = &ctx.settings.eviction;
    if settings.policy.is_lfu() {
        freq.map(|freq| evict::with_frequency(ctx.ks, freq, now, settings))
    } else {
        idle_seconds.map(|idle| evict::lru_clock(now.saturating_sub(idle.saturating_mul(1000))))
    }
}

pub(super) const RESTORE: Command = command! {
    name: "restore",
    summary: "Creates a key from a value that DUMP serialized.",
    arguments: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
    arity: -4,
    group: Generic,
    since: "2.6.0",
    flags: WRITE | DENYOOM,
    categories: DANGEROUS | KEYSPACE,
    keys: [one(1, OW | UPDATE)],
    run: restore,
};

pub(super) const RESTORE_ASKING: Command = command! {
    name: "restore-asking",
    summary: "Like RESTORE, for a slot that is being imported.",
    arguments: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
    arity: -4,
    group: Server,
    since: "3.0.0",
    flags: WRITE | DENYOOM | ASKING | SYSCMD,
    categories: DANGEROUS | KEYSPACE,
    keys: [one(1, OW | UPDATE)],
    run: restore,
};

pub(super) fn restore(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let options = Options::parse(args)?;
    let db = ctx.db;
    let key = args[1];
    let exists = ctx.entry_write(key).is_some();
    if exists && !options.replace {
        return Err(BUSY_KEY);
    }

    let ttl = u64::try_from(arg::int(args[2])?).map_err(|_| TTL)?;
    let (rdb_version, body) = payload::strip_footer(args[3])
        .filter(|(rdb_version, _)| payload::is_known(*rdb_version))
        .ok_or(WRONG_FOOTER)?;

    // Every payload is validated. The setting only controls the INFO counter.
    let sanitize = ctx.settings.shown.get("sanitize-dump-payload");
    let packed = |k: &u8| *k == kind::SET_INTSET || *k >= kind::STREAM;
    if sanitize.is_some_and(|v| v != "no") && body.first().is_some_and(packed) {
        ctx.stats.sanitized += 1;
    }

    let limits = ctx.ks.limits;
    let decoded = payload::read_body(rdb_version, body, &limits);
    let value = decoded.map_err(|error| decoding_failed(&error))?.value;
    if let Some((_, value)) = value.view().module_value() {
        ctx.require_cluster_version(Mutation::ModuleSet { db, key, value }.min_version())?;
    }

    // Like the times in the payload, `expire_at` is in cluster time.
    let offset = ctx.clock_offset();
    let now = offset.to_cluster(ctx.now);
    let expire_at = match ttl {
        0 => 0,
        ttl if options.absolute => ttl,
        ttl => now.saturating_add(ttl).min(i64::MAX as u64),
    };
    let is_past = ctx.is_past(offset.to_internal(expire_at));
    let is_newer = value.view().needs_version_2();
    if is_newer && !is_past {
        ctx.require_cluster_version(match value {
            rdb::Value::Hash(_) => version::FIELD_EXPIRY,
            _ => version::UNOWNED_PENDING,
        })?;
    }

    if exists {
        ctx.mutate(Mutation::Del { db, key })?;
        // Redis raises a `new` notification for the replacement.
        ctx.deleted = None;
    }
    if is_past {
        if exists {
            ctx.notify(notify::GENERIC, "del", key);
        }
        out.ok();
        return Ok(());
    }

    let is_rewritten = ctx.record.on && (is_newer || rdb_version > target::REDIS_5);
    let portable = is_rewritten.then(|| portable_payload(value.view(), &limits));
    ctx.put_value(key, value, expire_at)?;
    used((db, key), options.idle_seconds, options.freq, ctx);
    ctx.notify(notify::GENERIC, "restore", key);
    match portable {
        Some(Some(payload)) => {
            let relative_expiry = (ttl != 0 && !options.absolute).then_some(expire_at);
            propagate_with(ctx, args, &payload, relative_expiry);
        }
        Some(None) => ctx.propagate_changes(),
        None => {}
    }

    out.ok();
    Ok(())
}

fn decoding_failed(error: &rdb::Error) -> CommandError {
    match error {
        rdb::Error::RefusedModuleValue { reason, .. } => {
            CommandError::text(format!("ERR Bad data format: {reason}"))
        }
        _ if rdb::budget::is_refusal(error) => CommandError::NO_MEMORY,
        _ => BAD_FORMAT,
    }
}

/// Encodes a value whose original payload is too new for some Redis replicas. Returns `None` if
/// they need plain commands: Redis and Valkey have the same commands for field expiry, but
/// incompatible payload formats for it.
fn portable_payload(value: ValueRef<'_>, limits: &Limits) -> Option<Vec<u8>> {
    let has_expiring_fields = value.as_hash().is_some_and(|hash| hash.expiring() > 0);
    (!has_expiring_fields).then(|| target::oldest_payload(value, limits))
}

/// Sends Redis replicas the request with another `payload`. `expire_at` replaces a relative TTL.
fn propagate_with(ctx: &mut Ctx<'_>, args: Args<'_>, payload: &[u8], expire_at: Option<u64>) {
    let expire_at = expire_at.map(|at| at.to_string());
    let mut words = args.to_vec();
    words[3] = payload;
    if let Some(at) = &expire_at {
        words[2] = at.as_bytes();
        words.push(b"ABSTTL");
    }
    ctx.propagate_as(&words);
}

/// Calls `apply` with each of the mutations that create `key` with the given value. The key must
/// not exist yet. An `expire_at` of 0 means no expiry.
///
/// # Errors
/// Returns the first error from `apply`.
pub fn build<E>(
    (db, key): (u32, &[u8]),
    value: ValueRef<'_>,
    expire_at: u64,
    apply: &mut impl FnMut(Mutation<'_>) -> Result<(), E>,
) -> Result<(), E> {
    match value {
        ValueRef::Module(value) => {
            let value = value.as_bytes();
            apply(Mutation::ModuleSet { db, key, value })?;
        }
        ValueRef::Str(string) => {
            return apply(Mutation::StrSet {
                db,
                key,
                value: &string.as_bytes(),
                expire_at,
            });
        }
        ValueRef::List(list) => {
            for value in list.iter() {
                let front = false;
                apply(Mutation::ListPush {
                    db,
                    key,
                    front,
                    value,
                })?;
            }
        }
        ValueRef::Set(set) => {
            for member in set.iter() {
                let member = &*member;
                apply(Mutation::SetAdd { db, key, member })?;
            }
        }
        ValueRef::Hash(hash) => {
            for (field, value) in hash.iter() {
                apply(Mutation::HashSet {
                    db,
                    key,
                    field,
                    value,
                })?;
            }
            for (field, _, at) in hash.iter_with_expiry().filter(|(_, _, at)| *at != 0) {
                apply(Mutation::HashExpire { db, key, field, at })?;
            }
        }
        ValueRef::ZSet(zset) => {
            for (member, score) in zset.iter() {
                apply(Mutation::ZSetAdd {
                    db,
                    key,
                    member,
                    score,
                })?;
            }
        }
        ValueRef::Stream(stream) => build_stream((db, key), stream, apply)?,
    }

    if expire_at != 0 {
        let at = expire_at;
        apply(Mutation::Expire { db, key, at })?;
    }
    Ok(())
}

/// Calls `apply` with each of the mutations that create a stream and its consumer groups.
/// `StreamSet`, which sets the last ID and the counters, follows the entries because adding entries
/// changes those values. It also creates the stream if there are no entries.
pub fn build_stream<E>(
    (db, key): (u32, &[u8]),
    stream: &Stream,
    apply: &mut impl FnMut(Mutation<'_>) -> Result<(), E>,
) -> Result<(), E> {
    for (id, fields) in stream.iter() {
        apply(Mutation::StreamAdd {
            db,
            key,
            id,
            fields,
        })?;
    }

    apply(Mutation::StreamSet {
        db,
        key,
        last: stream.header.last,
        max_deleted: stream.header.max_deleted,
        added: stream.header.added,
    })?;

    for (name, group) in stream.groups() {
        apply(Mutation::StreamGroup {
            db,
            key,
            group: name,
            last: group.last,
            read: group.read,
        })?;

        for (consumer, times) in &group.consumers {
            apply(Mutation::StreamConsumer {
                db,
                key,
                group: name,
                consumer,
                seen: times.seen,
                active: times.active,
            })?;
        }

        for (&id, pending) in &group.pending {
            if stream.is_released(name, id) {
                continue;
            }
            apply(Mutation::StreamPending {
                db,
                key,
                group: name,
                consumer: &pending.consumer,
                id,
                time: pending.time,
                count: pending.count,
            })?;
        }

        for id in stream.released(name) {
            apply(Mutation::StreamNack {
                db,
                key,
                group: name,
                id,
                count: group.pending.get(&id).map_or(0, |pending| pending.count),
            })?;
        }
    }
    Ok(())
}
