//! Applies a live source's replication stream to the service, and saves checkpoints.
//!
//! **Invariants.** Outside a resync, a transaction of the source is never split. A checkpoint is
//! saved only if the lease was held while its changes were applied, and never in the middle of a
//! resync. A change that cannot be applied is in the report, in INFO and in the checkpoint.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use pontoon_common::limits::ARGS_MAX;
use pontoon_common::secret::without_arguments;
use pontoon_engine::command::args::is;
use pontoon_keyspace::IMPORT;
use pontoon_psync::{Change, Checkpoint, ReplEvent, ReplOffset, Source};
use pontoon_resp::Value;
use pontoon_server::replicaof::rewrite;

use super::control::Control;
use super::lease::Lease;
use super::loader::{Loader, is_hopeless};
use super::report::Report;
use super::requests;
use super::resync::{Name, Resync, Snapshot};
use super::signals::Asked;
use crate::cli::redis::Conn;

/// Changes and their bytes that make one transaction, unless one of the source is larger.
const BATCH_CHANGES: usize = 1000;
const BATCH_LEN: usize = 1024 * 1024;
/// Between checkpoints while the source changes, and while it is idle.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the checkpoint of an abandoned import stays in the service, in milliseconds.
const CHECKPOINT_TTL_MS: &[u8] = b"86400000";
/// Recently changed keys that are remembered for the comparison, and the longest such name.
const RECENT_KEYS_MAX: usize = 1000;
const RECENT_KEY_LEN_MAX: usize = 4096;
/// A key that the source deletes this close to its expiry time has expired, in milliseconds.
const EXPIRY_SLACK_MS: i64 = 100;

pub const HOW_TO_RESUME: &str = "to resume, run the same command again without --flush";

/// Writes the key that holds the checkpoint.
pub fn save(service: &mut Conn, lease: &Lease, value: &[u8]) -> anyhow::Result<()> {
    let mut words: Vec<&[u8]> = vec![b"SET", IMPORT, value];
    // A service that grants no lease stops expiring keys while this key has a time to live.
    if lease.is_granted() {
        words.extend([&b"PX"[..], CHECKPOINT_TTL_MS]);
    }
    service.ask(&[b"SELECT", b"0"])?;
    service.ask(&words).context("cannot save the checkpoint")?;
    Ok(())
}

/// The keys that changed last. A loss at the end of the stream shows in these first.
#[derive(Default)]
pub struct Recent {
    pub keys: BTreeSet<Name>,
    order: VecDeque<Name>,
}

impl Recent {
    fn add(&mut self, name: Name) {
        if name.1.len() <= RECENT_KEY_LEN_MAX && self.keys.insert(name.clone()) {
            self.order.push_back(name);
        }
        if self.order.len() > RECENT_KEYS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.keys.remove(&oldest);
        }
    }
}

/// Applies the source's changes to the service.
pub struct Follower {
    pub source: Source,
    pub control: Control,
    pub loader: Loader,
    pub report: Report,
    pub recent: Recent,
    pub asked: Asked,
    /// A client has written to the source since this was last cleared. Expiry does not count.
    pub written: bool,
    lease: Lease,
    resync: Option<Resync>,
    batch: Vec<Change>,
    batch_len: usize,
    /// Databases that the service is known to have.
    known: Vec<u32>,
    /// Up to here the service has everything.
    applied: ReplOffset,
    /// When the last checkpoint was saved, and whether the service has changed since.
    saved: Option<Instant>,
    dirty: bool,
}

impl Follower {
    pub fn new(
        source: Source,
        control: Control,
        loader: Loader,
        lease: Lease,
        report: Report,
        asked: Asked,
    ) -> Follower {
        Follower {
            applied: source.place().clone(),
            source,
            control,
            loader,
            report,
            recent: Recent::default(),
            asked,
            written: true,
            lease,
            resync: None,
            batch: Vec::new(),
            batch_len: 0,
            known: vec![0],
            saved: None,
            dirty: false,
        }
    }

    /// Where the source's stream ends now.
    pub fn source_offset(&mut self) -> anyhow::Result<u64> {
        self.control.replication()?.offset(&self.source.place().id)
    }

    /// Copies the keys of all changes up to now instead of replaying those changes.
    pub fn begin_resync(&mut self) -> anyhow::Result<()> {
        self.resync = Some(Resync::new(self.source_offset()?));
        Ok(())
    }

    /// Whether the service has everything up to this offset.
    pub fn has_applied(&self, offset: u64) -> bool {
        self.resync.is_none() && self.applied.offset >= offset
    }

    /// Applies what has arrived, waiting at most a tick for it. Returns whether there was anything.
    pub fn step(&mut self) -> anyhow::Result<bool> {
        let stepped = self.advance();
        self.check_stop()?;
        stepped
    }

    pub fn check_stop(&self) -> anyhow::Result<()> {
        if self.asked.stop.load(Relaxed) {
            bail!("stopped at offset {}; {HOW_TO_RESUME}", self.applied.offset);
        }
        Ok(())
    }

    fn advance(&mut self) -> anyhow::Result<bool> {
        let place = self.source.place();
        let mut has_work = false;
        if let Some(resync) = &mut self.resync {
            resync.read(&mut self.control, &place.id, place.offset)?;
            has_work = resync.is_due(place.offset) && !self.source.within();
        }
        self.source.alive()?;
        let has_work = has_work || self.source.wait()?;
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
        if self.saved.is_none_or(|at| at.elapsed() >= interval) {
            self.checkpoint()?;
        }
        Ok(has_work)
    }

    /// Adds a change to the batch, unless a resync covers it.
    fn accept(&mut self, mut change: Change) -> anyhow::Result<()> {
        rewrite(&mut change.words);
        self.know(change.db)?;
        self.written = self.written || self.is_write(&change)?;
        for name in requests::keys_of(&change) {
            self.recent.add(name);
        }
        if let Some(resync) = &mut self.resync
            && resync.absorbs(&change, self.source.place().offset)?
        {
            self.report.changes += 1;
            return Ok(());
        }
        self.batch_len += change.words.iter().map(Vec::len).sum::<usize>();
        self.batch.push(change);
        Ok(())
    }

    /// Whether a change is anything but a published message or the deletion of an expired key.
    fn is_write(&mut self, change: &Change) -> anyhow::Result<bool> {
        Ok(match &change.words[..] {
            [name, ..] if is(name, "publish") || is(name, "spublish") => false,
            [name, key] if is(name, "del") || is(name, "unlink") => {
                let service = &mut self.loader.service;
                service.ask(&[b"SELECT", change.db.to_string().as_bytes()])?;
                let ttl = service.ask(&[b"PTTL", key])?.as_int().unwrap_or(-1);
                ttl == -1 || ttl > EXPIRY_SLACK_MS
            }
            _ => true,
        })
    }

    /// Makes sure that the service has a database, before a transaction relies on it.
    fn know(&mut self, db: u32) -> anyhow::Result<()> {
        if !self.known.contains(&db) {
            super::select(&mut self.loader.service, db)?;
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
        snapshot.install(&mut self.loader, &mut self.report)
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
        let (service, mut owners) = (&mut self.loader.service, Vec::new());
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
                failed.insert(i);
                self.skip(&batch[i], error);
            }
        }
        self.report.changes += (batch.len() - failed.len()) as u64;
        Ok(refused)
    }

    fn reply(&mut self) -> anyhow::Result<Value> {
        let reply = self.loader.service.reply();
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
        let (name, why) = (
            change.words[..change.words.len().min(2)].join(&b' '),
            without_arguments(why),
        );
        if self.report.skipped() == 0 {
            let name = name.escape_ascii();
            eprintln!(
                "warning: a change was not applied, so the import is incomplete: {name}: {why}"
            );
        }
        self.report.skip(change.db, &name, why);
    }

    /// Confirms the lease and then saves the position.
    pub fn checkpoint(&mut self) -> anyhow::Result<()> {
        let (service, unapplied) = (&mut self.loader.service, self.report.unapplied());
        let confirmed = self.lease.confirm(service, unapplied);
        confirmed
            .with_context(|| format!("lost the connection to the service ({HOW_TO_RESUME})"))?;
        let place = self.applied.clone();
        save(
            service,
            &self.lease,
            Checkpoint { place, unapplied }.text().as_bytes(),
        )?;
        (self.saved, self.dirty) = (Some(Instant::now()), false);
        Ok(())
    }

    /// Replaces the checkpoint by the source's key of that name, if any, and releases the lease.
    pub fn finish(mut self) -> anyhow::Result<Report> {
        self.checkpoint()?;
        let (control, name) = (&mut self.control, (0, IMPORT.to_vec()));
        control.conn.ask(&[b"SELECT", b"0"])?;
        // A cluster node answers with a redirection unless it owns the key's slot.
        if control
            .conn
            .ask(&[b"EXISTS", IMPORT])
            .is_ok_and(|n| n.as_int() == Some(1))
        {
            let own = Snapshot::read(control, &self.applied.id, vec![name])?;
            own.install(&mut self.loader, &mut self.report)?;
        } else {
            self.loader.service.ask(&[b"DEL", IMPORT])?;
        }
        Ok(self.report)
    }
}
