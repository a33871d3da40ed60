//! Keeps the password in the URI of a paired service valid.
//!
//! The users are replicated, but only with the hashes of their passwords. A service therefore
//! learns a rotated password from its peer on the same console, or from a user.
//!
//! Invariants:
//! - A password is published only if the service's nodes accept it.
//! - A promotion revokes no password, because applications may use any of them.

use pontoon_common::secret;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::hashed;
use pontoon_control::model::Connection;

use super::{Users, field_of};
use crate::session::execute;

impl Users {
    fn published(&self, id: &str) -> Result<Connection, Error> {
        let connection = self.services.deployment(id)?.and_then(|p| p.connection);
        connection.ok_or_else(|| Error::Conflict("the service has not started yet".into()))
    }

    /// The hashes of the passwords with which `user` can authenticate.
    async fn accepted_hashes(&self, id: &str, user: &str) -> Result<Vec<String>, Error> {
        let mut session = self.services.admin_session(id).await?;
        let reply = execute(&mut session, &["ACL", "GETUSER", user]).await?;
        Ok(field_of(&reply, "passwords"))
    }

    fn peer_service(&self, id: &str) -> anyhow::Result<Option<String>> {
        let pair = self.services.pairs.get(id)?;
        Ok(pair.and_then(|pair| pair.peer_service))
    }

    /// The password of the service's peer on this console, if it is not the service's own.
    pub fn differing_peer_password(&self, id: &str) -> Option<String> {
        let theirs = self.published(&self.peer_service(id).ok()??).ok()?.password;
        (theirs != self.published(id).ok()?.password).then_some(theirs)
    }

    async fn publish(&self, id: &str, password: &str) -> Result<(), Error> {
        match self.services.remotes.of(id) {
            Some(remote) => remote.pair().set_password(password).await?,
            None => self.services.provider.set_password(id, password).await?,
        }

        let pairs = &self.services.pairs;
        pairs.observe(id, |observed| observed.is_password_outdated = false);
        self.services.status_cache.wake(id);
        Ok(())
    }

    /// Publishes the password of the service's peer once a rotation has been replicated. If the
    /// nodes refuse the published password and the service `is_source`, adds a new one.
    pub async fn follow_password(&self, id: &str, is_source: bool) -> Result<(), Error> {
        let _guard = self.services.pairs.lock_requests(id).await;
        let own = self.published(id)?;
        let own_hash = hashed(&own.password);
        let expiring = self.store.old_passwords(id)?;
        let accepted = self.accepted_hashes(id, &own.user).await?;
        let is_accepted = accepted.contains(&own_hash);

        // The source has revoked these.
        for hash in expiring.iter().filter(|hash| !accepted.contains(hash)) {
            self.store.forget_password(id, hash)?;
        }

        let is_better = |theirs: &String| {
            let hash = hashed(theirs);
            let is_newer = expiring.contains(&own_hash) && !expiring.contains(&hash);
            accepted.contains(&hash) && (is_newer || !is_accepted)
        };
        if let Some(theirs) = self.differing_peer_password(id).filter(is_better) {
            self.publish(id, &theirs).await?;
            let text = "the URI now has the password of the other region";
            self.events.note(Some(id), "password", text);
        } else if is_source && !is_accepted {
            self.add_password(id, &own.user).await?;
        } else {
            let pairs = &self.services.pairs;
            pairs.observe(id, |observed| observed.is_password_outdated = !is_accepted);
        }
        Ok(())
    }

    async fn add_password(&self, id: &str, user: &str) -> Result<(), Error> {
        let new = secret::make();
        let mut session = self.services.admin_session(id).await?;
        let words = ["ACL", "SETUSER", user, &format!(">{new}")];
        self.set_user(id, &mut session, &words).await?;
        self.rules.copy_change(id).await;
        self.publish(id, &new).await?;

        let text = "the URI has a new password, because the other region had revoked the previous \
                    one; that region's password stays valid until the next rotation";
        self.events.note(Some(id), "password", text);
        Ok(())
    }

    /// Puts a password that the other region has set into the service's URI.
    pub async fn adopt_password(&self, id: &str, password: &str) -> Result<(), Error> {
        let _guard = self.services.pairs.lock_requests(id).await;
        let user = self.published(id)?.user;
        let accepted = self.accepted_hashes(id, &user).await?;
        if !accepted.contains(&hashed(password)) {
            return Err(Error::Invalid(
                "the service does not accept this password; give the one in the source's URI, and \
                 check that the link is up"
                    .into(),
            ));
        }
        self.publish(id, password).await
    }

    /// Schedules the expiry of all passwords of `user` but `new`, if the service has been paired.
    /// Another console may have added some, and a peer may be the source by `until_ms`.
    pub(super) async fn expire_shared_passwords(
        &self,
        id: &str,
        user: &str,
        new: &str,
        until_ms: i64,
    ) -> Result<(), Error> {
        if !self.services.pairs.has_been_paired(id)? {
            return Ok(());
        }

        let mut hashes = self.accepted_hashes(id, user).await?;
        hashes.retain(|hash| *hash != hashed(new));
        let peer = self.peer_service(id)?;
        for service in peer.as_deref().into_iter().chain([id]) {
            let scheduled = self.store.old_passwords(service)?;
            for hash in hashes.iter().filter(|hash| !scheduled.contains(hash)) {
                self.store.add_old_password(service, hash, until_ms)?;
            }
        }
        Ok(())
    }
}
