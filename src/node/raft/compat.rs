//! Items that are kept only for compatibility with the public Rust API of an earlier release.
//! Pontoon itself does not call them.

pub mod group;
pub mod log_storage;

use std::path::Path;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};

use pontoon_common::clock::Clock;
use pontoon_common::disk_space::DiskSpace;
use pontoon_common::renamed;
use pontoon_engine::Engine;
use pontoon_keyspace::evict;
use pontoon_keyspace::rules::{Installed, Replacement, Rules};
use pontoon_net::transport::{Listen, Relayed};
use pontoon_proto::admin_server::Admin;
use pontoon_proto::peer_server::Peer;
use pontoon_proto::snapshot_chunk::Part;
use pontoon_proto::{ArchivedTo, ExtentReply, ExtentRequest};
use pontoon_store::compat::backend::{self, Backend};
use pontoon_store::{Position, Store, compat as released_store};
use pontoon_wal as wal;

use crate::force_recover::{Continuation, DataCheck, bootstrap_checked};
use crate::lease::Lease;
use crate::listener::{self, OptionalServices};
use crate::log_retention::Archive;
use crate::network::Factory;
use crate::peer_service::VoteGate;
use crate::peer_service::{RaftHandle, Service};
use crate::snapshot_stream::{Error, Progress, Receiver};
use crate::state_machine::{Extra, OpenOptions, StateMachine, load_data};
use crate::types::{Member, NodeId};
use crate::witness::Watchdog;

/// Like [`bootstrap_with_rules`], but keeps the backup's users and settings.
pub fn bootstrap_single_node(
    data_dir: &Path,
    checkpoint: &Path,
    at: wal::Id,
    entries: impl Iterator<Item = anyhow::Result<wal::Entry>>,
    node: (NodeId, Member),
    cluster: &str,
) -> anyhow::Result<wal::Id> {
    let rules = Replacement::default();
    let (last, _) =
        bootstrap_with_rules(data_dir, (checkpoint, at), entries, node, cluster, &rules)?;
    Ok(last)
}

/// Like [`bootstrap_checked`], but without a callback that can reject the restored data.
pub fn bootstrap_with_rules(
    data_dir: &Path,
    checkpoint: (&Path, wal::Id),
    entries: impl Iterator<Item = anyhow::Result<wal::Entry>>,
    node: (NodeId, Member),
    cluster: &str,
    rules: &Replacement,
) -> anyhow::Result<(wal::Id, Installed)> {
    const ADD_NOTHING: Continuation<'static> = &|_| Ok(None);
    const ACCEPT_ANY: DataCheck<'static> = &|_, _| Ok(());
    bootstrap_checked(
        data_dir,
        checkpoint,
        entries,
        node,
        cluster,
        (rules, None),
        (ADD_NOTHING, ACCEPT_ANY),
    )
}

/// Like [`listener::serve_with_hints`], but without append links, access hints and WAIT.
pub async fn serve<P: Peer, A: Admin>(
    listener: Box<dyn Listen>,
    peer: P,
    admin: A,
    relays: mpsc::Sender<Relayed>,
    stop: watch::Receiver<bool>,
) -> Result<(), tonic::transport::Error> {
    let optional = (OptionalServices::default(), None);
    listener::serve(listener, Arc::new(peer), admin, optional, relays, stop).await
}

/// Loads a checkpoint into memory as a node would, using the new directory `dir`. Returns its
/// digest and number of keys. Blocks.
///
/// # Errors
/// Fails if the checkpoint is corrupt or does not match its recorded digest.
pub fn prove(dir: &Path, checkpoint: &Path) -> anyhow::Result<(u128, u64)> {
    let options = pontoon_store::Options::new(dir.join("store"));
    let (store, _) = Store::open(options, Box::new(|_| ()))?;
    let store = std::sync::Arc::new(store);
    let position = store.install_blocking(checkpoint)?;
    anyhow::ensure!(
        !position.extra.is_empty(),
        "the checkpoint is from a witness and has no data"
    );

    let extra: Extra = serde_json::from_slice(&position.extra)?;
    let load_options = (
        extra.databases,
        1,
        pontoon_keyspace::types::Limits::default(),
        pontoon_keyspace::Layout::Compact,
    );
    let ks = load_data(
        &store,
        &position,
        &extra,
        load_options,
        evict::Settings::default(),
    )?;

    // Loading has not read the values of a tiered service.
    let values = crate::cold_values::of(&store);
    let keys = (0..ks.databases()).flat_map(|db| pontoon_keyspace::Keys::keys(&ks, db));
    for key in keys.filter_map(|key| key.cold_key()) {
        key.read(&*values)?;
    }
    store.close()?;
    Ok((ks.digest(), ks.len() as u64))
}

/// Reads the users and settings from a store.
pub fn in_store(store: &released_store::Store) -> anyhow::Result<Rules> {
    crate::force_recover::rules::in_store(&released_store::to_current(store))
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl StateMachine {
    pub fn open(
        engine: Arc<Engine>,
        store: Arc<released_store::Store>,
        position: Option<Position>,
        snapshots: &Path,
        databases: u32,
        load_threads: usize,
        witness: bool,
    ) -> anyhow::Result<StateMachine> {
        let options = OpenOptions {
            snapshots: snapshots.into(),
            databases,
            load_threads,
            witness,
        };
        options.open(engine, released_store::to_current(&store), position)
    }

    pub async fn reload(&mut self, log: &wal::compat::Log) -> anyhow::Result<()> {
        self.reload_data(&wal::compat::to_current(log)).await
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Archive {
    renamed! {
        fn keep_behind(self: &Self, end: u64) = retain_after;
        fn lacks(self: &Self, complete: Option<u64>, purged: u64) -> bool = is_behind;
        fn upto(self: &Self, purged: u64) -> u64 = purge_limit;
    }

    pub async fn note(&self, to: ArchivedTo) {
        self.record(to).await
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Factory {
    pub fn takes_snapshot(&self, node: NodeId) -> bool {
        self.is_receiving_snapshot(node)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Lease {
    renamed! {
        fn is_own(self: &Self) -> bool = is_sole_voter;
        fn late(self: &Self) -> bool = awaits_renewal;
        fn stamp(self: &Self) -> u64 = send_time;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Progress {
    renamed! {
        fn is_taken(self: &Self) -> bool = has_started;
        fn take(self: &Self) = mark_started;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Receiver {
    pub fn take(&mut self, part: Part) -> Result<(), Error> {
        self.receive(part)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl<R: RaftHandle> Service<R> {
    renamed! {
        fn keeping_for(self: Self, archive: Arc<Archive>) -> Self = with_archive;
        fn refusing_entries_on_a_full(self: Self, disk: Arc<DiskSpace>) -> Self = with_disk_space;
        fn watched_by(self: Self, watchdog: Option<Arc<Watchdog>>) -> Self = with_watchdog;
    }

    pub fn checking_with(self, backend: Option<Arc<dyn Backend>>) -> Self {
        self.with_snapshot_verifier(backend.map(backend::to_current))
    }

    pub fn telling(
        self,
        extent: impl Fn(NodeId, ExtentRequest) -> ExtentReply + Send + Sync + 'static,
    ) -> Self {
        self.with_extent_handler(extent)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl VoteGate {
    renamed! {
        fn is_shut(self: &Self) -> bool = awaits_admission;
        fn open_now(self: &Self) = admit;
        fn shut(clock: Clock) -> Self = unadmitted;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Watchdog {
    pub fn heard(&self) {
        self.reset()
    }
}
