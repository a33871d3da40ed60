//! What a reconciler does for encrypted disks, apart from the replacements that the planner orders.
//!
//! Invariants:
//! - A key that is unavailable or wrong is reported, and blocks no other work.
//! - A service that should be encrypted is never created without a key.

use std::path::Path;

use anyhow::{Context, anyhow};

use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_service_state::encryption::ObservedDisks;
use pontoon_control::encryption::{EncryptionState, EncryptionStatus, NodeDisk};
use pontoon_control::events::PROBLEM;
use pontoon_control::model::DesiredState;
use pontoon_control::planner::DiskStatus;
use pontoon_control::shards::{self, service_of};
use pontoon_supervisor::{DiskKey, Spec, encryption, read_spec};

use super::Reconciler;

/// The kind of the events about encrypted disks.
pub(super) const ENCRYPTION: &str = "encryption";
const FAILURE: &str = "cannot apply the console's disk key";

/// What a reconciler remembers about its service's disks.
#[derive(Default)]
pub(super) struct Tracker {
    /// The planner's input.
    pub disks: DiskStatus,
    /// The nodes that read the key from a previous place.
    pub outdated: Vec<u64>,
    /// The current problem, which has been reported.
    pub problem: Option<String>,
    /// The last state and key that were seen, for the event that reports the end of a change.
    last: Option<(EncryptionState, Option<String>)>,
}

impl Reconciler {
    /// The key that new nodes should get. `saved` is the one that they get now.
    fn wanted_key(&self, saved: Option<&DiskKey>) -> anyhow::Result<Option<DiskKey>> {
        let services = &self.context.services;
        let id = &self.service.id;
        if services.provider.kept_elsewhere(id) {
            return Ok(saved.cloned());
        }

        let encryptions = &services.encryptions;
        if !encryptions.requested(id)?.unwrap_or(saved.is_some()) {
            return Ok(None);
        }
        let key = encryptions.key().or(saved).context(
            "the service should have encrypted disks, but the console has no key; start the \
             console with --disk-key",
        )?;
        Ok(Some(key.clone()))
    }

    /// Names the key of a service that its first start will create.
    pub(super) fn prepare_encryption(&self) -> anyhow::Result<()> {
        let dir = self.context.backups.cluster_dir(&self.service.id);
        let is_created = dir
            .as_ref()
            .is_ok_and(|dir| matches!(read_spec(dir), Ok(Some(_))));
        if is_created {
            return Ok(());
        }

        match (self.wanted_key(None)?, dir) {
            (None, Err(_)) => Ok(()),
            (key, dir) => encryption::set_initial_key(&dir?, key.as_ref()),
        }
    }

    /// Gives the cluster the desired key, and observes its disks. Returns whether the supervisor
    /// was replaced, which makes `deployment` stale.
    pub(super) async fn follow_encryption(&mut self, deployment: Option<&Deployment>) -> bool {
        let dir = self.context.backups.cluster_dir(&self.service.id).ok();
        let read = || read_spec(dir.as_ref()?).ok().flatten();
        let (Some(dir), Some(mut spec)) = (&dir, read()) else {
            return false;
        };

        let applied = self.apply_key(dir, &spec, deployment).await;
        let is_stale = matches!(applied, Ok(true));
        spec = read().unwrap_or(spec);
        self.encryption.disks = encryption::disk_status(dir, &spec);
        self.encryption.outdated = encryption::outdated(&spec).into_iter().collect();

        let observed = self.observe_disks(dir, spec).await;
        let problem = observed.and(applied).err().map(|e| format!("{e:#}"));
        if let Some(text) = problem
            .clone()
            .filter(|_| problem != self.encryption.problem)
        {
            self.note(PROBLEM, text);
        }
        self.encryption.problem = problem;

        self.note_completion();
        is_stale
    }

    async fn apply_key(
        &self,
        dir: &Path,
        spec: &Spec,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<bool> {
        let services = &self.context.services;
        let key = self.wanted_key(spec.disk_key.as_ref())?;
        // An upgrade goes first, because the previous release may be unable to encrypt.
        let awaits_upgrade = spec.disk_key.is_none() && spec.program != self.program(deployment);
        if key == spec.disk_key || awaits_upgrade || self.service.wanted == DesiredState::Gone {
            return Ok(false);
        }

        if let Some(key) = key.clone() {
            // Reading the key below would block this loop while a key service is down.
            match key.latest() {
                None => return Ok(false),
                Some(keys) => keys.map_err(|error| anyhow!("{FAILURE}: {error}"))?,
            };
            let dir = dir.to_path_buf();
            let spec = spec.clone();
            let check = move || encryption::checked(&key, &spec, &dir);
            tokio::task::spawn_blocking(check).await?.context(FAILURE)?;
        }

        let was_outdated = encryption::kill_outdated_supervisor(dir).await?;
        let dir = dir.to_path_buf();
        let set = move || encryption::set_key(&dir, key.as_ref());
        tokio::task::spawn_blocking(set).await?.context(FAILURE)?;

        if was_outdated {
            let template = self.node_template(deployment)?;
            services.provider.start(&self.service, &template).await?;
            let text = "replaced the supervisor, whose release cannot encrypt disks";
            self.note(ENCRYPTION, text.into());
        }
        Ok(was_outdated)
    }

    /// Publishes the disks. Fails if a key is unavailable or has vanished, or if an operator must
    /// delete data.
    async fn observe_disks(&self, dir: &Path, spec: Spec) -> anyhow::Result<()> {
        let services = &self.context.services;
        let encryptions = &services.encryptions;
        let id = &self.service.id;
        let has_key = spec.disk_key.is_some();
        let (keys, unreadable) = match spec.disk_key.as_ref().and_then(DiskKey::latest) {
            Some(Ok(keys)) => (Some(keys), None),
            other => (None, other.and_then(Result::err)),
        };

        // The record lets an undeleted service be encrypted again.
        let is_own = service_of(id) == id && !services.provider.kept_elsewhere(id);
        if is_own && has_key && encryptions.requested(id)?.is_none() {
            encryptions.request(id, true)?;
        }

        let disks = encryption::list_disks(dir, &spec, shards::split(id).1)?;
        let key_id = keys.as_ref().map(|keys| keys.current().id());
        let status = EncryptionStatus::new(has_key, key_id.clone(), disks.clone());
        let observed = ObservedDisks {
            has_key,
            key_id,
            disks,
        };
        encryptions.observe(id, Some(observed));

        if let Some(error) = status.error() {
            return Err(anyhow!(error));
        }
        if let Some(error) = unreadable {
            return Err(anyhow!(
                "{error}; no node can start until that is corrected"
            ));
        }
        encryption::check_abandoned(dir, &spec)?;

        // A service that is powered off has no supervisor to do this.
        let is_idle = self.service.wanted == DesiredState::Off;
        let has_other_keys =
            |disk: &NodeDisk| !disk.previous_key_ids.is_empty() || !disk.missing_key_ids.is_empty();
        let may_change =
            status.state == EncryptionState::Rotating || status.disks.iter().any(has_other_keys);
        if let Some(keys) = keys.filter(|_| is_idle && may_change) {
            let dir = dir.to_path_buf();
            let rewrap = move || encryption::rewrap_idle(&dir, &spec, &keys);
            tokio::task::spawn_blocking(rewrap).await??;
        }

        let warning = encryption::missing_keys_warning(status.missing_key_ids());
        warning.map_or(Ok(()), |warning| Err(anyhow!(warning)))
    }

    /// Records an event when all shards have finished a change of their encryption or their key.
    fn note_completion(&mut self) {
        let id = &self.service.id;
        if service_of(id) != id {
            return;
        }
        let Ok(status) = self.context.services.encryptions.status(id) else {
            return;
        };

        let last = &mut self.encryption.last;
        let settled = match status.state {
            EncryptionState::Off | EncryptionState::Encrypted => {
                (status.state, status.key_id.clone())
            }
            // After a start, the key is unknown for a moment.
            EncryptionState::Rotating => return,
            changing => {
                *last = Some((changing, None));
                return;
            }
        };

        let previous = last.replace(settled.clone());
        if let Some(previous) = previous.filter(|previous| *previous != settled) {
            // A rotation can be over before any pass has seen it in progress.
            if previous.0 == settled.0 {
                self.context.start_key_rotation(id);
            }
            self.note(ENCRYPTION, format!("all disks are now {status}"));
        }
    }
}
