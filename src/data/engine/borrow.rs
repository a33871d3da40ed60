//! Lets one shard run a command on the values of others. The owners [`lend`] the values, and that
//! shard [`install`]s them tentatively, runs the command, and [`divide`]s its changes among them.
//!
//! Invariants: a mutation that applies to a lent value or an outline also applies to the original,
//! which is locked meanwhile. Times travel as cluster time, because each shard has its own offset.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;

use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::{Reader, Writer, get_bytes, get_u64, put_bytes, put_u64};
use pontoon_keyspace::shard::{Ownership, is_protected};
use pontoon_keyspace::{KeyRef, Keyspace, ValueRef};
use pontoon_resp::slot;

use crate::EngineState;
use crate::command::batch::Event;
use crate::command::generic::{build, sort};
use crate::command::{Args, CommandError, Ctx};
use crate::transactions::tentative::{self, Changes};

/// The most that one command can borrow. A value weighs its memory in bytes, but at least
/// `ELEMENT_WEIGHT` for each element, which limits the time under the engine's lock.
pub const WEIGHT_MAX: usize = 8 << 20;
const ELEMENT_WEIGHT: usize = 64;
/// The most names of keyspace events that are accepted from other shards.
const EVENT_NAMES_MAX: usize = 512;

pub const TOO_LARGE: CommandError = CommandError::new(
    "CROSSSLOT the request exceeds the limit of 8 MiB or 131072 elements that can travel between \
     shards; nothing was changed: give its keys a common hash tag",
);
pub const MALFORMED: CommandError =
    CommandError::new("ERR another shard has sent a malformed part of a transaction");

/// A lower bound of a value's weight, for which it need not be read.
pub fn weight_of(keyspace: &Keyspace, db: u32, key: &[u8]) -> usize {
    keyspace.key(db, key).map_or(0, |key| {
        let by_length = key
            .string_len()
            .unwrap_or_else(|| element_count(key) * ELEMENT_WEIGHT);
        by_length.max(key.bytes() as usize)
    })
}

fn element_count(key: KeyRef<'_>) -> usize {
    if !matches!(key.type_name(), "list" | "set" | "hash" | "zset" | "stream") {
        return 0;
    }

    key.cold_len().unwrap_or_else(|| {
        key.with_entry(|entry| match entry.value() {
            ValueRef::List(list) => list.len(),
            ValueRef::Set(set) => set.len(),
            ValueRef::Hash(hash) => hash.len(),
            ValueRef::ZSet(zset) => zset.len(),
            ValueRef::Stream(stream) => stream.len(),
            _ => 0,
        })
    })
}

/// Returns the weight of the values of `keys`, and the mutations that create them. Those are
/// omitted if the weight exceeds [`WEIGHT_MAX`].
pub fn lend(ctx: &mut Ctx<'_>, keys: Args<'_>) -> (usize, Writer) {
    let offset = ctx.clock_offset();
    let mut values = Writer::default();
    let mut weight = 0;

    for key in keys {
        delete_if_expired(ctx, key);
        let key = (ctx.db, *key);
        if put_value(ctx.ks, key, key, offset, &mut weight, &mut values).is_err() {
            return (weight, Writer::default());
        }
    }
    (weight, values)
}

/// Returns the mutations that create small stand-ins for the values of `keys`. Each has the expiry
/// time of the original, and is a list or set if that is. A set has `member` if the original does.
pub fn outline(ctx: &mut Ctx<'_>, keys: Args<'_>, member: &[u8]) -> Writer {
    let mut outlines = Writer::default();
    let db = ctx.db;

    for key in keys {
        delete_if_expired(ctx, key);
        let Some(stored) = ctx.ks.key(db, key) else {
            continue;
        };

        let creation = match stored.type_name() {
            "list" => Mutation::ListPush {
                db,
                key,
                front: false,
                value: b"",
            },
            "set" => {
                let is_member = stored.with_entry(|entry| {
                    entry
                        .value()
                        .as_set()
                        .is_some_and(|set| set.contains(member))
                });
                let other: &[u8] = if member == b"a" { b"b" } else { b"a" };
                let member = if is_member { member } else { other };
                Mutation::SetAdd { db, key, member }
            }
            _ => Mutation::StrSet {
                db,
                key,
                expire_at: 0,
                value: b"",
            },
        };
        creation.append_to(&mut outlines);

        let at = ctx.clock_offset().to_cluster(stored.expire_at());
        if at != 0 {
            Mutation::Expire { db, key, at }.append_to(&mut outlines);
        }
    }
    outlines
}

/// A lookup alone deletes only some fields of a hash whose fields have all expired.
fn delete_if_expired(ctx: &mut Ctx<'_>, key: &[u8]) {
    if ctx.locate(key).is_none() && ctx.ks.key(ctx.db, key).is_some() {
        ctx.expire_now(ctx.db, key);
    }
}

/// Appends the mutations that create `destination` with the value of `key`, and adds to `weight`.
/// Fails once that is too much.
fn put_value(
    keyspace: &Keyspace,
    (db, key): (u32, &[u8]),
    destination: (u32, &[u8]),
    offset: ClockOffset,
    weight: &mut usize,
    out: &mut Writer,
) -> Result<(), CommandError> {
    let Some(stored) = keyspace.key(db, key) else {
        return Ok(());
    };
    let mut by_elements = *weight;
    *weight += weight_of(keyspace, db, key);
    check_weight(*weight)?;

    stored.with_entry(|entry| {
        build(
            destination,
            entry.value(),
            entry.expire_at,
            &mut |mutation| {
                offset.mutation_to_cluster(mutation).append_to(out);
                by_elements += ELEMENT_WEIGHT;
                *weight = by_elements.max(*weight);
                check_weight(*weight)
            },
        )
    })
}

fn check_weight(weight: usize) -> Result<(), CommandError> {
    if weight > WEIGHT_MAX {
        return Err(TOO_LARGE);
    }
    Ok(())
}

/// Creates the borrowed `values`, within a tentative run. The rest of the borrowed `keys` become
/// absent, although a move of slots may have left copies of them here.
pub fn install(
    state: &mut EngineState,
    db: u32,
    keys: Args<'_>,
    values: &[u8],
) -> Result<(), CommandError> {
    let mut ctx = state.ctx(db);
    // These changes are always undone, so a standby region can make them for a read.
    ctx.standby = false;
    for key in keys {
        if ctx.ks.key(db, key).is_some() {
            ctx.mutate(Mutation::Del { db, key })?;
        }
    }

    let offset = ctx.clock_offset();
    for mutation in Reader::new(values) {
        ctx.mutate(offset.mutation_to_internal(mutation.map_err(|_| MALFORMED)?))?;
    }
    Ok(())
}

/// Applies a rename or copy. If only one of its keys is in a slot that is being moved, it is logged
/// as the value that it produces, because the target lacks the other key. The move starts again if
/// that value is too large.
pub(crate) fn transfer(ctx: &mut Ctx<'_>, mutation: Mutation<'_>) -> Result<(), CommandError> {
    let (Mutation::Rename { db, key, to_db, to } | Mutation::Copy { db, key, to_db, to }) =
        mutation
    else {
        return ctx.mutate(mutation);
    };
    let leaves_move = Ownership::of(&ctx.ks.system)
        .is_some_and(|own| own.map.is_moving(slot::of(key)) != own.map.is_moving(slot::of(to)));
    // A single mutation is refused as a whole.
    if !leaves_move || is_protected(ctx.ks, key) || is_protected(ctx.ks, to) {
        return ctx.mutate(mutation);
    }

    let mut value = Writer::default();
    if put_value(
        ctx.ks,
        (db, key),
        (to_db, to),
        ClockOffset::default(),
        &mut 0,
        &mut value,
    )
    .is_err()
    {
        return ctx.mutate(mutation);
    }

    if ctx.ks.key(to_db, to).is_some() {
        ctx.mutate(Mutation::Del { db: to_db, key: to })?;
        // The replacement counts as a new key.
        ctx.deleted = None;
    }
    for creation in Reader::new(value.bytes()).map_while(Result::ok) {
        ctx.mutate(creation)?;
    }
    if matches!(mutation, Mutation::Rename { .. }) {
        ctx.mutate(Mutation::Del { db, key })?;
    }
    Ok(())
}

/// Visits the keys that the patterns of a SORT request form, until `visit` fails.
pub fn visit_pattern_keys(
    state: &mut EngineState,
    db: u32,
    args: Args<'_>,
    visit: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    sort::visit_pattern_keys(&mut state.ctx(db), args, visit)
}

/// The changes of a command that concern one shard.
#[derive(Default)]
pub struct Share {
    mutations: Writer,
    events: Vec<Event>,
}

/// Divides a command's changes among the owners of their keys. The data must be as the command has
/// found it, within a tentative run.
///
/// # Errors
/// Fails if the command renames or copies too much from one shard to another.
pub fn divide(
    state: &mut EngineState,
    own: &Ownership,
    changes: Changes,
) -> Result<BTreeMap<u16, Share>, CommandError> {
    let owner = |key: &[u8]| own.map.owner(slot::of(key));
    let mutations = || Reader::new(&changes.mutations).map_while(Result::ok);
    // Such a mutation becomes the value that it has produced, which only a replay can tell.
    let must_replay = mutations().any(|mutation| foreign_destination(own, mutation).is_some());

    let mut ctx = state.ctx(0);
    let mut shares = BTreeMap::<u16, Share>::new();
    let mut weight = 0;
    for mutation in mutations() {
        // Without a key, it caches a script, which the client's shard has done too.
        let Some((db, key)) = mutation.key() else {
            continue;
        };
        let source = &mut shares.entry(owner(key)).or_default().mutations;
        let Some((to_db, to)) = foreign_destination(own, mutation) else {
            mutation.append_to(source);
            if must_replay {
                ctx.mutate(mutation)?;
            }
            continue;
        };

        if matches!(mutation, Mutation::Rename { .. }) {
            Mutation::Del { db, key }.append_to(source);
        }
        let target = &mut shares.entry(owner(to)).or_default().mutations;
        if ctx.ks.key(to_db, to).is_some() {
            Mutation::Del { db: to_db, key: to }.append_to(target);
        }
        ctx.mutate(mutation)?;
        put_value(
            ctx.ks,
            (to_db, to),
            (to_db, to),
            ClockOffset::default(),
            &mut weight,
            target,
        )?;
    }

    for event in changes.events {
        let shard = match &event {
            Event::Keyspace { key, .. } => owner(&key[..]),
            _ => own.number,
        };
        shares.entry(shard).or_default().events.push(event);
    }
    Ok(shares)
}

/// The key to which a mutation renames or copies a value, if it is not on that value's shard.
fn foreign_destination<'a>(own: &Ownership, mutation: Mutation<'a>) -> Option<(u32, &'a [u8])> {
    let (Mutation::Rename { key, to_db, to, .. } | Mutation::Copy { key, to_db, to, .. }) =
        mutation
    else {
        return None;
    };
    (own.map.owner(slot::of(key)) != own.map.owner(slot::of(to))).then_some((to_db, to))
}

impl Share {
    pub fn apply(self, state: &mut EngineState) -> Result<(), CommandError> {
        let changes = Changes {
            mutations: self.mutations.bytes().to_vec(),
            events: self.events,
        };
        tentative::apply(state, &changes)
    }

    /// Whether a shard that is out of memory must refuse these changes.
    pub fn adds_data(&self) -> bool {
        use Mutation::*;
        let mut mutations = Reader::new(self.mutations.bytes()).map_while(Result::ok);
        mutations.any(|mutation| {
            matches!(
                mutation,
                StrSet { .. }
                    | StrRange { .. }
                    | Copy { .. }
                    | HashSet { .. }
                    | SetAdd { .. }
                    | ZSetAdd { .. }
                    | ListPush { .. }
                    | ListSet { .. }
                    | ListInsert { .. }
                    | StreamAdd { .. }
                    | ModuleSet { .. }
            )
        })
    }

    /// Encodes the share of another shard, whose events are all keyspace notifications.
    pub fn encode(&self, keyspace: &Keyspace) -> Vec<u8> {
        let offset = ClockOffset::of(keyspace);
        let mut mutations = Writer::default();
        for mutation in Reader::new(self.mutations.bytes()).map_while(Result::ok) {
            offset
                .mutation_to_cluster(mutation)
                .append_to(&mut mutations);
        }

        let mut out = Vec::new();
        put_bytes(&mut out, mutations.bytes());
        for event in &self.events {
            if let Event::Keyspace {
                class,
                event,
                db,
                key,
            } = event
            {
                // Database 0 thus adds nothing to the encoding of release 0.5.0.
                put_u64(&mut out, u64::from(*db) << u32::BITS | u64::from(*class));
                put_bytes(&mut out, event.as_bytes());
                put_bytes(&mut out, key);
            }
        }
        out
    }

    pub fn decode(keyspace: &Keyspace, mut bytes: &[u8]) -> Option<Share> {
        let offset = ClockOffset::of(keyspace);
        let rest = &mut bytes;
        let mut share = Share::default();
        for mutation in Reader::new(get_bytes(rest).ok()?) {
            let mutation = offset.mutation_to_internal(mutation.ok()?);
            mutation.append_to(&mut share.mutations);
        }

        while !rest.is_empty() {
            let db_and_class = get_u64(rest).ok()?;
            share.events.push(Event::Keyspace {
                class: db_and_class as u32,
                event: intern(get_bytes(rest).ok()?)?,
                db: (db_and_class >> u32::BITS) as u32,
                key: Bytes::copy_from_slice(get_bytes(rest).ok()?),
            });
        }
        Some(share)
    }
}

/// Events have static names, of which the commands use about a hundred.
fn intern(name: &[u8]) -> Option<&'static str> {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

    let name = std::str::from_utf8(name).ok()?;
    let mut names = NAMES.lock();
    if !names.contains(name) && names.len() < EVENT_NAMES_MAX {
        names.insert(name.to_owned().leak());
    }
    names.get(name).copied()
}
