//! Applies one shard's replication stream to the service, and saves checkpoints.
//!
//! **Invariants.** A transaction of the source is split only by a resync, or by a flush of one
//! shard of a cluster. A checkpoint is never saved in the middle of a resync. A change that cannot
//! be applied is in the report, in INFO and in the checkpoint. A shard changes only the keys of its
//! own slots, so the order between shards does not matter.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use indicatif::HumanBytes;

use pontoon_common::limits::ARGS_MAX;
use pontoon_common::secret::without_arguments;
use pontoon_engine::command::args::is;
use pontoon_psync::{Change, ReplEvent, ReplOffset, Source};
use pontoon_resp::Value;
use pontoon_server::replicaof::{dropped, has_no_effect, rewrite};

use super::control::RESHARDED;
use super::live::session::{self, Follow, Shard};
use super::live::slots::Slots;
use super::loader::is_hopeless;
use super::requests::{self, ShardEffect};
use super::resync::Resync;

/// Changes and their bytes that make one transaction, unless one of the source is larger.
const BATCH_CHANGES: usize = 1000;
const BATCH_LEN: usize = 1024 * 1024;
/// Between checkpoints while the source changes, and while it is idle.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// The most by which those intervals are multiplied when several shards save checkpoints.
const CHECKPOINT_SPREAD_MAX: usize = 10;
/// How often the source is asked for its offset. This also keeps that connection from idling out.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long catching up may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// For a source without byte offsets: the silence that stands for the end of its stream.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// A key or field that the source deletes this close to its expiry time has expired, in ms.
const EXPIRY_SLACK_MS: i64 = 100;

pub const HOW_TO_RESUME: &str = "to resume, run the same command again without --flush";

/// Applies the source's changes to the service.
pub struct Follower<'a> {
    shard: Shard<'a>,
    source: Source,
    resync: Option<Resync>,
    batch: Vec<Change>,
    batch_len: usize,
    /// Databases that the service is known to have.
    known: Vec<u32>,
    /// Up to here the service has everything.
    applied: ReplOffset,
    /// Where the source's stream ended when it was last asked, and when that was.
    end: u64,
    polled: Instant,
    /// When the last checkpoint was saved, and whether the service has changed since.
    saved: Option<Instant>,
    dirty: bool,
}

impl<'a> Follow<'a> for Follower<'a> {
    const NEEDS_PAUSE: bool = true;

    fn shard(&mut self) -> &mut Shard<'a> {
        &mut self.shard
    }

    fn step(&mut self) -> anyhow::Result<bool> {
        let stepped = self.advance();
        self.check_stop()?;
        stepped
    }

    fn check_stop(&self) -> anyhow::Result<()> {
        if self.shard.session.topology.is_stopped() {
            bail!("stopped at offset {}; {HOW_TO_RESUME}", self.applied.offset);
        }
        Ok(())
    }

    fn backlog(&self) -> String {
        let behind = self.end.saturating_sub(self.source.place().offset);
        format!("{} behind", HumanBytes(behind))
    }

    fn prepare(&mut self) -> anyhow::Result<()> {
        if self.shard.control.has_byte_offsets {
            self.catch_up()?;
        }
        Ok(())
    }

    fn settle(&mut self, round: usize) -> anyhow::Result<()> {
        // Each round ends by catching up.
        if round == 0 {
            self.catch_up()?;
        }
        self.shard.written = false;
        Ok(())
    }

    fn was_written(&mut self) -> anyhow::Result<bool> {
        self.catch_up()?;
        Ok(self.shard.written)
    }

    fn distrust(&mut self) -> bool {
        false
    }

    fn conclude(&mut self) -> anyhow::Result<()> {
        self.checkpoint()
    }
}

impl<'a> Follower<'a> {
    /// With `resync`, the keys of all changes up to now are copied instead of replaying those.
    pub fn new(source: Source, shard: Shard<'a>, resync: bool) -> anyhow::Result<Follower<'a>> {
        let mut follower = Follower {
            applied: source.place().clone(),
            shard,
            source,
            resync: None,
            batch: Vec::new(),
            batch_len: 0,
            known: vec![0],
            end: 0,
            polled: Instant::now(),
            saved: None,
            dirty: false,
        };
        follower.poll()?;
        follower.resync = resync.then(|| Resync::new(follower.end));
        Ok(follower)
    }

    /// Asks where the source's stream ends now.
    fn poll(&mut self) -> anyhow::Result<()> {
        let info = self.shard.control.replication();
        let end = info.and_then(|info| info.offset(&self.source.place().id));
        (self.end, self.polled) = (end.with_context(interrupted)?, Instant::now());
        Ok(())
    }

    /// Applies everything that has happened at the source by now.
    fn catch_up(&mut self) -> anyhow::Result<()> {
        self.poll()?;
        let goal = self.end;
        let began = Instant::now();
        let mut progressed = began;
        loop {
            let is_done = if self.shard.control.has_byte_offsets {
                self.resync.is_none() && self.applied.offset >= goal
            } else {
                // Only the comparison, which then covers every key, can tell.
                progressed.elapsed() >= QUIET_PERIOD || began.elapsed() >= STALL_TIMEOUT
            };
            if is_done {
                return Ok(());
            }
            if self.step()? {
                progressed = Instant::now();
            }
            ensure!(
                progressed.elapsed() < STALL_TIMEOUT,
                "the source's last changes did not arrive; {HOW_TO_RESUME}"
            );
        }
    }

    fn advance(&mut self) -> anyhow::Result<bool> {
        if self.polled.elapsed() >= POLL_INTERVAL {
            self.poll()?;
        }
        let place = self.source.place();
        let mut has_work = false;
        if let Some(resync) = &mut self.resync {
            resync.read(&mut self.shard.control, &place.id, place.offset)?;
            has_work = resync.is_due(place.offset) && !self.source.within();
        }
        self.source.alive().with_context(interrupted)?;
        let has_work = has_work || self.source.wait().with_context(interrupted)?;
        while let Some(told) = self.source.next_told()? {
            if let ReplEvent::Change(change) = told {
                self.install(self.source.place().offset - 1)?;
                self.accept(change)?;
            }
            if self.batch.len() >= BATCH_CHANGES || self.batch_len >= BATCH_LEN {
                self.flush()?;
            }
        }
        self.flush()?;
        let interval = if self.dirty {
            CHECKPOINT_INTERVAL
        } else {
            IDLE_CHECKPOINT_INTERVAL
        };
        let shards = self.shard.session.topology.nodes.len();
        let interval = interval * shards.min(CHECKPOINT_SPREAD_MAX) as u32;
        if self.saved.is_none_or(|at| at.elapsed() >= interval) {
            self.checkpoint()?;
        }
        Ok(has_work)
    }

    /// Adds a change to the batch, unless a resync covers it.
    fn accept(&mut self, mut change: Change) -> anyhow::Result<()> {
        if let Some(slots) = &self.shard.node.slots {
            match requests::shard_effect(&change) {
                Some(ShardEffect::Flush(db)) => return self.delete_slots(db, slots),
                Some(ShardEffect::FlushSlot(slot)) => {
                    return self.delete_slots(None, &Slots::new(vec![(slot, slot)]));
                }
                Some(ShardEffect::Migration) => bail!(RESHARDED),
                None => {}
            }
        }
        if let Some(what) = dropped(&change.words) {
            let key = change.words.get(1).map_or(&[][..], Vec::as_slice);
            self.shard.report.dropped(change.db, key, what);
        }
        if has_no_effect(&change.words) {
            return Ok(());
        }
        rewrite(&mut change.words);
        requests::make_repeatable(&mut change.words);
        self.know(change.db)?;
        self.shard.written = self.shard.written || self.is_write(&change)?;
        for name in requests::keys_of(&change) {
            // The other shard deletes its copy, and the two streams have no common order.
            ensure!(self.shard.node.holds(&name.1), RESHARDED);
            self.shard.recent.add(name);
        }
        if let Some(resync) = &mut self.resync
            && resync.absorbs(&change, self.source.place().offset)?
        {
            self.shard.report.changes += 1;
            return Ok(());
        }
        self.batch_len += change.words.iter().map(Vec::len).sum::<usize>();
        self.batch.push(change);
        Ok(())
    }

    /// Deletes the keys of these slots in one or all databases, after the earlier changes.
    fn delete_slots(&mut self, db: Option<u32>, slots: &Slots) -> anyhow::Result<()> {
        self.apply()?;
        (self.shard.written, self.dirty) = (true, true);
        self.shard.report.changes += 1;
        session::sweep(&mut self.shard.loader.service, db, |_, keys| {
            keys.retain(|key| slots.holds(key));
            self.source.alive().with_context(interrupted)
        })
    }

    /// Whether a change is anything but a published message or the deletion of what has expired.
    fn is_write(&mut self, change: &Change) -> anyhow::Result<bool> {
        let count = change.words.len().saturating_sub(2).to_string();
        let request: Vec<&[u8]> = match &change.words[..] {
            [name, ..] if is(name, "publish") || is(name, "spublish") => return Ok(false),
            [name, key] if is(name, "del") || is(name, "unlink") => {
                // When a hash's last field expires, Valkey sends HDEL and UNLINK in a transaction.
                // That HDEL has been judged already.
                let ends_hash = self.batch.last().is_some_and(|last| {
                    last.within && is(&last.words[0], "hdel") && last.words.get(1) == Some(key)
                });
                if change.within && ends_hash {
                    return Ok(false);
                }
                vec![b"PTTL", key]
            }
            [name, key, fields @ ..] if is(name, "hdel") && fields.len() < ARGS_MAX / 2 => {
                let head: [&[u8]; 4] = [b"HPTTL", key, b"FIELDS", count.as_bytes()];
                head.into_iter()
                    .chain(fields.iter().map(Vec::as_slice))
                    .collect()
            }
            _ => return Ok(true),
        };
        let service = &mut self.shard.loader.service;
        service.ask(&[b"SELECT", change.db.to_string().as_bytes()])?;
        service.queue(&request);
        service.send()?;
        let reply = self.reply()?;
        let ttls = reply.as_slice().unwrap_or(std::slice::from_ref(&reply));
        let is_alive = |ttl: &Value| {
            ttl.as_int()
                .is_none_or(|ms| ms == -1 || ms > EXPIRY_SLACK_MS)
        };
        Ok(ttls.iter().any(is_alive))
    }

    /// Makes sure that the service has a database, before a transaction relies on it.
    fn know(&mut self, db: u32) -> anyhow::Result<()> {
        if !self.known.contains(&db) {
            super::select(&mut self.shard.loader.service, db)?;
            self.known.push(db);
        }
        Ok(())
    }

    /// Installs the keys that a resync has read at or before `offset`, after the earlier changes.
    fn install(&mut self, offset: u64) -> anyhow::Result<()> {
        let Some(snapshot) = self.resync.as_mut().and_then(|r| r.take_due(offset)) else {
            return Ok(());
        };
        self.apply()?;
        snapshot.install(&mut self.shard.loader, &mut self.shard.report)
    }

    /// Applies everything that was read, unless that ends inside a transaction of the source.
    fn flush(&mut self) -> anyhow::Result<()> {
        if self.source.within() {
            return Ok(());
        }
        let offset = self.source.place().offset;
        self.apply()?;
        self.install(offset)?;
        self.resync.take_if(|resync| resync.is_done(offset));
        if self.resync.is_none() {
            self.applied.clone_from(self.source.place());
            self.source.applied()?;
        }
        Ok(())
    }

    /// Applies the batch as one transaction, without the changes that the service refuses.
    fn apply(&mut self) -> anyhow::Result<()> {
        self.batch_len = 0;
        let batch = std::mem::take(&mut self.batch).into_iter();
        let (long, mut batch): (Vec<_>, Vec<_>) = batch.partition(requests::is_too_long);
        for change in &long {
            let why = format!("it has more than {ARGS_MAX} arguments and cannot be split");
            self.skip(change, &why);
        }
        while !batch.is_empty() {
            self.dirty = true;
            let refused = self.transact(&batch)?;
            if refused.is_empty() {
                break;
            }
            let mut indexes = 0..;
            batch.retain(|_| indexes.next().is_some_and(|i| !refused.contains(&i)));
        }
        Ok(())
    }

    /// Tries a transaction. If changes were refused while it was queued, nothing was applied, and
    /// their indexes are returned.
    fn transact(&mut self, batch: &[Change]) -> anyhow::Result<BTreeSet<usize>> {
        let service = &mut self.shard.loader.service;
        let mut owners = Vec::new();
        service.queue(&[b"MULTI"]);
        requests::for_batch(batch, |words, owner| {
            service.queue(words);
            owners.push(owner);
        });
        service.queue(&[b"EXEC"]);
        service.send()?;
        self.reply()?;
        let mut refused = BTreeSet::new();
        for owner in &owners {
            if let Value::Error(error) = self.reply()? {
                let i = owner.with_context(|| error.clone())?;
                refused.insert(i);
                self.skip(&batch[i], &error);
            }
        }
        let done = self.reply()?;
        if !refused.is_empty() {
            return Ok(refused);
        }
        let results = done.as_slice();
        let results = results.with_context(|| format!("unexpected reply to EXEC: {done:?}"))?;
        let mut failed = BTreeSet::new();
        for (result, owner) in results.iter().zip(&owners) {
            if let Some(error) = result.as_error() {
                let i = owner.with_context(|| error.to_string())?;
                if requests::was_repeated(&batch[i], error) {
                    continue;
                }
                failed.insert(i);
                self.skip(&batch[i], error);
            }
        }
        self.shard.report.changes += (batch.len() - failed.len()) as u64;
        Ok(refused)
    }

    fn reply(&mut self) -> anyhow::Result<Value> {
        let reply = self.shard.loader.service.reply();
        match reply
            .with_context(|| format!("lost the connection to the service ({HOW_TO_RESUME})"))?
        {
            Value::Error(error) if is_hopeless(&error) => {
                bail!("the service refuses changes: {error}")
            }
            reply => Ok(reply),
        }
    }

    fn skip(&mut self, change: &Change, why: &str) {
        let name = change.words[..change.words.len().min(2)].join(&b' ');
        let why = without_arguments(why);
        if self.shard.report.skipped() == 0 {
            let name = name.escape_ascii();
            eprintln!(
                "warning: a change was not applied, so the import is incomplete: {name}: {why}"
            );
        }
        self.shard.report.skip(change.db, &name, why);
    }

    /// Confirms the lease and then saves the position.
    fn checkpoint(&mut self) -> anyhow::Result<()> {
        let saved = self.shard.save(Some(self.applied.clone()));
        saved.with_context(|| format!("lost the connection to the service ({HOW_TO_RESUME})"))?;
        (self.saved, self.dirty) = (Some(Instant::now()), false);
        Ok(())
    }
}

fn interrupted() -> String {
    format!("replication was interrupted ({HOW_TO_RESUME})")
}
