//! Functions that are kept only for compatibility with the public Rust API of an earlier release.
//! Pontoon itself does not call them.

pub mod env;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pontoon_backup::rules::{Installed, Replacement};
use pontoon_backup::{Error, Repository, target};
use pontoon_config as config;
use pontoon_raft::types::{Member, NodeId};
use pontoon_store::compat::{self as store, Store};
use pontoon_wal::compat::{self as wal, Log};

use self::env::run_on;
use crate::env::SystemEnv;
use crate::restore::{NewNode, Request, Restored, restore_node};

/// The point to restore to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The end of the archive.
    Newest,
    /// Up to and including this log index.
    Index(u64),
    /// Up to and including this cluster time, in Unix milliseconds.
    Time(u64),
}

/// Like [`run_on`], with the real clock, disk and network ([`SystemEnv`]).
pub async fn run(config: config::Node, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
    run_on(&SystemEnv::default(), config, shutdown).await
}

/// Like [`restore_with`], but keeps the backup's users and settings.
pub async fn restore(
    repository: &Repository,
    target: (Target, bool),
    data_dir: &Path,
    node: (NodeId, Member),
    cluster: &str,
) -> Result<Restored, Error> {
    let rules = Replacement::default();
    let (restored, _) = restore_with(repository, target, data_dir, node, cluster, &rules).await?;
    Ok(restored)
}

/// Like [`restore_node`], but accepts data of any size.
pub async fn restore_with(
    repository: &Repository,
    target: (Target, bool),
    data_dir: &Path,
    (id, member): (NodeId, Member),
    cluster: &str,
    rules: &Replacement,
) -> Result<(Restored, Installed), Error> {
    let node = NewNode {
        id,
        member,
        cluster: cluster.into(),
        rules: rules.clone(),
        capacity: None,
        pair: None,
    };
    let request = Request {
        target: match target.0 {
            Target::Newest => target::Target::Newest,
            Target::Index(index) => target::Target::Index(index),
            Target::Time(ms) => target::Target::Time(ms),
        },
        shift_expiry: target.1,
        seen: 0,
    };

    let (restored, installed, _) = restore_node(repository, request, data_dir, &node).await?;
    Ok((restored, installed))
}

/// See [`crate::corruption::scrub`].
pub async fn scrub(log: Log, store: Arc<Store>, dir: PathBuf, interval: Duration) -> anyhow::Error {
    let log = wal::to_current(&log);
    crate::corruption::scrub(log, store::to_current(&store), dir, interval).await
}
