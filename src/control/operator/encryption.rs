//! Follows `spec.diskEncryption`: checks its Secret, and records which keys the volumes need.
//!
//! The pods mount the user's Secret, and the nodes follow a change of its keys by themselves.
//!
//! Invariants:
//! - A cache that is created with `spec.diskEncryption` never gets an unencrypted volume.
//! - The absence of that field decrypts nothing, unless the annotation [`DECRYPT`] confirms it.
//! - The pods switch to another Secret only if it opens their volumes.
//! - While the Secret is unusable, a restart, a restore in place and the encryption of further
//!   volumes wait, because the nodes could not start.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::json;

use pontoon_control::planner::DiskStatus;
use pontoon_disk_key::Keys;
use pontoon_kube::Cache;
use pontoon_kube::names::{DECRYPT, reason};
use pontoon_kube::spec::DiskEncryption;

use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::state::{NodeRecord, State};
use crate::status::Verdict;

/// The pod annotation with the fingerprints of the Secret's keys.
const KEY_IDS: &str = "pontoon.dev/disk-key-ids";

/// The recorded encryption of a cache.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Record {
    /// The Secret that the pods of encrypted volumes mount. After `spec.diskEncryption` is removed,
    /// it stays until no such volume is left.
    pub secret: Option<DiskEncryption>,
    /// The fingerprint of the key that each node last reported, by node ID.
    pub key_ids: BTreeMap<u64, String>,
    /// The fingerprints of the further keys that open each node's volume, by node ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub other_key_ids: BTreeMap<u64, Vec<String>>,
}

impl Record {
    pub(crate) fn is_default(&self) -> bool {
        *self == Record::default()
    }

    /// The keys that open the volume of node `id`, as alternatives, if none of them is `given`.
    fn needed_keys(&self, id: u64, given: &[String]) -> Option<String> {
        let mut key_ids = vec![self.key_ids.get(&id)?.clone()];
        key_ids.extend(self.other_key_ids.get(&id).into_iter().flatten().cloned());
        let is_opened = key_ids.iter().any(|key_id| given.contains(key_id));
        (!is_opened).then(|| key_ids.join(" or "))
    }
}

/// What a pass has found in the Secret of [`Record::secret`].
#[derive(Default)]
pub(crate) struct Observation {
    /// The fingerprints of its keys, starting with the current one; empty if it is unusable.
    key_ids: Vec<String>,
    /// The fingerprints of the keys that it retires.
    retired_ids: Vec<String>,
    /// Why that Secret, or the one that should replace it, cannot be used.
    problem: Option<String>,
    /// Whether a node was encrypted at the start of the pass. A restore removes the nodes.
    was_encrypted: bool,
}

impl Observation {
    pub(crate) fn of(state: &State) -> Observation {
        Observation {
            was_encrypted: state.nodes.iter().any(|node| node.volume.is_encrypted),
            ..Observation::default()
        }
    }
}

/// What a `Cache` asks of its volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    Encrypted,
    /// The volumes are encrypted, and nobody has confirmed that this should end.
    StillEncrypted,
    Unencrypted,
}

pub(crate) fn is_decryption_confirmed(cache: &Cache) -> bool {
    let value = cache.annotations().get(DECRYPT);
    value.is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

impl Goal {
    fn of(cache: &Cache, is_encrypted: bool) -> Goal {
        if cache.spec.disk_encryption.is_some() {
            Goal::Encrypted
        } else if is_encrypted && !is_decryption_confirmed(cache) {
            Goal::StillEncrypted
        } else {
            Goal::Unencrypted
        }
    }
}

impl State {
    /// The nodes of all volumes that are kept.
    fn volumes(&self) -> impl Iterator<Item = &NodeRecord> {
        let previous = self.previous.iter().flat_map(|previous| &previous.nodes);
        let kept = self.kept.iter().map(|kept| &kept.node);
        self.nodes.iter().chain(previous).chain(kept)
    }

    /// The fingerprints of the keys that the volumes need.
    pub(crate) fn disk_key_ids(&self) -> BTreeSet<String> {
        self.encryption.key_ids.values().cloned().collect()
    }
}

impl Pass<'_> {
    fn encryption_goal(&self) -> Goal {
        Goal::of(self.cache, self.encryption.was_encrypted)
    }

    /// Whether a new volume is encrypted.
    pub(crate) fn encrypts(&self) -> bool {
        // A state that was rebuilt from the claims has encrypted volumes and perhaps no Secret.
        let has_begun = self.state.encryption.secret.is_some() || self.encryption.was_encrypted;
        has_begun && self.encryption_goal() != Goal::Unencrypted
    }

    /// Whether a node's volume is encrypted and should not be, or the reverse.
    pub(crate) fn has_wrong_encryption(&self, id: u64) -> bool {
        let node = self.state.node(id);
        node.is_some_and(|node| node.volume.is_encrypted != self.encrypts())
    }

    /// Whether a new node would fail to start, because the Secret is unusable.
    pub(crate) fn awaits_disk_key(&self) -> bool {
        self.encrypts() && self.encryption.key_ids.is_empty()
    }

    /// Whether a node would fail to start, because its Secret is unusable.
    pub(crate) fn lacks_disk_key(&self, id: u64) -> bool {
        let node = self.state.node(id);
        self.encryption.key_ids.is_empty() && node.is_some_and(|node| node.volume.is_encrypted)
    }

    /// Builds the planner's view of the encryption.
    pub(crate) fn disk_status(&self) -> DiskStatus {
        let ids = || self.state.nodes.iter().map(|node| node.id);
        let is_paused = self.awaits_disk_key();
        let is_locked = |id: &u64| self.observed.is_locked(*id);
        DiskStatus {
            mismatched: ids()
                .filter(|id| !is_paused && self.has_wrong_encryption(*id))
                .collect(),
            locked: ids().filter(is_locked).collect(),
        }
    }

    /// Records the keys that the nodes report, and checks the Secret. A problem is reported, and
    /// does not block repairs.
    pub(crate) async fn observe_encryption(&mut self) -> anyhow::Result<()> {
        self.note_disk_keys().await?;

        let wanted = self.cache.spec.disk_encryption.clone();
        if let Some(wanted) = &wanted
            && self.state.encryption.secret.as_ref() != Some(wanted)
            && let Err(error) = self.adopt_disk_secret(wanted).await
        {
            self.encryption.problem = Some(format!("{error:#}"));
        }
        let is_needed = self.state.volumes().any(|node| node.volume.is_encrypted);
        if wanted.is_none() && !is_needed {
            self.state.encryption.secret = None;
        }

        let is_in_use = self.state.nodes.iter().any(|node| node.volume.is_encrypted);
        let problem = match self.state.encryption.secret.clone() {
            Some(_) if wanted.is_none() && !is_in_use => None,
            Some(secret) => match self.read_disk_keys(&secret).await {
                Ok(keys) => {
                    self.encryption.key_ids = keys.ids();
                    self.encryption.retired_ids = keys.retired().to_vec();
                    self.locked_node_problem(&secret)
                }
                Err(error) => Some(format!("{error:#}")),
            },
            None => is_in_use.then(|| {
                "the volumes are encrypted; name their Secret in spec.diskEncryption".to_string()
            }),
        };
        self.encryption.problem = self.encryption.problem.take().or(problem);
        self.problems.extend(self.encryption.problem.clone());
        self.problems.extend(self.unclear_goal());
        Ok(())
    }

    /// Asks the user to resolve a disagreement between the spec and the annotation.
    fn unclear_goal(&self) -> Option<String> {
        match self.encryption_goal() {
            Goal::StillEncrypted => Some(format!(
                "spec.diskEncryption is missing, and the volumes stay encrypted; set it again, or \
                 set the annotation {DECRYPT}=true to decrypt them"
            )),
            Goal::Encrypted if is_decryption_confirmed(self.cache) => Some(format!(
                "the annotation {DECRYPT} contradicts spec.diskEncryption, and the volumes stay \
                 encrypted; remove one of the two"
            )),
            _ => None,
        }
    }

    async fn note_disk_keys(&mut self) -> anyhow::Result<()> {
        let before = self.state.disk_key_ids();
        let mut record = self.state.encryption.clone();
        for (id, reported) in &self.observed.disk_key_ids {
            record.key_ids.insert(*id, reported.current.clone());
            let others = reported.others().cloned().collect();
            record.other_key_ids.insert(*id, others);
        }
        record.key_ids.retain(|id, _| self.state.keeps_volume(*id));
        record
            .other_key_ids
            .retain(|id, others| !others.is_empty() && self.state.keeps_volume(*id));
        self.state.encryption = record;

        let reported = self.observed.disk_key_ids.values();
        let missing = reported.flat_map(|ids| &ids.missing);
        let warning = pontoon_disk_key::missing_keys_warning(missing);
        self.problems.extend(warning);

        let after = self.state.disk_key_ids();
        if let Some(key_id) = after
            .first()
            .filter(|_| after.len() == 1 && after != before)
        {
            let text = format!("the encrypted volumes need only the disk key {key_id}");
            self.commit(reason::DISK_KEY, text).await?;
        }
        Ok(())
    }

    /// Returns the keys in a Secret.
    async fn read_disk_keys(&mut self, secret: &DiskEncryption) -> anyhow::Result<Keys> {
        let name = &secret.secret_name;
        let entry = secret.key();
        let keys = self.user_secret(name).await.and_then(|data| {
            let text = data
                .get(entry)
                .with_context(|| format!("it has no entry {entry}"))?;
            Keys::parse(text).with_context(|| format!("its entry {entry} is invalid"))
        });

        let context = || format!("cannot use the Secret {name} (spec.diskEncryption)");
        keys.with_context(context)
    }

    async fn adopt_disk_secret(&mut self, wanted: &DiskEncryption) -> anyhow::Result<()> {
        let given = self.read_disk_keys(wanted).await?.ids();
        for node in &self.state.nodes {
            if let Some(key_id) = self.state.encryption.needed_keys(node.id, &given) {
                bail!(
                    "cannot use the Secret {} (spec.diskEncryption): it lacks the disk key \
                     {key_id}, which the volumes need; add that key as a further line",
                    wanted.secret_name
                );
            }
        }
        self.state.encryption.secret = Some(wanted.clone());
        Ok(())
    }

    /// Explains why a node cannot open its volume although the Secret has valid keys.
    fn locked_node_problem(&self, secret: &DiskEncryption) -> Option<String> {
        let record = &self.state.encryption;
        let needed = |id: &u64| Some((*id, record.needed_keys(*id, &self.encryption.key_ids)?));
        let ids = record.key_ids.keys();
        let mut locked = ids.filter(|id| self.observed.is_locked(**id));
        let (id, key_id) = locked.find_map(needed)?;
        Some(format!(
            "the disk key is wrong: the volume of node {id} is intact, but needs the key {key_id}; \
             add that key to the Secret {} as a further line",
            secret.secret_name
        ))
    }

    /// Annotates a pod whose keys have changed. Its kubelet then updates the mounted Secret at
    /// once, instead of within 90 seconds.
    pub(crate) async fn refresh_disk_keys(
        &self,
        node: &NodeRecord,
        pod: &Pod,
    ) -> anyhow::Result<()> {
        let all = [
            &self.encryption.key_ids[..],
            &self.encryption.retired_ids[..],
        ];
        let key_ids = all.concat().join(",");
        let is_current = pod.annotations().get(KEY_IDS) == Some(&key_ids);
        if !node.volume.is_encrypted || key_ids.is_empty() || is_current {
            return Ok(());
        }

        let patch = json!({ "metadata": { "annotations": { KEY_IDS: key_ids } } });
        let name = pod.name_any();
        self.ctx.patch(self.cache, Kind::Pod, &name, patch).await
    }

    /// The condition `Encrypted`, if the cache has or should have encrypted volumes.
    pub(crate) fn encrypted(&self) -> Option<Verdict> {
        let nodes = &self.state.nodes;
        let plain = nodes
            .iter()
            .filter(|node| !node.volume.is_encrypted)
            .count();
        let is_wanted = self.encryption_goal() != Goal::Unencrypted;
        if !is_wanted && plain == nodes.len() {
            return None;
        }

        let current = self.encryption.key_ids.first();
        let key_of = |node: &NodeRecord| self.state.encryption.key_ids.get(&node.id);
        let locked = nodes.iter().find(|node| self.observed.is_locked(node.id));
        let (reason, message) = if let Some(problem) = &self.encryption.problem {
            ("KeyUnavailable", problem.clone())
        } else if let Some(NodeRecord { id, .. }) = locked {
            let why = self.observed.objects[id].unavailable_reason();
            ("KeyUnavailable", format!("node {id} {why}"))
        } else if !is_wanted {
            ("Decrypting", "replacing the encrypted volumes".into())
        } else if plain > 0 {
            ("Encrypting", "replacing the unencrypted volumes".into())
        } else if let Some(key_id) = current
            && !nodes.is_empty()
            && nodes.iter().all(|node| key_of(node) == current)
        {
            return Some((true, "Encrypted", format!("all nodes use the key {key_id}")));
        } else {
            (
                "KeyPending",
                "waiting for the nodes to use the Secret's first key".into(),
            )
        };
        Some((false, reason, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_ends_only_without_the_field_and_with_the_annotation() {
        let goal = |has_field: bool, annotation: &str, is_encrypted: bool| {
            let mut cache = Cache::new("shop", Default::default());
            cache.spec.disk_encryption = has_field.then(DiskEncryption::default);
            let annotations = cache.annotations_mut();
            annotations.insert(DECRYPT.into(), annotation.into());
            annotations.retain(|_, value| !value.is_empty());
            Goal::of(&cache, is_encrypted)
        };

        assert_eq!(goal(false, "", true), Goal::StillEncrypted);
        assert_eq!(goal(false, "false", true), Goal::StillEncrypted);
        assert_eq!(goal(true, "true", true), Goal::Encrypted);
        assert_eq!(goal(false, "True", true), Goal::Unencrypted);
        assert_eq!(goal(false, "", false), Goal::Unencrypted);
    }
}
