//! What a simulated node needs to be part of a shard: the list of shards, connections to them, and
//! checkpoints of its store.

use std::io;
use std::ops::Bound::{Excluded, Unbounded};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use pontoon_net::shard_directory::{Directory, Entry, FILE_NAME};
use pontoon_net::transport::Stream;
use pontoon_raft::group::Group;
use pontoon_server::replicas::{Checkpoint, Checkpoints, Cursor, Replicas};
use pontoon_server::{Server, shards};
use pontoon_store::Store;

use super::{Layout, SHARDS, nodes_of};
use crate::net::Net;
use crate::rows::{self, Rows};

#[derive(Clone)]
pub(crate) struct Membership {
    /// The start of the shards' cluster IDs.
    pub service: &'static str,
    pub number: u16,
    /// The file that lists the shards.
    pub directory: PathBuf,
    /// The node's data directory.
    pub dir: PathBuf,
}

fn cluster_id(service: &str, number: u16) -> String {
    format!("{service}-{number}")
}

/// Writes the list of shards. The port of a shard's endpoint is its number.
pub(super) fn write_directory(dir: &Path, layout: Layout) -> anyhow::Result<PathBuf> {
    let entry = |number| Entry {
        cluster_id: cluster_id(layout.service, number),
        endpoint: format!("shard:{number}"),
        peers: nodes_of(number)[..layout.nodes_per_shard.min(2)]
            .iter()
            .map(u64::to_string)
            .collect(),
        ..Entry::default()
    };
    let shards = (0..SHARDS).map(entry).collect();

    let path = dir.join(FILE_NAME);
    std::fs::write(
        &path,
        serde_json::to_vec(&Directory {
            shards,
            is_converted: layout.is_converted,
        })?,
    )?;
    Ok(path)
}

impl Membership {
    pub(crate) fn cluster_id(&self) -> String {
        cluster_id(self.service, self.number)
    }

    pub(crate) fn join(&self, server: &Arc<Server>, net: &Net, host: u64) -> anyhow::Result<()> {
        let connector = Arc::new(Connector {
            net: net.clone(),
            host,
            cluster_id: self.cluster_id(),
        });
        shards::join(
            server,
            shards::File::Required(self.directory.clone()),
            connector,
        )
    }

    pub(crate) fn allow_moves(&self, group: &Group, server: &Arc<Server>) {
        let checkpoints = Box::new(StoreCheckpoints(Arc::downgrade(&group.store)));
        Replicas::serve_from(server, checkpoints, self.dir.join("full-syncs"));
    }
}

struct Connector {
    net: Net,
    host: u64,
    cluster_id: String,
}

impl shards::Connector for Connector {
    fn is_simulated(&self) -> bool {
        true
    }

    fn connect(&self, shard: Entry) -> shards::Connections {
        let connect = |peer: String| {
            let (net, host) = (self.net.clone(), self.host);
            let cluster_id = self.cluster_id.clone();
            async move {
                let socket = net.shard(host, cluster_id, peer.parse()?).await?;
                Ok(Box::new(socket) as Stream)
            }
        };
        FuturesUnordered::from_iter(shard.peers.into_iter().map(connect)).boxed()
    }
}

struct StoreCheckpoints(Weak<Store>);

impl Checkpoints for StoreCheckpoints {
    fn begin(&self, dir: &Path, done: Box<dyn FnOnce(io::Result<u128>) + Send>) {
        if let Some(store) = self.0.upgrade() {
            store.begin_exact_checkpoint(dir, |result| {
                done(result.map(|at| at.digest).map_err(io::Error::other));
            });
        }
    }

    fn open(&self, dir: &Path) -> io::Result<Box<dyn Checkpoint>> {
        let (rows, _) = rows::load(dir).map_err(io::Error::other)?;
        Ok(Box::new(OpenCheckpoint(rows)))
    }
}

struct OpenCheckpoint(Rows);

impl Checkpoint for OpenCheckpoint {
    fn cursor(&self) -> Box<dyn Cursor + '_> {
        Box::new(RowCursor {
            rows: &self.0,
            row: None,
        })
    }
}

struct RowCursor<'a> {
    rows: &'a Rows,
    row: Option<(&'a Vec<u8>, &'a Vec<u8>)>,
}

impl Cursor for RowCursor<'_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.row.map(|(key, value)| (&key[..], &value[..]))
    }

    fn seek(&mut self, key: &[u8]) -> io::Result<()> {
        self.row = self.rows.range(key.to_vec()..).next();
        Ok(())
    }

    fn advance(&mut self) -> io::Result<()> {
        let after = |(key, _): (&Vec<u8>, _)| {
            self.rows
                .range::<Vec<u8>, _>((Excluded(key), Unbounded))
                .next()
        };
        self.row = self.row.and_then(after);
        Ok(())
    }
}
