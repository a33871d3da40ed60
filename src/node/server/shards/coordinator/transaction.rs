//! One attempt at a two-phase commit. `participant` has the shards' side.
//!
//! Operations are queued, and sent only when a result is needed. A transaction whose commands are
//! independent of each other therefore takes one step on each shard.
//!
//! Invariants:
//! - A step waits long for locks only on a shard above all that the attempt has used, and only
//!   while it occupies no script's thread. Every deadlock thus has a member that soon gives up.
//! - The parts are aborted only if the commit is known not to have happened.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use pontoon_common::memory;
use pontoon_engine::borrow::MALFORMED;
use pontoon_engine::command::CommandError;
use pontoon_keyspace::locks::Mode;
use pontoon_keyspace::shard::SlotMap;
use pontoon_resp::slot;

use super::history::History;
use super::time::Time;
use super::{Interruption, send_caching, words};
use crate::shards::participant::custom;
use crate::shards::participant::wire::{
    Op, OpKind, Purpose, Reading, Receipt, Reply, Request, ScriptCall, Step, Then,
};
use crate::shards::router::{Call, Caller, Failure, RoutedSession};

/// How long a step waits for locks in the order of the shards. Against that order, it waits a
/// little longer with each attempt.
const ORDERED_WAIT_MS: u64 = 10_000;
const UNORDERED_WAIT_MS: u64 = 50;
/// How long the steps of a batch wait for locks, which they take in no order.
const BATCH_WAIT_MS: u64 = 10;
/// The attempts that may choose their deciding shard against the order.
const UNORDERED_ATTEMPTS_MAX: u64 = 3;
/// After this many stale attempts, a script keeps its time whichever keys it finds.
const STALE_ATTEMPTS_MAX: u64 = 3;
/// The copies of a step's reply for which there must be memory.
const COPIES: usize = 4;

/// The number of an operation, by which its reply is found.
#[derive(Clone, Copy)]
pub(super) struct OpId(usize);

struct Queued {
    id: OpId,
    kind: OpKind,
    db: u32,
    words: Vec<Bytes>,
    call: Option<ScriptCall>,
}

impl Queued {
    fn needs_time(&self) -> bool {
        match self.kind {
            OpKind::Command => self.call.is_none_or(|call| call.purpose != Purpose::Export),
            OpKind::Custom => self.words[0] != custom::WEIGH,
        }
    }
}

/// The attempt's state on one shard, and what the next step there will carry.
struct Part {
    session: RoutedSession,
    has_started: bool,
    checks_watch: bool,
    expects_changes: bool,
    has_script_write: bool,
    locks: Vec<(Bytes, Mode)>,
    queued: Vec<Queued>,
}

/// A step whose reply has not been read.
struct Sent {
    call: Call,
    shard: u16,
    ids: Vec<OpId>,
    needs_time: bool,
}

pub(super) struct Transaction<'a> {
    pub caller: &'a Caller,
    pub map: &'a SlotMap,
    /// The database of the operations that are queued from now on.
    pub db: u32,
    pub history: &'a mut History,
    pub time: Time,
    /// The context of the commands that are queued from now on, if a script has called them.
    pub call: Option<ScriptCall>,
    pub is_running_script: bool,
    caching: Option<bool>,
    parts: BTreeMap<u16, Part>,
    /// The commands without keys, which the deciding shard runs.
    keyless: Vec<Queued>,
    replies: Vec<Bytes>,
    received_bytes: usize,
    /// An earlier step has changed data.
    has_changes: bool,
    /// The shard with the last script's messages. It decides, so that they precede the reply.
    pub script_shard: Option<u16>,
    /// Set for a batch. That need not succeed, so it prepares all other shards at once.
    pub batch_decider: Option<u16>,
    /// The only shard whose statistics count the request, if it is one divided command.
    pub counting_shard: Option<u16>,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(
        caller: &'a Caller,
        map: &'a SlotMap,
        history: &'a mut History,
        caching: Option<bool>,
    ) -> Self {
        Transaction {
            caller,
            map,
            db: caller.db(),
            time: Time::new(history.stale_attempts < STALE_ATTEMPTS_MAX),
            history,
            call: None,
            is_running_script: false,
            caching,
            parts: BTreeMap::new(),
            keyless: Vec::new(),
            replies: Vec::new(),
            received_bytes: 0,
            has_changes: false,
            script_shard: None,
            batch_decider: None,
            counting_shard: None,
        }
    }

    pub(super) fn owner(&self, key: &[u8]) -> u16 {
        self.map.owner(slot::of(key))
    }

    /// The shard for work that has no key: the client's, unless that is being added or removed.
    pub(super) fn home(&self) -> u16 {
        let own = self.caller.shards.number;
        let has_slots = self.map.owners().contains(&(own as u8));
        if has_slots { own } else { self.map.owner(0) }
    }

    pub(super) fn has_several_parts(&self) -> bool {
        self.parts.len() > 1
    }

    fn part(&mut self, shard: u16) -> &mut Part {
        let caller = self.caller;
        self.parts.entry(shard).or_insert_with(|| Part {
            session: caller.session(shard),
            has_started: false,
            checks_watch: false,
            expects_changes: false,
            has_script_write: false,
            locks: Vec::new(),
            queued: Vec::new(),
        })
    }

    /// Makes the commit depend on the keys that a routed session watches. Fails if it has ended.
    pub(super) fn check_watch(&mut self, shard: u16, session_id: u64) -> Result<(), Interruption> {
        let part = self.part(shard);
        part.checks_watch = true;
        if part.session.id != session_id {
            return Err(Interruption::WatchFailed);
        }
        Ok(())
    }

    /// Locks a key with the next step on its shard.
    pub(super) fn lock(&mut self, key: &Bytes, mode: Mode) {
        let shard = self.owner(key);
        self.part(shard).locks.push((key.clone(), mode));
    }

    /// Makes `shard` a candidate for deciding, which takes one commit instead of two.
    pub(super) fn expect_changes(&mut self, shard: u16) {
        self.part(shard).expects_changes = true;
    }

    pub(super) fn queue(&mut self, shard: u16, kind: OpKind, words: Vec<Bytes>) -> OpId {
        let id = self.next_id();
        let db = self.db;
        let runs_command =
            kind == OpKind::Command || [custom::RUN, custom::TRY].contains(&&words[0][..]);
        let mut call = self.call.filter(|_| runs_command);

        let part = self.part(shard);
        if let Some(call) = call.as_mut().filter(|call| call.is_first_write) {
            // A trial keeps no change.
            call.is_first_write = !part.has_script_write;
            part.has_script_write |= words[0] != custom::TRY;
        }
        part.queued.push(Queued {
            id,
            kind,
            db,
            words,
            call,
        });
        id
    }

    pub(super) fn queue_keyless(&mut self, words: Vec<Bytes>) -> OpId {
        let id = self.next_id();
        let kind = OpKind::Command;
        let db = self.db;
        self.keyless.push(Queued {
            id,
            kind,
            db,
            words,
            call: None,
        });
        id
    }

    fn next_id(&mut self) -> OpId {
        self.replies.push(Bytes::new());
        OpId(self.replies.len() - 1)
    }

    /// The number that the next operation will get.
    pub(super) fn next_op(&self) -> OpId {
        OpId(self.replies.len())
    }

    /// Frees the replies of `first` and all later operations, which must have been flushed.
    pub(super) fn forget_replies_from(&mut self, first: OpId) {
        self.replies.truncate(first.0);
    }

    /// Takes the reply of an operation that has been flushed or committed.
    pub(super) fn take_reply(&mut self, id: OpId) -> Bytes {
        std::mem::take(&mut self.replies[id.0])
    }

    /// Takes the locks and runs the operations that are queued.
    pub(super) async fn flush(&mut self) -> Result<(), Interruption> {
        let shards = self.shards_where(|part| {
            !(part.has_started && part.locks.is_empty() && part.queued.is_empty())
        });
        self.step_on(&shards, None).await.map(drop)
    }

    /// Takes a step on every shard, so that none takes its part for abandoned.
    pub(super) async fn renew(&mut self) -> Result<(), Interruption> {
        let shards = self.shards_where(|part| part.has_started);
        self.step_on(&shards, None).await.map(drop)
    }

    /// Runs the remaining operations, and makes all take effect.
    pub(super) async fn commit(&mut self, may_write: bool) -> Result<(), Interruption> {
        let chosen = self.script_shard.or(self.batch_decider);
        let decider = chosen.unwrap_or_else(|| self.choose_decider());
        let keyless = std::mem::take(&mut self.keyless);
        self.part(decider).queued.extend(keyless);
        let others = self.shards_where(|part| part.session.shard != decider);

        // A poll of an empty queue needs no log entry.
        let may_have_effects = self.has_changes
            || self.script_shard.is_some()
            || self.parts.values().any(|part| !part.queued.is_empty());
        if !(may_write && may_have_effects) {
            return self.commit_reads(decider, &others).await;
        }

        let prepared = self.step_on(&others, Some(decider)).await?;
        self.confirm_revocable(decider, &prepared).await?;
        let Sent { call, ids, .. } = self.send_step(decider, Then::Commit { prepared })?;
        let receipt = match call.await {
            Err(Failure::Lost(_)) => return Err(Interruption::UnknownOutcome),
            Ok(reply) if is_unknown_outcome(&reply) => return Err(Interruption::UnknownOutcome),
            reply => self.accept(reply?, decider, &ids)?,
        };

        // The reply need not wait for this, because a request for one of the keys does.
        for shard in others {
            drop(self.send(shard, &Request::Finish(receipt)));
        }
        Ok(())
    }

    /// The reads have seen one moment if the `others` have held their locks during the last.
    async fn commit_reads(&mut self, last: u16, others: &[u16]) -> Result<(), Interruption> {
        let unfinished = self.shards_where(|part| {
            part.session.shard != last && !(part.has_started && part.queued.is_empty())
        });
        self.step_on(&unfinished, None).await?;
        let prepared = Vec::new();
        let sent = self.send_step(last, Then::Commit { prepared })?;
        self.receive(sent).await?;
        self.release(others).await
    }

    /// A standby region stores no intent, so no decider can fence its `prepared` parts. They must
    /// instead have lasted until the decider has run its operations.
    async fn confirm_revocable(
        &mut self,
        decider: u16,
        prepared: &[Receipt],
    ) -> Result<(), Interruption> {
        let revocable = prepared
            .iter()
            .filter(|part| part.stamp == Receipt::REVOCABLE);
        let shards = Vec::from_iter(revocable.map(|part| part.shard));
        if shards.is_empty() {
            return Ok(());
        }

        self.step_on(&[decider], None).await?;
        self.release(&shards).await
    }

    /// Ends parts that have only read. Fails unless all have kept their locks until now.
    async fn release(&mut self, shards: &[u16]) -> Result<(), Interruption> {
        let mut releases = Vec::new();
        for shard in shards {
            releases.push(self.send(*shard, &Request::Release)?);
        }
        for release in releases {
            if !matches!(Reply::decode(release.await?.freeze()), Reply::Ok) {
                return Err(Interruption::Conflict);
            }
        }
        Ok(())
    }

    pub(super) fn abort(&mut self) {
        for shard in self.shards_where(|part| part.has_started) {
            drop(self.send(shard, &Request::Abort));
        }
    }

    fn choose_decider(&self) -> u16 {
        let writers = self.shards_where(|part| part.expects_changes);
        let has_all_locks = self.parts.values().all(|part| part.has_started);
        match writers[..] {
            [.., writer] if has_all_locks => writer,
            [writer] if self.history.conflicts < UNORDERED_ATTEMPTS_MAX => writer,
            _ => self
                .parts
                .keys()
                .next_back()
                .copied()
                .unwrap_or_else(|| self.home()),
        }
    }

    fn shards_where(&self, condition: impl Fn(&Part) -> bool) -> Vec<u16> {
        let parts = self.parts.iter().filter(|(_, part)| condition(part));
        parts.map(|(shard, _)| *shard).collect()
    }

    /// Takes a step on each of the `shards`, and prepares them if there is a `decider`. First steps
    /// run one after another, and later ones together.
    async fn step_on(
        &mut self,
        shards: &[u16],
        decider: Option<u16>,
    ) -> Result<Vec<Receipt>, Interruption> {
        for shard in self.parts.keys() {
            self.caller.check_available(*shard)?;
        }

        let mut receipts = Vec::new();
        let mut concurrent = Vec::new();
        for shard in shards {
            let is_first = !self.part(*shard).has_started;
            let then = decider.map_or(Then::Hold, |decider| Then::Prepare { decider });
            let sent = self.send_step(*shard, then)?;
            if is_first && self.batch_decider.is_none() {
                receipts.push(self.receive(sent).await?);
            } else {
                concurrent.push(sent);
            }
        }

        for sent in concurrent {
            receipts.push(self.receive(sent).await?);
        }
        Ok(receipts)
    }

    fn send_step(&mut self, shard: u16, then: Then) -> Result<Sent, Interruption> {
        let is_in_order = self.parts.range(shard..).all(|(_, part)| !part.has_started);
        let wait_ms = if self.batch_decider.is_some() {
            BATCH_WAIT_MS
        } else if is_in_order && !self.is_running_script {
            ORDERED_WAIT_MS
        } else {
            (UNORDERED_WAIT_MS * (self.history.conflicts + 1)).min(ORDERED_WAIT_MS)
        };

        let needs_time = self.part(shard).queued.iter().any(Queued::needs_time);
        if needs_time {
            self.time.fix_early();
        }
        let clock = self.time.clock();

        let caching = self.caching;
        let part = self.part(shard);
        send_caching(&part.session, caching);
        let is_first = !std::mem::replace(&mut part.has_started, true);
        let locks = std::mem::take(&mut part.locks);
        let queued = std::mem::take(&mut part.queued);

        let ops = queued.iter().map(|op| Op {
            kind: op.kind,
            db: op.db,
            words: words(&op.words),
            call: op.call,
        });
        let step = Step {
            is_first,
            checks_watch: is_first && part.checks_watch,
            wait_ms,
            locks: locks.iter().map(|(key, mode)| (&key[..], *mode)).collect(),
            ops: ops.collect(),
            then,
            clock,
        };
        let words = Request::Step(step).encode()?;
        let call = if self.counting_shard.is_some_and(|other| other != shard) {
            self.part(shard).session.send_further_part(&words)
        } else {
            self.part(shard).session.send(&words)
        };
        let ids = queued.iter().map(|op| op.id).collect();
        Ok(Sent {
            call,
            shard,
            ids,
            needs_time,
        })
    }

    fn send(&mut self, shard: u16, request: &Request<'_>) -> Result<Call, CommandError> {
        Ok(self.part(shard).session.send(&request.encode()?))
    }

    /// Awaits a step that decides no write, and so can be repeated whatever has become of it.
    async fn receive(&mut self, sent: Sent) -> Result<Receipt, Interruption> {
        let reply = sent.call.await?;
        if is_unknown_outcome(&reply) {
            return Err(Interruption::Rerouted);
        }

        // Replies stay until the commit, and lent values are copied on their way to the executor.
        let before = self.received_bytes;
        self.received_bytes += reply.len();
        if memory::crosses_step(before, self.received_bytes) && !memory::fits(COPIES * reply.len())
        {
            return Err(CommandError::NO_MEMORY.into());
        }

        let receipt = self.accept(reply, sent.shard, &sent.ids)?;
        if sent.needs_time {
            self.time.fix_early();
        }
        if self.time.is_stale() {
            return Err(Interruption::Stale);
        }
        Ok(receipt)
    }

    fn accept(
        &mut self,
        reply: BytesMut,
        shard: u16,
        ids: &[OpId],
    ) -> Result<Receipt, Interruption> {
        match Reply::decode(reply.freeze()) {
            Reply::Done { replies, receipt } => {
                if let Some(reading) = replies
                    .get(ids.len())
                    .and_then(|last| Reading::decode(last))
                {
                    self.time.note(reading);
                }
                for (id, reply) in ids.iter().zip(replies) {
                    // A slice would keep the values that the same step has lent.
                    self.replies[id.0] = Bytes::copy_from_slice(&reply);
                }
                self.has_changes |= receipt.has_changes;
                Ok(receipt)
            }
            Reply::WatchFailed => Err(Interruption::WatchFailed),
            Reply::Locked | Reply::Lost => Err(Interruption::Conflict),
            Reply::Paused => Err(Interruption::Paused(shard)),
            Reply::Stale => Err(Interruption::Stale),
            Reply::Failed(text) => Err(CommandError::text(String::from_utf8_lossy(&text)).into()),
            Reply::Ok => Err(MALFORMED.into()),
        }
    }
}

fn is_unknown_outcome(reply: &[u8]) -> bool {
    reply.starts_with(b"-UNKNOWNOUTCOME")
}
