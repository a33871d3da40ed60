//! Forced recovery: turns one survivor of a cluster that lost its majority into a new single-node
//! cluster.
//!
//! Recovery works on the disk of the stopped node. It appends one log entry in a new term: a
//! membership that contains only this node. All entries in the node's log are kept, whether
//! committed or not. Writes that never reached this node are lost, and their number cannot be
//! known.
//!
//! The new cluster has a new id, which is part of every certificate, so no node of the old cluster
//! can reach it. The data directory records its cluster, and a node of another cluster refuses to
//! start on it.

mod replay;
pub mod rules;
pub mod seed;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc;

use anyhow::{Context, bail, ensure};
use openraft::EntryPayload;

use pontoon_common::data_dir::{CLUSTER, claim, mark};
use pontoon_engine::EngineState;
use pontoon_engine::region::restored::Rejoin;
use pontoon_keyspace::mutation;
use pontoon_keyspace::rules::{Installed, Replacement, Rules};
use pontoon_store::{self as store, Store};
use pontoon_wal::{self as wal, Log};

use self::replay::{Purpose, replay};
use super::codec;
use super::types::{Entry, LogId, Member, Membership, NodeId, Payload, StoredMembership, Vote};
use crate::limits;

/// A callback that inspects restored data before the restore completes. It may fail the restore, or
/// add a message for the user to `Installed::notes`.
pub type DataCheck<'a> = &'a dyn Fn(&EngineState, &mut Installed) -> anyhow::Result<()>;

/// A callback that is called after the last entry of a backup, and before any entry that postpones
/// expiry times. It returns further entries to apply, one at a time.
pub type Continuation<'a> = &'a dyn Fn(&EngineState) -> anyhow::Result<Option<Payload>>;

/// The data directory of a stopped node, locked by this process.
pub struct Survivor {
    /// The node's id.
    pub id: NodeId,
    /// The id of the last entry in the log, or of the last entry applied to the store if the store
    /// is ahead.
    pub last: wal::Id,
    is_store_ahead: bool,
    /// The cluster time of the last entry that has one, in Unix milliseconds, or 0.
    pub time_ms: u64,
    /// The highest index that the node knows to be committed.
    pub committed: u64,
    /// The highest index whose changes are in the store.
    pub durable: u64,
    /// The voters of the node's newest membership.
    pub voters: BTreeSet<NodeId>,
    member: Option<Member>,
    term: u64,
    log: Log,
}

impl Survivor {
    /// Opens the disk of node `id` in `data_dir`. Changes nothing. Blocks while the log is read.
    ///
    /// # Errors
    /// Fails if the node is running, its log or store is corrupt, or there is nothing to recover.
    pub fn open(data_dir: &Path, id: NodeId, segment_len: u32) -> anyhow::Result<Survivor> {
        ensure!(
            data_dir.join("log").is_dir(),
            "{} contains no log; there is nothing to recover",
            data_dir.display()
        );

        let options = wal::Options {
            segment_len,
            ..wal::Options::default()
        };
        let log = Log::open(data_dir.join("log"), options)
            .context("cannot open the log; the node must be stopped and its log intact")?;
        let (store, position) = open_store(data_dir)
            .context("cannot open the store; the node must be stopped and its store intact")?;
        drop(store);

        let stored: StoredMembership = match &position {
            Some(at) if !at.membership.is_empty() => serde_json::from_slice(&at.membership)?,
            _ => StoredMembership::default(),
        };
        let mut membership = stored.membership().clone();

        let Some(end) = log.last() else {
            bail!("the log is empty: there is nothing to recover");
        };
        let applied = position.as_ref().map(|p| wal::Id {
            term: p.term,
            index: p.index,
        });
        // A node may apply a committed entry before syncing it, so after a power failure the store
        // can be ahead of the log.
        let store_ahead = applied.filter(|at| !contains_entry(&log, *at));
        let last = store_ahead.unwrap_or(end);

        let mut last_payload = None;
        let first = log.first_index().unwrap_or(last.index + 1);
        let next = first.max(applied.map_or(0, |at| at.index + 1));
        for entry in read_log(&log, next..last.index + 1) {
            match entry?.payload {
                EntryPayload::Membership(newer) => membership = newer,
                EntryPayload::Normal(payload) => last_payload = Some(payload),
                EntryPayload::Blank => {}
            }
        }

        let time_ms = last_payload.map(|payload| mutation::entry::time_in(&payload.0));
        let time_ms = time_ms.transpose()?.flatten();
        let vote_term = match log.vote() {
            Some(bytes) => codec::decode_vote(&mut &bytes[..])?.leader_id.term,
            None => 0,
        };
        let applied_ms = position.as_ref().map_or(0, |p| p.service_time_ms);

        Ok(Survivor {
            id,
            last,
            is_store_ahead: store_ahead.is_some(),
            time_ms: time_ms.unwrap_or(applied_ms),
            committed: log.committed().map_or(0, |c| c.index),
            durable: position.map_or(0, |p| p.index),
            voters: membership.voter_ids().collect(),
            member: membership.get_node(&id).cloned(),
            term: vote_term.max(last.term),
            log,
        })
    }

    /// The last entry that the node knows to be committed.
    pub fn last_committed(&self) -> Option<wal::Id> {
        self.log.committed()
    }

    /// The text that an operator must enter to confirm this node and log position: `node-2@7-1234`.
    pub fn confirmation(&self) -> String {
        format!("node-{}@{}-{}", self.id, self.last.term, self.last.index)
    }

    /// Makes this node the only voter of the new cluster `cluster`. Returns the new last log id.
    ///
    /// # Errors
    /// Fails if the node is not a data node or the disk fails. The recovery can then be repeated.
    pub fn recover(&self, data_dir: &Path, cluster: &str) -> anyhow::Result<wal::Id> {
        let member = self.claim(data_dir, cluster)?;
        self.become_sole_voter(member)
    }

    /// Like [`Survivor::recover`], and also installs the newest users and settings: those in
    /// `rules`, or those at the end of the log. `databases` is the configured number of databases.
    /// Blocks.
    pub fn recover_with(
        &self,
        data_dir: &Path,
        cluster: &str,
        databases: u32,
        rules: &Replacement,
    ) -> anyhow::Result<(wal::Id, Installed)> {
        let member = self.claim(data_dir, cluster)?;
        let (store, position) = open_store(data_dir)?;
        let stored = self::rules::in_store(&store)?;
        let unapplied = || self.entries_after(position.as_ref());
        let in_log = self::rules::after(stored.clone(), position.as_ref(), unapplied())?;

        // Install newer rules (users and settings) even if the store already has them: an earlier
        // attempt may have written them and stopped before it purged the log.
        let installed = if rules.applicable(self.last).is_none() && stored == in_log {
            drop(store);
            Installed {
                is_current: rules.current.as_ref() == Some(&stored),
                rules: stored,
                notes: Vec::new(),
            }
        } else {
            let opened = (store, position.clone());
            let purpose = Purpose::Recovery;
            let (last, installed) =
                replay(data_dir, opened, databases, unapplied(), rules, purpose)?;
            self.log.purge(last)?;
            installed
        };

        Ok((self.become_sole_voter(member)?, installed))
    }

    /// The entries of the log that a store at `position` does not hold yet.
    fn entries_after(
        &self,
        position: Option<&store::Position>,
    ) -> impl Iterator<Item = anyhow::Result<Entry>> {
        let first = self.log.first_index().unwrap_or(self.last.index + 1);
        let next = first.max(position.map_or(0, |at| at.index + 1));
        read_log(&self.log, next..self.last.index + 1)
    }

    /// Writes the new cluster's id to the data directory, and returns this node's entry in the
    /// membership. Fails unless the membership lists this node as a data node.
    fn claim(&self, data_dir: &Path, cluster: &str) -> anyhow::Result<Member> {
        let Some(member) = self.member.clone().filter(|m| m.data) else {
            bail!(
                "cannot recover from node {}: its log does not list it as a data node",
                self.id
            );
        };

        // Write the cluster id first, so that the node cannot rejoin the old cluster even if a
        // later step fails.
        mark(data_dir, cluster)?;
        if self.is_store_ahead {
            // Advance the log to the store's position. Otherwise the next start would do so, and
            // would discard the new membership.
            self.log.truncate(self.last.index)?;
            self.log.purge(self.last)?;
        }
        Ok(member)
    }

    fn become_sole_voter(&self, member: Member) -> anyhow::Result<wal::Id> {
        let last = become_sole_voter(&self.log, self.last, self.term, self.id, member)?;
        self.log.close();
        Ok(last)
    }
}

/// Changes the survivor's addresses for the new cluster, because a node that starts from a copied
/// disk has different addresses.
pub fn relocate(
    survivor: &mut Survivor,
    peer_addr: String,
    client_addr: String,
    announced: String,
) {
    if let Some(member) = &mut survivor.member {
        member.peer_addr = peer_addr;
        member.client_addr = client_addr;
        member.announced = announced;
    }
}

/// Returns the last log id of the stopped node `id` of `cluster`, and its users and settings at
/// that point. Blocks.
pub fn rules_on_disk(
    data_dir: &Path,
    id: NodeId,
    cluster: &str,
) -> anyhow::Result<(wal::Id, Rules)> {
    ensure!(
        data_dir.join(CLUSTER).exists(),
        "the directory contains no data"
    );
    claim(data_dir, cluster)?;

    let node = Survivor::open(data_dir, id, wal::Options::default().segment_len)?;
    let (store, position) = open_store(data_dir)?;
    let position = position.as_ref();
    let rules = rules::after(
        rules::in_store(&store)?,
        position,
        node.entries_after(position),
    )?;
    Ok((node.last, rules))
}

/// Returns the users and settings after a backup's `checkpoint` and the `entries` that follow it.
/// The checkpoint is moved into the empty directory `scratch`. Blocks.
pub fn rules_in_backup(
    scratch: &Path,
    checkpoint: &Path,
    entries: impl Iterator<Item = wal::Entry>,
) -> anyhow::Result<Rules> {
    let (store, _) = open_store(scratch)?;
    let position = store.install_blocking(checkpoint)?;
    let stored = rules::in_store(&store)?;
    rules::after(stored, Some(&position), entries.map(decode))
}

fn open_store(data_dir: &Path) -> Result<(Store, Option<store::Position>), store::Error> {
    let options = store::Options::new(data_dir.join("store"));
    Store::open(options, Box::new(|_| ()))
}

fn decode(entry: wal::Entry) -> anyhow::Result<Entry> {
    let id = LogId::new_term_index(entry.id.term, entry.id.index);
    Ok(codec::entry_from_parts(id, entry.kind, entry.body)?)
}

/// Returns an iterator that reads the entries in `range` in chunks. The caller must stop at the
/// first error.
fn read_log(log: &Log, mut range: Range<u64>) -> impl Iterator<Item = anyhow::Result<Entry>> {
    let mut read = Vec::new().into_iter();
    std::iter::from_fn(move || {
        if read.len() == 0 && !range.is_empty() {
            match log.read(range.clone(), limits::LOG_READ_LEN as usize) {
                Ok(entries) => read = entries.into_iter(),
                Err(error) => return Some(Err(error.into())),
            }
        }
        let entry: wal::Entry = read.next()?;
        range.start = entry.id.index + 1;
        Some(decode(entry))
    })
}

/// Whether a log has an entry, or had it before it was purged.
fn contains_entry(log: &Log, id: wal::Id) -> bool {
    let was_purged = log.purged().is_some_and(|purged| id.index <= purged.index);
    was_purged || log.last_of_terms(id.index..id.index + 1) == [id]
}

/// Makes node `id` the only voter, by durably appending a membership entry after `last`, in term
/// `term + 1`. Returns the id of that entry.
fn become_sole_voter(
    log: &Log,
    last: wal::Id,
    term: u64,
    id: NodeId,
    member: Member,
) -> anyhow::Result<wal::Id> {
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]))?;
    append_membership(log, last, term, id, membership)
}

/// Durably appends `membership` after `last`, as an entry that node `id` wrote in term `term + 1`.
fn append_membership(
    log: &Log,
    last: wal::Id,
    term: u64,
    id: NodeId,
    membership: Membership,
) -> anyhow::Result<wal::Id> {
    let term = term + 1;
    let log_id = LogId::new_term_index(term, last.index + 1);
    let entry = codec::log_entry(&Entry {
        log_id,
        payload: EntryPayload::Membership(membership),
    });
    let last = entry.id;

    let mut vote = Vec::new();
    codec::encode_vote(&Vote::new_committed(term, id), &mut vote);

    let (tx, rx) = mpsc::channel();
    let voted = tx.clone();
    let vote_done: wal::Done = Box::new(move |r| drop(voted.send(r)));
    log.save_vote(vote.into(), vote_done)?;
    log.append(vec![entry], Box::new(move |r| drop(tx.send(r))))?;
    for _ in 0..2 {
        rx.recv().context("the log stopped")??;
    }
    Ok(last)
}

/// Builds the log entry that follows `last` and postpones expiry times by `by_ms`
/// (`mutation::Entry::Shift`). The keys are divided into `slices` groups, and the entry covers
/// group number `slice`.
pub fn shift_after(last: wal::Id, by_ms: u64, (slice, slices): (u64, u64)) -> wal::Entry {
    let payload = Payload(mutation::entry::encode_shift(by_ms, slice, slices).into());
    let log_id = LogId::new_term_index(last.term, last.index + 1);
    codec::log_entry(&Entry {
        log_id,
        payload: EntryPayload::Normal(payload),
    })
}

/// Builds a node's data directory from a backup: `checkpoint`, whose last entry is `at`,
/// and the `entries` that follow it. `rules` may replace the backup's users and settings. The node
/// becomes the only voter of the new cluster `cluster`, in a new term. `pair` is set if that replaces
/// a service that is paired with another region. `stops_replication` turns `REPLICAOF` off. Blocks.
///
/// # Errors
/// Fails if `data_dir` already holds a node, the checkpoint is corrupt, the entries are not
/// consecutive, `check` rejects the data, or the disk fails.
pub fn bootstrap_checked(
    data_dir: &Path,
    (checkpoint, at): (&Path, wal::Id),
    entries: impl Iterator<Item = anyhow::Result<wal::Entry>>,
    (id, member): (NodeId, Member),
    cluster: &str,
    (rules, stops_replication, pair): (&Replacement, bool, Option<&Rejoin>),
    (continuation, check): (Continuation<'_>, DataCheck<'_>),
) -> anyhow::Result<(wal::Id, Installed)> {
    /// The database count in the checkpoint's JSON metadata (`Position::extra`).
    #[derive(serde::Deserialize)]
    struct Extra {
        databases: u32,
    }

    ensure!(
        !pontoon_common::fs::exists(&data_dir.join(CLUSTER))?,
        "{} already contains a node's data",
        data_dir.display()
    );

    let (store, _) = open_store(data_dir)?;
    let position = store.install_blocking(checkpoint)?;
    ensure!(
        (position.term, position.index) == (at.term, at.index),
        "the checkpoint ends at {}-{}, but {}-{} was expected",
        position.term,
        position.index,
        at.term,
        at.index
    );

    let Extra { databases } = serde_json::from_slice(&position.extra)
        .context("the checkpoint is not from a data node")?;
    let mut last = at;
    let entries = entries.map(|entry| {
        let entry = entry?;
        ensure!(
            entry.id.index == last.index + 1 && entry.id.term >= last.term,
            "entry {}-{} does not follow {}-{}",
            entry.id.term,
            entry.id.index,
            last.term,
            last.index
        );
        last = entry.id;
        decode(entry)
    });

    let opened = (store, Some(position));
    let purpose = Purpose::Restore {
        continuation,
        check,
        pair,
        stops_replication,
    };
    let (last, installed) = replay(data_dir, opened, databases, entries, rules, purpose)?;

    let log = Log::open(data_dir.join("log"), wal::Options::default())?;
    log.purge(last)?;
    let end = become_sole_voter(&log, last, last.term, id, member)?;
    log.close();

    // Write the cluster id last, so that an interrupted restore is not mistaken for a complete data
    // directory.
    mark(data_dir, cluster)?;
    Ok((end, installed))
}
