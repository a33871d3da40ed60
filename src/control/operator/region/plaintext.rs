//! Refuses to create an unencrypted standby of an encrypted source, and warns of one that exists.
//!
//! Invariant: this never stops or degrades a cache that has its data.

use anyhow::ensure;

use pontoon_control::invitation::Invitation;

use crate::reconcile::Pass;

/// The reason of the event.
const UNENCRYPTED_STANDBY: &str = "UnencryptedStandby";
const WARNING: &str = "the source's disks are encrypted, but the standby stores the same data \
    unencrypted; set spec.diskEncryption on the standby, or confirm with \
    spec.region.allowUnencrypted";

impl Pass<'_> {
    /// Fails if a standby from `invitation` would be unencrypted without the user's consent.
    pub(super) fn check_plaintext(&self, invitation: &Invitation) -> anyhow::Result<()> {
        let is_allowed = self.region_options().allow_unencrypted == Some(true);
        ensure!(
            !invitation.encrypted_disks || self.cache.spec.disk_encryption.is_some() || is_allowed,
            "the source's disks are encrypted, but this standby would store the same data \
             unencrypted; set spec.diskEncryption, or confirm with spec.region.allowUnencrypted"
        );
        Ok(())
    }

    /// The value of `status.region.warning`.
    pub(super) fn plaintext_warning(&self) -> Option<String> {
        let status = self.region.status.as_ref()?;
        let is_allowed = self.region_options().allow_unencrypted == Some(true);
        (status.is_standby_unencrypted && !is_allowed).then(|| WARNING.into())
    }

    /// Records an event, unless the cache's status already has the warning.
    pub(super) async fn report_plaintext(&self) {
        let reported = self.cache.status.as_ref().and_then(|s| s.region.as_ref());
        let is_new = reported.is_none_or(|region| region.warning.is_none());
        if let Some(text) = self.plaintext_warning().filter(|_| is_new) {
            self.ctx.warn(self.cache, UNENCRYPTED_STANDBY, text).await;
        }
    }
}
