//! Items that are kept only for compatibility with the public Rust API of an earlier release.
//! Pontoon itself does not call them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use pontoon_keyspace::evict;
use pontoon_keyspace::rules::{Installed, Replacement};
use pontoon_net::transport::{Listen, Relayed};
use pontoon_proto::admin_server::Admin;
use pontoon_proto::peer_server::Peer;
use pontoon_store::Store;
use pontoon_wal as wal;

use crate::force_recover::{ACCEPT_ANY, bootstrap_checked};
use crate::group::Group;
use crate::listener::serve_with_hints;
use crate::state_machine::{Extra, load_data};
use crate::types::{Member, NodeId};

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
    bootstrap_checked(
        data_dir, checkpoint, entries, node, cluster, rules, ACCEPT_ANY,
    )
}

/// Like [`serve_with_hints`], but without the services for access hints and for WAIT.
pub async fn serve<P: Peer, A: Admin>(
    listener: Box<dyn Listen>,
    peer: P,
    admin: A,
    relays: mpsc::Sender<Relayed>,
    stop: watch::Receiver<bool>,
) -> Result<(), tonic::transport::Error> {
    serve_with_hints(listener, peer, admin, None, None, relays, stop).await
}

/// Loads a checkpoint into memory as a node would, using the new directory `dir`. Returns its
/// digest and number of keys. Blocks.
///
/// # Errors
/// Fails if the checkpoint is corrupt or does not match its recorded digest.
pub fn prove(dir: &Path, checkpoint: &Path) -> anyhow::Result<(u128, u64)> {
    let options = pontoon_store::Options::new(dir.join("store"));
    let (store, _) = Store::open(options, Box::new(|_| ()))?;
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
    );
    let ks = load_data(
        &store,
        &position,
        &extra,
        load_options,
        evict::Settings::default(),
    )?;
    store.close()?;
    Ok((ks.digest(), ks.len() as u64))
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Group {
    pub async fn covered(&self, removed: NodeId, added: NodeId) -> Result<(), String> {
        let checked = self.check_witness_gap(removed, added).await;
        checked.map_err(|error| error.to_string())
    }

    pub async fn hand_over(
        self: &Arc<Self>,
        to: NodeId,
        timeout: Duration,
    ) -> Result<NodeId, String> {
        let leader = self.transfer_leadership(to, timeout).await;
        leader.map_err(|error| error.to_string())
    }

    pub async fn read_index(self: &Arc<Self>) -> Result<u64, String> {
        let index = self.apply_read_index().await;
        index.map_err(|error| error.to_string())
    }

    pub fn reload(self: &Arc<Self>) -> Result<(), String> {
        self.start_reload();
        Ok(())
    }
}
