//! Runs a command of a transaction on one shard, the *executor*, with the values of other shards.
//!
//! The executor has the most bytes of the values that the command reads. Keys that it only writes
//! travel as outlines, so LMOVE or the destination of SUNIONSTORE can have any size.
//!
//! A whole script runs in this way only if it needs too many round trips for `script`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use pontoon_engine::borrow::{MALFORMED, TOO_LARGE, WEIGHT_MAX};
use pontoon_engine::command::CommandError;
use pontoon_engine::command::table::{Flags, Routing, key};
use pontoon_keyspace::locks::Mode;
use pontoon_keyspace::mutation::codec::Reader;

use super::Interruption;
use super::request::Command;
use super::transaction::{OpId, Transaction};
use super::undeclared::{self, KEYS_MAX, TOO_MANY_KEYS};
use crate::shards::participant::custom::{self, Lent, Outcome};
use crate::shards::participant::wire::OpKind;

/// How often a command runs while it finds further keys.
const RUNS_MAX: usize = 32;

const TOO_MANY_RUNS: CommandError = CommandError::new(
    "CROSSSLOT the script still finds undeclared keys on other shards at the limit of 32 runs; \
     nothing was changed: declare its keys, or give them a common hash tag",
);

/// How much a command needs of a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Extent {
    Outline,
    Value,
}

type Needs = BTreeMap<Bytes, Extent>;

/// What the other shards have lent for one executor.
#[derive(Default)]
struct Borrowed {
    keys: BTreeSet<Bytes>,
    values: Vec<u8>,
    weights: BTreeMap<u16, usize>,
}

/// Runs a command whose declared keys are locked by the next flush, and returns its reply.
pub(super) async fn run(
    transaction: &mut Transaction<'_>,
    command: &Command,
) -> Result<Bytes, Interruption> {
    let mut needs = needs_of(command);
    let keys_max = needs.len() + KEYS_MAX;
    let mut executor = match command.spec.routing {
        Routing::FirstExisting => owner_of_first_existing(transaction, command, &needs).await?,
        _ => owner_of_heaviest(transaction, command, &needs).await?,
    };

    let mut borrowed = Borrowed::default();
    for _ in 0..RUNS_MAX {
        borrowed
            .extend(transaction, command, &needs, Some(executor))
            .await?;
        if let Some(heaviest) = borrowed.heaviest_if_too_large() {
            // The other values may be small enough to travel to the large ones.
            executor = heaviest;
            borrowed = Borrowed::default();
            borrowed
                .extend(transaction, command, &needs, Some(executor))
                .await?;
            if borrowed.heaviest_if_too_large().is_some() {
                return Err(TOO_LARGE.into());
            }
        }

        let id = transaction.queue(executor, OpKind::Custom, borrowed.operation(command));
        transaction.flush().await?;
        match Outcome::decode(&transaction.take_reply(id)).ok_or(MALFORMED)? {
            Outcome::Done { reply, operations } => {
                for (shard, words) in operations {
                    transaction.expect_changes(shard);
                    transaction.queue(shard, OpKind::Custom, words);
                }
                if undeclared::is_script(command.spec) {
                    transaction.script_shard = Some(executor);
                }
                return Ok(reply);
            }
            Outcome::Needs(keys) => add_needs(transaction, command, keys, &mut needs),
        }
        if needs.len() > keys_max {
            return Err(TOO_MANY_KEYS.into());
        }
    }
    Err(TOO_MANY_RUNS.into())
}

fn needs_of(command: &Command) -> Needs {
    let routing = command.spec.routing;
    let mut needs = Needs::new();
    for (name, flags) in command.keys() {
        let extent = match routing {
            Routing::FirstExisting => Extent::Outline,
            // A pattern may form the name of the destination.
            Routing::Patterns(_) => Extent::Value,
            _ if flags & key::ACCESS == 0 => Extent::Outline,
            _ => Extent::Value,
        };
        let known = needs.entry(name.clone()).or_insert(extent);
        *known = extent.max(*known);
    }
    needs
}

/// Locks the undeclared `keys` that a run has reached, so that the next can borrow them.
fn add_needs(
    transaction: &mut Transaction<'_>,
    command: &Command,
    keys: Vec<Bytes>,
    needs: &mut Needs,
) {
    let strays = &transaction.caller.shards.coordinator.strays;
    strays.insert(command.spec, &command.words());

    let may_change = undeclared::is_script(command.spec) && command.may_write();
    let mode = if may_change {
        Mode::Exclusive
    } else {
        Mode::Shared
    };
    for key in keys {
        if needs.insert(key.clone(), Extent::Value).is_some() {
            continue;
        }

        transaction.lock(&key, mode);
        transaction.history.note_key(&key, mode);
    }
}

async fn owner_of_heaviest(
    transaction: &mut Transaction<'_>,
    command: &Command,
    needs: &Needs,
) -> Result<u16, Interruption> {
    let mut requests = BTreeMap::<u16, Vec<Bytes>>::new();
    for (name, _) in needs.iter().filter(|(_, extent)| **extent == Extent::Value) {
        let words = requests.entry(transaction.owner(name));
        words
            .or_insert_with(|| vec![Bytes::from_static(custom::WEIGH)])
            .push(name.clone());
    }
    if requests.len() < 2 {
        return Ok(owner_of_most_reads(transaction, command));
    }

    let mut ids = Vec::new();
    for (shard, words) in requests {
        ids.push((shard, transaction.queue(shard, OpKind::Custom, words)));
    }
    transaction.flush().await?;

    let mut weights = BTreeMap::new();
    for (shard, id) in ids {
        let reply = transaction.take_reply(id);
        weights.insert(shard, Lent::decode(&reply).ok_or(MALFORMED)?.weight);
    }
    Ok(greatest(&weights).unwrap_or_else(|| transaction.home()))
}

fn owner_of_most_reads(transaction: &Transaction<'_>, command: &Command) -> u16 {
    let mut reads = BTreeMap::<u16, usize>::new();
    for (name, flags) in command.keys() {
        *reads.entry(transaction.owner(name)).or_default() += usize::from(flags & key::ACCESS != 0);
    }
    greatest(&reads).unwrap_or_else(|| transaction.home())
}

/// The shard with the greatest number.
fn greatest(numbers: &BTreeMap<u16, usize>) -> Option<u16> {
    numbers.keys().copied().max_by_key(|shard| numbers[shard])
}

async fn owner_of_first_existing(
    transaction: &mut Transaction<'_>,
    command: &Command,
    needs: &Needs,
) -> Result<u16, Interruption> {
    let mut outlines = Borrowed::default();
    outlines.extend(transaction, command, needs, None).await?;

    let mutations = Reader::new(&outlines.values).map_while(Result::ok);
    let existing: BTreeSet<&[u8]> = mutations.filter_map(|m| Some(m.key()?.1)).collect();
    let first = command
        .keys()
        .find(|(name, _)| existing.contains(&name[..]));
    Ok(match first {
        Some((name, _)) => transaction.owner(name),
        None => owner_of_most_reads(transaction, command),
    })
}

impl Borrowed {
    /// Borrows those of the `needs` that are neither here nor at the `executor`.
    async fn extend(
        &mut self,
        transaction: &mut Transaction<'_>,
        command: &Command,
        needs: &Needs,
        executor: Option<u16>,
    ) -> Result<(), Interruption> {
        let db = transaction.db;
        transaction.db = custom::database_of_loan(command.spec, &command.words(), db);
        let requests = self.queue_requests(transaction, command, needs, executor);
        transaction.db = db;

        if !requests.is_empty() {
            transaction.flush().await?;
        }

        for (shard, id) in requests {
            let reply = transaction.take_reply(id);
            let lent = Lent::decode(&reply).ok_or(MALFORMED)?;
            *self.weights.entry(shard).or_default() += lent.weight;
            self.values.extend_from_slice(lent.values);
        }
        Ok(())
    }

    fn queue_requests(
        &mut self,
        transaction: &mut Transaction<'_>,
        command: &Command,
        needs: &Needs,
        executor: Option<u16>,
    ) -> Vec<(u16, OpId)> {
        let mut missing = BTreeMap::<(u16, Extent), Vec<Bytes>>::new();
        for (name, extent) in needs {
            let owner = transaction.owner(name);
            if Some(owner) != executor && self.keys.insert(name.clone()) {
                missing
                    .entry((owner, *extent))
                    .or_default()
                    .push(name.clone());
            }
        }

        let may_read = command.spec.has(Flags::READONLY) || undeclared::is_script(command.spec);
        let is_tracked = may_read && transaction.caller.client.about.lock().tracking;
        let mut requests = Vec::new();
        for ((shard, extent), keys) in missing {
            if is_tracked {
                let words = [&[Bytes::from_static(custom::TRACK)], &keys[..]].concat();
                transaction.queue(shard, OpKind::Custom, words);
            }

            let mut words = match extent {
                Extent::Value => vec![Bytes::from_static(custom::LEND)],
                Extent::Outline => vec![Bytes::from_static(custom::OUTLINE), member_of(command)],
            };
            words.extend(keys);
            requests.push((shard, transaction.queue(shard, OpKind::Custom, words)));
        }
        requests
    }

    fn heaviest_if_too_large(&self) -> Option<u16> {
        greatest(&self.weights).filter(|_| self.weights.values().sum::<usize>() > WEIGHT_MAX)
    }

    fn operation(&self, command: &Command) -> Vec<Bytes> {
        let mut words = vec![
            Bytes::from_static(custom::RUN),
            custom::pack(&self.keys).into(),
            Bytes::copy_from_slice(&self.values),
        ];
        words.extend_from_slice(&command.args);
        words
    }
}

/// The member that a command may add to a set. One that only replaces keys has none.
fn member_of(command: &Command) -> Bytes {
    let edits = command.keys().any(|(_, flags)| flags & key::RW != 0);
    command
        .args
        .last()
        .filter(|_| edits)
        .cloned()
        .unwrap_or_default()
}
