//! The status of a service's encrypted disks, as the API and the command line report it.
//!
//! Invariant: the state is `encrypted` only if no unencrypted data is left, and the previous master
//! keys can be discarded.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How far the disks are from the desired encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum EncryptionState {
    /// No disk is encrypted.
    Off,
    /// Unencrypted disks are being replaced or deleted.
    Encrypting,
    /// Encrypted disks are being replaced.
    Decrypting,
    /// All disks are encrypted, but not all are known to use the current key.
    Rotating,
    /// All disks are encrypted and use the current key.
    Encrypted,
}

/// The encryption of one node's disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeDisk {
    /// The number of the node's shard; 0 without shards.
    pub shard: u16,
    /// Node ID, or 0 for the archive of a superseded source's unreplicated writes.
    pub node: u64,
    /// Whether the disk is encrypted.
    pub encrypted: bool,
    /// Fingerprint of the master key that the disk uses; null if there is none or it is unknown.
    pub key_id: Option<String>,
    /// Fingerprints of the previous keys, which open the disk until they are removed from the list
    /// of keys. Not reported in Kubernetes.
    #[serde(default)]
    pub previous_key_ids: Vec<String>,
    /// Fingerprints of the keys that have vanished from the list of keys, and open the disk until
    /// they are retired. Not reported in Kubernetes.
    #[serde(default)]
    pub missing_key_ids: Vec<String>,
    /// Whether the node is no longer in use, and only its disk is kept, as after a restore.
    pub retired: bool,
    /// Why the node cannot start, if its key is missing or wrong.
    pub error: Option<String>,
}

/// The encryption of the disks of all shards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EncryptionStatus {
    /// The overall state.
    pub state: EncryptionState,
    /// Fingerprint of the current master key; null if there is none or it is not known.
    pub key_id: Option<String>,
    /// The disks.
    pub disks: Vec<NodeDisk>,
}

impl EncryptionStatus {
    /// Derives the state. `is_wanted` is whether the disks should be encrypted.
    pub fn new(is_wanted: bool, key_id: Option<String>, disks: Vec<NodeDisk>) -> EncryptionStatus {
        let has_current_key = |disk: &NodeDisk| match &disk.key_id {
            // A retired disk in a Docker volume may never have reported its key.
            None => disk.retired,
            known => *known == key_id,
        };

        let state = if !is_wanted && disks.iter().any(|disk| disk.encrypted && !disk.retired) {
            EncryptionState::Decrypting
        } else if !is_wanted {
            EncryptionState::Off
        } else if disks.is_empty() || disks.iter().any(|disk| !disk.encrypted) {
            EncryptionState::Encrypting
        } else if disks.iter().all(has_current_key) {
            EncryptionState::Encrypted
        } else {
            EncryptionState::Rotating
        };
        EncryptionStatus {
            state,
            key_id,
            disks,
        }
    }

    /// Whether disks still have to be replaced or deleted.
    pub fn is_changing(&self) -> bool {
        matches!(
            self.state,
            EncryptionState::Encrypting | EncryptionState::Decrypting
        )
    }

    /// Describes the first node that lacks its key.
    pub fn error(&self) -> Option<String> {
        self.disks.iter().find_map(|disk| {
            let error = disk.error.as_ref()?;
            Some(format!("node {} cannot start: {error}", disk.node))
        })
    }

    /// The keys that have vanished from the list of keys, but still open a disk.
    pub fn missing_key_ids(&self) -> BTreeSet<&String> {
        let disks = self.disks.iter();
        disks.flat_map(|disk| &disk.missing_key_ids).collect()
    }

    fn count(&self, matches: impl Fn(&NodeDisk) -> bool) -> usize {
        self.disks.iter().filter(|disk| matches(disk)).count()
    }

    fn write_state(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let left = |count: usize| match count {
            1 => "1 disk remains".to_string(),
            _ => format!("{count} disks remain"),
        };

        match (self.state, &self.key_id) {
            (EncryptionState::Off, _) => f.write_str("not encrypted"),
            (EncryptionState::Encrypting, _) if self.disks.is_empty() => f.write_str("encrypting"),
            (EncryptionState::Encrypting, _) => {
                let count = self.count(|disk| !disk.encrypted);
                write!(f, "encrypting; {}", left(count))
            }
            (EncryptionState::Decrypting, _) => {
                let count = self.count(|disk| disk.encrypted && !disk.retired);
                write!(f, "turning encryption off; {}", left(count))
            }
            (_, None) => f.write_str("encrypted; the current key is not known"),
            (EncryptionState::Rotating, Some(id)) => {
                let count = self.count(|disk| disk.key_id != self.key_id);
                write!(f, "encrypted, changing to key {id}; {}", left(count))?;
                if self.count(|disk| disk.key_id != self.key_id && !disk.retired) == 0 {
                    f.write_str(", only of nodes that a restore or a recovery has retired")?;
                }
                Ok(())
            }
            (EncryptionState::Encrypted, Some(id)) => write!(f, "encrypted with key {id}"),
        }
    }
}

impl fmt::Display for EncryptionStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_state(f)?;
        for key_id in self.missing_key_ids() {
            write!(f, "; the missing key {key_id} can still decrypt the data")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(key_id: Option<&str>, retired: bool) -> NodeDisk {
        NodeDisk {
            shard: 0,
            node: 1,
            encrypted: key_id.is_some(),
            key_id: key_id.map(String::from),
            previous_key_ids: Vec::new(),
            missing_key_ids: Vec::new(),
            retired,
            error: None,
        }
    }

    #[test]
    fn a_missing_key_is_named_once() {
        let disk = NodeDisk {
            missing_key_ids: vec!["old".into()],
            ..disk(Some("new"), false)
        };
        assert_eq!(
            EncryptionStatus::new(true, Some("new".into()), vec![disk; 2]).to_string(),
            "encrypted with key new; the missing key old can still decrypt the data"
        );
    }

    #[test]
    fn retired_disks_count_until_they_are_deleted_or_have_the_current_key() {
        let text = |is_wanted, other| {
            let disks = vec![disk(Some("new"), false), other];
            EncryptionStatus::new(is_wanted, Some("new".into()), disks).to_string()
        };

        assert_eq!(text(true, disk(None, true)), "encrypting; 1 disk remains");
        assert_eq!(
            text(true, disk(Some("old"), true)),
            "encrypted, changing to key new; 1 disk remains, only of nodes that a restore or a \
             recovery has retired"
        );
        assert_eq!(
            text(true, disk(Some("new"), true)),
            "encrypted with key new"
        );
        assert_eq!(
            text(false, disk(Some("new"), true)),
            "turning encryption off; 1 disk remains"
        );
    }
}
