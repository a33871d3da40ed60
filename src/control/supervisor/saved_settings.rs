//! The configuration keys that `--set` has overridden, which later starts apply again.
//!
//! They have a file of their own, because an earlier release drops the fields that it does not know
//! when it edits `cluster.json`. All shards of a service share the file.
//!
//! Invariant: a start without flags protects the service at least as well as the previous one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::{shards, spec};

const FILE: &str = "settings.json";

/// The keys that are not saved. The first three only weaken their defaults, and the others have
/// flags of their own, which a saved override would defeat.
const TRANSIENT: [&str; 6] = [
    "unrestricted",
    "insecure_plaintext",
    "durability",
    "memory_mib",
    "disk_mib",
    "tiered",
];

/// The keys that a fork does not inherit, because they name the original's identity, addresses or
/// files.
const NOT_INHERITED: [&str; 21] = [
    "node_id",
    "cluster_id",
    "role",
    "data_dir",
    "client_addr",
    "announced",
    "tls_cert",
    "tls_key",
    "peer_addr",
    "peer_cert",
    "peer_key",
    "peer_ca",
    "members",
    "bootstrap",
    "password",
    "password_file",
    "metrics_addr",
    "proxy_key_file",
    "service_endpoint",
    "replica_endpoint",
    "shard_directory",
];

type Settings = Vec<(String, String)>;

/// The saved overrides of a service, and the changes that one start makes to them.
#[derive(Debug)]
pub struct SavedSettings {
    path: PathBuf,
    saved: Settings,
    wanted: Settings,
}

impl SavedSettings {
    /// Reads the overrides of the service in `dir`, and applies `--set` and `--unset` to them.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or if a key in `unset` is not a configuration key.
    pub fn read(
        dir: &Path,
        set: &[(String, String)],
        unset: &[String],
    ) -> anyhow::Result<SavedSettings> {
        let root = shards::root_of(dir).unwrap_or_else(|| dir.into());
        let path = root.join(FILE);
        let saved: Settings = match std::fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text).ok().with_context(|| {
                let shown = path.display();
                format!("{shown} is corrupt; delete it, and repeat every --set")
            })?,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            // The checks of the directory explain better why it cannot be used.
            Err(_) if root.read_dir().is_err() => Vec::new(),
            Err(error) => return Err(error).with_context(|| path.display().to_string()),
        };

        for key in unset {
            let is_key = pontoon_config::KEYS.iter().any(|known| known.name == key);
            ensure!(
                is_key || saved.iter().any(|(name, _)| name == key),
                "--unset: unknown key {key:?}; `pontoon node --print-config` lists the keys"
            );
        }

        let mut wanted = saved.clone();
        wanted.retain(|(key, _)| !unset.contains(key) && set.iter().all(|(new, _)| new != key));
        wanted.extend_from_slice(set);
        Ok(SavedSettings {
            path,
            saved,
            wanted,
        })
    }

    /// The overrides of this start.
    pub fn wanted(&self) -> &[(String, String)] {
        &self.wanted
    }

    /// The saved overrides that a fork of the service gets.
    pub fn inherited(mut self) -> Vec<(String, String)> {
        self.saved
            .retain(|(key, _)| !NOT_INHERITED.contains(&key.as_str()));
        self.saved
    }

    /// Saves the overrides for later starts. The caller must hold the cluster's lock.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self) -> anyhow::Result<()> {
        let mut lasting = self.wanted.clone();
        lasting.retain(|(key, _)| !TRANSIENT.contains(&key.as_str()));
        if lasting == self.saved {
            return Ok(());
        }
        spec::replace(&self.path, &serde_json::to_vec_pretty(&lasting)?, true)
    }
}
