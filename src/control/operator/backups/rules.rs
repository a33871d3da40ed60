//! Copies a cache's users, allow-list and settings from its primary, so that a restore can start
//! with the current ones.
//!
//! Invariant: a copy is never replaced by an older one of the same cluster.

use std::time::Duration;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_backup::rules::{FILE, SavedRules, may_replace};
use pontoon_resp::Value;

use super::error::Error;
use super::ledger::{Stored, value_of};
use crate::observe::Cluster;

const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size in bytes of the serialized users and settings: half of a Secret's size limit.
const COPY_LEN_MAX: usize = 512 * 1024;

/// The rules (users, allow-list and settings) that were read from a primary.
pub(super) struct RulesCopy {
    saved: SavedRules,
    json: Vec<u8>,
}

impl RulesCopy {
    pub(super) fn new(saved: SavedRules) -> Result<RulesCopy, Error> {
        let json = saved.to_json().map_err(|e| Error::Other(e.to_string()))?;
        if json.len() > COPY_LEN_MAX {
            return Err(Error::Other(format!(
                "their copy exceeds {COPY_LEN_MAX} bytes; shorten the users' rules, the token \
                 rules or the lists of client CAs and revoked certificates"
            )));
        }
        Ok(RulesCopy { saved, json })
    }

    /// Reads the users, allow-list and settings from the primary. Returns `None` if no primary
    /// responds, which is harmless because they cannot change without a primary.
    pub(super) async fn read(cluster: &Cluster) -> Result<Option<RulesCopy>, Error> {
        let ask = async {
            let (id, _) = cluster.topology.primary?;
            let addr = &cluster.topology.nodes.get(&id)?.address.peer;
            let session = AdminSession::open(&cluster.credentials, addr, id, READ_TIMEOUT).await;
            session.ok()?.ask(&["DEBUG", "RULES"]).await.ok()
        };
        match tokio::time::timeout(READ_TIMEOUT, ask).await.ok().flatten() {
            Some(Value::Error(text)) if text.starts_with("ERR ") => Err(Error::Other(text)),
            Some(Value::Error(_)) | None => Ok(None),
            Some(reply) => {
                let invalid = || Error::Other("invalid reply to DEBUG RULES".into());
                RulesCopy::new(SavedRules::from_reply(&reply).ok_or_else(invalid)?).map(Some)
            }
        }
    }

    /// Returns the users and settings saved in the backup Secret, if they can be parsed and are
    /// from the same cluster as `self`.
    fn previous(&self, stored: &Stored) -> Option<SavedRules> {
        let saved = SavedRules::parse(value_of(&stored.secret, FILE)?).ok();
        saved.filter(|saved| saved.cluster == self.saved.cluster)
    }

    /// Saves the users, allow-list and settings in the backup Secret, even if only the log position
    /// at which they were read has changed.
    ///
    /// The position must stay current: a restore to a later position uses the users and settings in
    /// the restored data instead of this copy, and those may include a change that was since
    /// reverted.
    pub(super) fn store(&self, stored: &mut Stored) {
        if may_replace(self.previous(stored), &self.saved) {
            stored.set(FILE, self.json.clone());
        }
    }

    pub(super) fn store_if_changed(&self, stored: &mut Stored) {
        let previous = self.previous(stored);
        if previous.is_none_or(|previous| previous.rules != self.saved.rules) {
            self.store(stored);
        }
    }
}
