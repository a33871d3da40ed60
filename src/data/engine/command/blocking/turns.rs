//! Keeps a client's place in the queues of this shard, while it also waits on other shards.
//!
//! Its *placeholder* is queued like any blocked client, but takes nothing. When it would be served,
//! it is only told which key is ready, and has a *turn*: one element stays reserved until its
//! client has taken or declined it. One element therefore wakes one client.
//!
//! Invariants:
//! - Every turn ends, and its key is then offered to the next client.
//! - A turn only delays other blocked clients. It protects no data, and is not replicated.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};

use hashbrown::HashMap;

use super::demand::{Demand, Layout, UNLIMITED, kind_of};
use super::{Block, Blocking, Kind, ReadyKey, Waiter};
use crate::EngineState;
use crate::command::table::{Flags, Spec};
use crate::command::{Args, CommandError, stream};

/// How long an element stays reserved for a client that does not answer.
const TURN_MS_MAX: u64 = 250;

type Name = Box<[u8]>;
/// A key's database and name.
type Key = (u32, Name);

/// The current turns, of which a client has at most one.
#[derive(Default)]
pub(super) struct Turns {
    by_client: BTreeMap<u64, Turn>,
    /// The number of turns for each key and [`Demand::group`].
    counts: HashMap<(Key, Name), usize>,
}

struct Turn {
    key: Key,
    group: Name,
    started_ms: u64,
}

impl Turns {
    fn insert(&mut self, client: u64, turn: Turn) {
        let id = (turn.key.clone(), turn.group.clone());
        *self.counts.entry(id).or_default() += 1;
        self.by_client.insert(client, turn);
    }

    /// Returns the key of the client's turn, if it had one.
    fn remove(&mut self, client: u64) -> Option<Key> {
        let Turn { key, group, .. } = self.by_client.remove(&client)?;
        let id = (key.clone(), group);
        if let Some(count @ 2..) = self.counts.remove(&id) {
            self.counts.insert(id, count - 1);
        }
        Some(key)
    }
}

impl Blocking {
    pub(crate) fn has_turns(&self) -> bool {
        !self.turns.by_client.is_empty()
    }

    /// Ends the turns that have lasted too long, and marks their keys as ready.
    pub(crate) fn expire_turns(&mut self, now: u64) {
        let turns = self.turns.by_client.iter();
        let overdue = turns.filter(|(_, turn)| now.abs_diff(turn.started_ms) > TURN_MS_MAX);
        let clients: Vec<u64> = overdue.map(|(client, _)| *client).collect();

        for client in clients {
            self.pass_turn(client, true);
        }
    }

    fn pass_turn(&mut self, client: u64, was_missed: bool) {
        let Some(key) = self.turns.remove(client) else {
            return;
        };

        self.touch(key.0, &key.1);
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.missed_turns = if was_missed {
                queue.missed_turns + 1
            } else {
                0
            };
        }
    }

    /// How much of a key's supply is reserved for others than `client`.
    fn reserved(&self, client: u64, (db, name): (u32, &[u8]), group: &[u8]) -> usize {
        if !self.has_turns() {
            return 0;
        }

        let key = (db, Name::from(name));
        let own = self.turns.by_client.get(&client);
        if own.is_some_and(|turn| turn.key == key) {
            return 0;
        }

        let missed = self.queues.get(&key).map_or(0, |queue| queue.missed_turns);
        let turns = self.turns.counts.get(&(key, Name::from(group)));
        turns.map_or(0, |turns| turns.saturating_sub(missed))
    }
}

fn supply(state: &EngineState, (db, name): (u32, &[u8]), demand: &Demand) -> usize {
    let now = state.now_ms();
    let entry = state.ks.entry_ref(db, name);
    let entry = entry.filter(|entry| !entry.expired(now) || state.ks.is_expiry_suspended(now));
    demand.supply(entry.map(|entry| entry.value()), now)
}

fn is_available(state: &EngineState, client: u64, key: (u32, &[u8]), demand: &Demand) -> bool {
    supply(state, key, demand) > state.blocking.reserved(client, key, demand.group())
}

/// The keys of a blocking command, and what it needs from each.
pub struct Interest {
    pub block: Block,
    db: u32,
    demands: Vec<Demand>,
}

impl Interest {
    /// Fails if the command would fail because of a stream, a group or an ID.
    pub fn of(
        state: &mut EngineState,
        db: u32,
        spec: &Spec,
        args: Args<'_>,
    ) -> Result<Self, CommandError> {
        let keys = &args[Layout::of(spec, args)?.keys];
        let kind = kind_of(spec);
        let demands = match kind {
            Kind::Stream => stream::read_demands(&mut state.ctx(db), spec, args)?,
            Kind::List | Kind::ZSet => vec![Demand::Element; keys.len()],
        };

        let block = Block {
            keys: keys.iter().map(|key| Name::from(*key)).collect(),
            kind,
            timeout_ms: 0,
            timeout_at: 0,
            on_gone: kind == Kind::Stream && spec.has(Flags::WRITE),
            null_array: true,
            args: None,
        };
        Ok(Interest { block, db, demands })
    }

    /// The position, among the keys, of the first that has something for `client`.
    pub fn first_ready(&self, state: &EngineState, client: u64) -> Option<usize> {
        let mut keys = self.block.keys.iter().zip(&self.demands);
        keys.position(|(name, demand)| is_available(state, client, (self.db, name), demand))
    }

    /// Queues `waiter` as a placeholder, and returns its place. That is at the back, unless it
    /// returns to a `former` one.
    pub fn hold_place(self, state: &mut EngineState, waiter: Waiter, former: Option<u64>) -> u64 {
        let client = waiter.client;
        let blocking = &mut state.blocking;
        blocking.arrivals += 1;
        let arrival = former.unwrap_or(blocking.arrivals);
        super::insert(blocking, waiter, arrival, Some(self.demands));

        // This comes last, because a client that is served now may push to one of the keys.
        end(state, client);
        arrival
    }
}

/// Ends the turn of `client`, if it has one, and serves the clients that have waited for that.
pub fn end(state: &mut EngineState, client: u64) {
    if state.may_serve_blocked() {
        state.blocking.pass_turn(client, false);
        state.serve_blocked();
    } else if let Some(turn) = state.blocking.turns.by_client.get_mut(&client) {
        // The turn expires as soon as clients can be served again.
        turn.started_ms = 0;
    }
}

/// Offers a ready key to a blocked client. Continues with whether its command must run again, or
/// breaks if all elements are reserved.
pub(crate) fn offer(
    state: &mut EngineState,
    client: u64,
    ready: &ReadyKey,
) -> ControlFlow<(), bool> {
    let key = (ready.db(), ready.key());
    let Some(entry) = state.blocking.waiters.get(&client) else {
        return Continue(false);
    };
    if entry.demands.is_none() && !state.blocking.has_turns() {
        return Continue(true);
    }

    let block = &entry.waiter.block;
    if block.kind != Kind::Stream && !is_available(state, client, key, &Demand::Element) {
        return Break(());
    }
    let Some(demands) = &entry.demands else {
        let read = entry.group_read.as_ref();
        return Continue(
            read.is_none_or(|read| state.blocking.reserved(client, key, &read.group) == 0),
        );
    };

    let mut keys = block.keys.iter().zip(demands);
    let found = keys.position(|(name, demand)| {
        **name == *ready.key() && is_available(state, client, key, demand)
    });
    let Some(position) = found else {
        return Continue(false);
    };

    if supply(state, key, &demands[position]) < UNLIMITED {
        let turn = Turn {
            key: (ready.db(), ready.key().into()),
            group: demands[position].group().into(),
            started_ms: state.now_ms(),
        };
        state.blocking.pass_turn(client, false);
        state.blocking.turns.insert(client, turn);
    }
    state.unblock(client, |out| out.len_int(position));
    Continue(false)
}
