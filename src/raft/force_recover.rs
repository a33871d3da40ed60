//! Forced recovery: turns one survivor of a cluster that lost its majority into a new single-node
//! cluster.
//!
//! Recovery works on the disk of the stopped node. It appends one log entry in a new term: a
//! membership that contains only this node. Everything that the node has is kept, whether committed
//! or not. Writes that it does not have are lost, and their number cannot be known.
//!
//! The new cluster has a new id, which is part of every certificate, so no node of the old cluster
//! can reach it. The data directory records its cluster, and a node of another cluster refuses to
//! start on it.

mod replay;
pub mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc;

use anyhow::{Context, bail, ensure};
use openraft::EntryPayload;

use pontoon_common::data_dir::{CLUSTER, claim, mark};
use pontoon_engine::EngineState;
use pontoon_keyspace::mutation;
use pontoon_keyspace::rules::{Installed, Replacement, Rules};
use pontoon_store::{self as store, Store};
use pontoon_wal::{self as wal, Log};

use self::replay::replay;
use super::codec;
use super::types::{Entry, LogId, Member, Membership, NodeId, Payload, StoredMembership, Vote};
use crate::limits;

/// Inspects restored data before it becomes a node's. It may refuse the data, or add a note.
pub type DataCheck<'a> = &'a dyn Fn(&EngineState, &mut Installed) -> anyhow::Result<()>;

const ACCEPT_ANY: DataCheck<'static> = &|_, _| Ok(());

/// A stopped node's disk, held by this process.
pub struct Survivor {
    /// The node.
    pub id: NodeId,
    /// The last entry of its log, or of its store where that has more.
    pub last: wal::Id,
    is_beyond_log: bool,
    /// The service time of the last entry that has one, Unix milliseconds; 0 where none has.
    pub time_ms: u64,
    /// The highest entry that it knows to be committed.
    pub committed: u64,
    /// The highest entry whose effect is in its store.
    pub durable: u64,
    /// Who votes, by its newest membership.
    pub voters: BTreeSet<NodeId>,
    own: Option<Member>,
    term: u64,
    log: Log,
}

impl Survivor {
    /// Opens the disk of node `id` in `data_dir`. Changes nothing. Blocks while the log is read.
    ///
    /// # Errors
    /// When the node runs, or log or store are damaged, or there is nothing to recover.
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
        // It applies what a majority has before its own log has it, and may have lost its power in between.
        let beyond = applied.filter(|at| !has(&log, *at));
        let last = beyond.unwrap_or(end);
        let mut stamped = None;
        let first = log.first_index().unwrap_or(last.index + 1);
        let next = first.max(applied.map_or(0, |at| at.index + 1));
        for entry in read_log(&log, next..last.index + 1) {
            match entry?.payload {
                EntryPayload::Membership(newer) => membership = newer,
                EntryPayload::Normal(ours) => stamped = Some(ours),
                EntryPayload::Blank => {}
            }
        }
        let time_ms = stamped.map(|ours| mutation::entry::time_in(&ours.0));
        let time_ms = time_ms.transpose()?.flatten();
        let vote = match log.vote() {
            Some(bytes) => codec::decode_vote(&mut &bytes[..])?.leader_id.term,
            None => 0,
        };
        let applied_ms = position.as_ref().map_or(0, |p| p.service_time_ms);
        Ok(Survivor {
            id,
            last,
            is_beyond_log: beyond.is_some(),
            time_ms: time_ms.unwrap_or(applied_ms),
            committed: log.committed().map_or(0, |c| c.index),
            durable: position.map_or(0, |p| p.index),
            voters: membership.voter_ids().collect(),
            own: membership.get_node(&id).cloned(),
            term: vote.max(last.term),
            log,
        })
    }

    /// What an operator must repeat, so that it is this node and this state that is meant: `node-2@7-1234`.
    pub fn confirmation(&self) -> String {
        format!("node-{}@{}-{}", self.id, self.last.term, self.last.index)
    }

    /// Makes this node the only voter, of the new cluster `cluster`. Returns the last log id then.
    ///
    /// # Errors
    /// When the node is no member with data, or the disk fails; then nothing was decided, and it can be done again.
    pub fn recover(&self, data_dir: &Path, cluster: &str) -> anyhow::Result<wal::Id> {
        let own = self.claim(data_dir, cluster)?;
        self.stand_alone(own)
    }

    /// The same, and the node starts with the newest rules: `rules`, or those at the end of its
    /// log. `databases` is the number in its configuration. Blocks.
    pub fn recover_with(
        &self,
        data_dir: &Path,
        cluster: &str,
        databases: u32,
        rules: &Replacement,
    ) -> anyhow::Result<(wal::Id, Installed)> {
        let own = self.claim(data_dir, cluster)?;
        let (store, position) = open_store(data_dir)?;
        let stored = self::rules::in_store(&store)?;
        let unapplied = || self.entries_after(position.as_ref());
        let in_log = self::rules::after(stored.clone(), position.as_ref(), unapplied())?;
        // Newer rules are installed even if the store has them: an earlier attempt may have
        // written them and stopped before it purged the log.
        let installed = if rules.applicable(self.last).is_none() && stored == in_log {
            drop(store);
            Installed {
                is_current: rules.current.as_ref() == Some(&stored),
                rules: stored,
                notes: Vec::new(),
            }
        } else {
            let opened = (store, position.clone());
            let (last, installed) =
                replay(data_dir, opened, databases, unapplied(), rules, ACCEPT_ANY)?;
            self.log.purge(last)?;
            installed
        };
        Ok((self.stand_alone(own)?, installed))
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

    /// Takes the disk for the new cluster, and returns this node's entry in the membership.
    fn claim(&self, data_dir: &Path, cluster: &str) -> anyhow::Result<Member> {
        let Some(own) = self.own.clone().filter(|m| m.data) else {
            bail!(
                "cannot recover from node {}: its log does not list it as a data node",
                self.id
            );
        };
        // The mark first: from then on no node of the old cluster starts here, whatever becomes of the rest.
        mark(data_dir, cluster)?;
        if self.is_beyond_log {
            // As the next start would. A membership before that would be dropped there, and the node be one of many again.
            self.log.truncate(self.last.index)?;
            self.log.purge(self.last)?;
        }
        Ok(own)
    }

    fn stand_alone(&self, own: Member) -> anyhow::Result<wal::Id> {
        let last = stand_alone(&self.log, self.last, self.term, self.id, own)?;
        self.log.close();
        Ok(last)
    }
}

/// Gives the survivor other addresses in the new cluster, as a copy of its disk needs.
pub fn relocate(
    survivor: &mut Survivor,
    peer_addr: String,
    client_addr: String,
    announced: String,
) {
    if let Some(own) = &mut survivor.own {
        own.peer_addr = peer_addr;
        own.client_addr = client_addr;
        own.announced = announced;
    }
}

/// The last entry on the disk of the stopped node `id` of `cluster`, and the rules after it. Blocks.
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

fn open_store(data_dir: &Path) -> Result<(Store, Option<store::Position>), store::Error> {
    let options = store::Options::new(data_dir.join("store"));
    Store::open(options, Box::new(|_| ()))
}

fn decode(entry: wal::Entry) -> anyhow::Result<Entry> {
    let id = LogId::new_term_index(entry.id.term, entry.id.index);
    Ok(codec::entry_of_parts(id, entry.kind, entry.body)?)
}

/// The entries in `range`, read a few at a time. The caller stops at the first error.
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
fn has(log: &Log, id: wal::Id) -> bool {
    let was_purged = log.purged().is_some_and(|purged| id.index <= purged.index);
    was_purged || log.last_of_terms(id.index..id.index + 1) == [id]
}

/// Adds to the end of `log`, whose last entry is `last`, a membership of node `id` alone, in a term after `term`. On disk on
/// return; the id of that entry.
fn stand_alone(
    log: &Log,
    last: wal::Id,
    term: u64,
    id: NodeId,
    own: Member,
) -> anyhow::Result<wal::Id> {
    let term = term + 1;
    let log_id = LogId::new_term_index(term, last.index + 1);
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, own)]))?;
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

/// The entry after `last` that shifts the expiry of one slice of the keys (`mutation::Entry::Shift`).
pub fn shift_after(last: wal::Id, by_ms: u64, (slice, of): (u64, u64)) -> wal::Entry {
    let payload = Payload(mutation::entry::encode_shift(by_ms, slice, of).into());
    let log_id = LogId::new_term_index(last.term, last.index + 1);
    codec::log_entry(&Entry {
        log_id,
        payload: EntryPayload::Normal(payload),
    })
}

/// Makes the disk of a node from a backup: the checkpoint `base`, whose last entry is `at`, and the `entries` that follow. The
/// node is the only voter of the new cluster `cluster`, in a term of its own. Blocks.
///
/// # Errors
/// When `data_dir` holds a node already, the checkpoint is damaged, entries do not follow, or the disk fails.
pub fn bootstrap_single_node(
    data_dir: &Path,
    base: &Path,
    at: wal::Id,
    entries: impl Iterator<Item = anyhow::Result<wal::Entry>>,
    node: (NodeId, Member),
    cluster: &str,
) -> anyhow::Result<wal::Id> {
    let rules = Replacement::default();
    let (last, _) = bootstrap_with_rules(data_dir, (base, at), entries, node, cluster, &rules)?;
    Ok(last)
}

/// The same, with other rules than those in the backup.
pub fn bootstrap_with_rules(
    data_dir: &Path,
    base: (&Path, wal::Id),
    entries: impl Iterator<Item = anyhow::Result<wal::Entry>>,
    node: (NodeId, Member),
    cluster: &str,
    rules: &Replacement,
) -> anyhow::Result<(wal::Id, Installed)> {
    bootstrap_checked(data_dir, base, entries, node, cluster, rules, ACCEPT_ANY)
}

/// Like [`bootstrap_with_rules`], but fails if `check` refuses the data.
pub fn bootstrap_checked(
    data_dir: &Path,
    (base, at): (&Path, wal::Id),
    entries: impl Iterator<Item = anyhow::Result<wal::Entry>>,
    (id, own): (NodeId, Member),
    cluster: &str,
    rules: &Replacement,
    check: DataCheck<'_>,
) -> anyhow::Result<(wal::Id, Installed)> {
    /// The part of a store's position that says how many databases its node had.
    #[derive(serde::Deserialize)]
    struct Extra {
        databases: u32,
    }
    ensure!(
        !data_dir.join(CLUSTER).exists(),
        "{} already contains a node's data",
        data_dir.display()
    );
    let (store, _) = open_store(data_dir)?;
    let position = store.install_blocking(base)?;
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
    let (last, installed) = replay(data_dir, opened, databases, entries, rules, check)?;
    let log = Log::open(data_dir.join("log"), wal::Options::default())?;
    log.purge(last)?;
    let end = stand_alone(&log, last, last.term, id, own)?;
    log.close();
    // The mark last: without it nothing of this is taken for a node.
    mark(data_dir, cluster)?;
    Ok((end, installed))
}
