//! The file that lists the shards of a service: where clients find each, and how the other shards
//! reach it. The supervisor writes the file, and the nodes read it.
//!
//! Invariant: a node finds its own shard by its cluster ID. A restored or recovered node has a new
//! ID, so it cannot use the directory of the service that it was copied from.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

/// The maximum number of shards in a service.
pub const SHARDS_MAX: u16 = 16;
/// The name under which a node looks for the file beside its peer CA, unless it is given a path.
pub const FILE_NAME: &str = "shard-directory.json";

/// The shards of a service, in the order of their numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// A single entry stands for a service without shards.
    pub shards: Vec<Entry>,
    /// The service had no shards at first. Shard 0 then keeps all slots until it gets a goal, even
    /// if it has no keys.
    #[serde(default)]
    pub is_converted: bool,
}

/// The addresses of one shard, each as `host:port`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub cluster_id: String,
    /// Where clients reach the primary.
    pub endpoint: String,
    /// Where clients reach the standbys; `None` if there are none.
    pub replica_endpoint: Option<String>,
    /// The peer listeners of the data nodes.
    pub peers: Vec<String>,
    /// These three are unused, but a node of release 0.6.0 refuses a file that lacks them.
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Directory {
    /// Reads the file at `path`. Blocks.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt, or lists too few or too many shards.
    pub fn read(path: &Path) -> anyhow::Result<Directory> {
        let shown = path.display();
        let text = std::fs::read(path).with_context(|| format!("cannot read {shown}"))?;
        let directory: Directory =
            serde_json::from_slice(&text).with_context(|| format!("{shown} is corrupt"))?;

        let count = directory.shards.len();
        ensure!(
            (1..=SHARDS_MAX.into()).contains(&count),
            "{shown} lists {count} shards; expected 1 to {SHARDS_MAX}"
        );
        Ok(directory)
    }

    /// The number of the shard with this cluster ID.
    pub fn number_of(&self, cluster_id: &str) -> Option<u16> {
        let mut numbered = (0..).zip(&self.shards);
        numbered.find_map(|(number, entry)| (entry.cluster_id == cluster_id).then_some(number))
    }
}
