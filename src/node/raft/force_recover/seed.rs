//! Builds the data directories of a new cluster from a checkpoint of another one, so that all of
//! its members start with the data, and none of it is loaded twice.
//!
//! Invariant: the cluster ID file, which marks a directory as complete, is written last.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, ensure};

use pontoon_common::data_dir::{CLUSTER, mark};
use pontoon_common::write_batch::WriteBatch;
use pontoon_store::{self as store, Position, Store};
use pontoon_wal::{self as wal, Log};

use super::append_membership;
use crate::types::{LogId, Member, Membership, NodeId, StoredMembership};

/// A cluster that starts from a checkpoint. All of its members are voters.
pub struct NewCluster {
    pub id: String,
    pub members: BTreeMap<NodeId, Member>,
}

/// Where and how one node's store and log are written.
pub struct Disk<'a> {
    pub data_dir: &'a Path,
    pub store: store::Options,
    pub log: wal::Options,
}

impl Disk<'_> {
    /// The directory of a node on a real machine.
    pub fn at(data_dir: &Path) -> Disk<'_> {
        Disk {
            data_dir,
            store: store::Options::new(data_dir.join("store")),
            log: wal::Options::default(),
        }
    }
}

impl NewCluster {
    /// Moves the verified `checkpoint` into a data node's directory, and adds the rows that `rows`
    /// returns, which must not change the digest. Returns the checkpoint's position. Blocks.
    pub fn seed_data_node(
        &self,
        disk: Disk<'_>,
        checkpoint: &Path,
        rows: impl FnOnce(&Position) -> WriteBatch,
    ) -> anyhow::Result<Position> {
        self.seed(disk, |store| {
            let position = store.install_blocking(checkpoint)?;
            Ok((rows(&position), position))
        })
    }

    /// Builds a witness's directory for the data nodes' `position`. Blocks.
    pub fn seed_witness(&self, disk: Disk<'_>, position: &Position) -> anyhow::Result<()> {
        let position = Position {
            index: position.index,
            term: position.term,
            ..Position::default()
        };
        self.seed(disk, |_| Ok((WriteBatch::default(), position)))?;
        Ok(())
    }

    fn seed(
        &self,
        disk: Disk<'_>,
        fill: impl FnOnce(&Store) -> anyhow::Result<(WriteBatch, Position)>,
    ) -> anyhow::Result<Position> {
        let dir = disk.data_dir;
        ensure!(
            !pontoon_common::fs::exists(&dir.join(CLUSTER))?,
            "{} already contains a node's data",
            dir.display()
        );
        let voters = self.members.keys().copied().collect();
        let membership = Membership::new(vec![voters], self.members.clone())?;

        // Replace the stored membership too, so that no node ever calls the other cluster's.
        let (store, _) = Store::open(disk.store, Box::new(|_| ()))?;
        let (rows, mut position) = fill(&store)?;
        let log_id = LogId::new_term_index(position.term, position.index);
        let stored = StoredMembership::new(Some(log_id), membership.clone());
        position.membership = serde_json::to_vec(&stored)?.into();
        store.submit(rows, position.clone());
        store.close()?;

        let last = wal::Id {
            term: position.term,
            index: position.index,
        };
        let data_node = self.members.iter().find(|(_, member)| member.data);
        let (leader, _) = data_node.context("the cluster has no data node")?;
        let log = Log::open(dir.join("log"), disk.log)?;
        log.purge(last)?;
        append_membership(&log, last, last.term, *leader, membership)?;
        log.close();

        mark(dir, &self.id)?;
        Ok(position)
    }
}
