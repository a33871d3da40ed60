//! The password and the settings of a paired cache. They are replicated, so only the source's
//! operator applies them.
//!
//! Invariants: nothing is sent to a standby that would change them. A promotion applies the
//! settings in the spec, but keeps the password that clients are using unless the spec names
//! another.

use anyhow::Context as _;
use sha2::{Digest, Sha256};

use pontoon_kube::names::reason;
use pontoon_kube::spec::PASSWORD_OVERLAP_SECONDS;
use pontoon_resp::Value;

use super::Role;
use crate::context::{names, now_s};
use crate::observe::CONNECT_TIMEOUT;
use crate::owned::OwnSecret;
use crate::passwords::Passwords;
use crate::reconcile::Pass;

/// The passwords of the default user.
struct Accepted {
    is_any: bool,
    /// SHA-256, in hexadecimal.
    hashes: Vec<Vec<u8>>,
}

impl Accepted {
    /// Parses the reply to `ACL GETUSER`.
    fn parse(reply: &Value) -> Option<Accepted> {
        let list = |name: &str| {
            let mut fields = reply.as_slice()?.as_chunks::<2>().0.iter();
            let field = fields.find(|field| field[0].as_bytes() == Some(name.as_bytes()))?;
            let items = field[1].as_slice()?.iter().filter_map(Value::as_bytes);
            Some(items.map(Vec::from).collect::<Vec<_>>())
        };
        Some(Accepted {
            is_any: list("flags")?.iter().any(|flag| flag == b"nopass"),
            hashes: list("passwords")?,
        })
    }

    fn includes(&self, password: &str) -> bool {
        let hash = hex::encode(Sha256::digest(password));
        self.is_any || self.hashes.contains(&hash.into_bytes())
    }
}

impl Pass<'_> {
    /// Takes over what the other region may have changed. Returns whether this operator may now
    /// apply the cache's own password and settings.
    pub(crate) async fn follow_rules(&mut self, keys: &mut OwnSecret) -> anyhow::Result<bool> {
        if !self.is_paired() || self.region.is_release_too_old {
            return Ok(true);
        }
        let Some(role) = self.region.status.as_ref().map(Role::of) else {
            self.is_busy = true;
            return Ok(false);
        };

        if role != Role::None {
            let Some(accepted) = self.accepted_passwords().await? else {
                self.is_busy = true;
                return Ok(false);
            };
            self.follow_password(keys, &accepted).await?;
        }
        if role == Role::Standby {
            self.state.configured = self.state.cluster.clone();
            self.state.region.are_settings_due = true;
            self.save().await?;
        }
        Ok(role != Role::Standby)
    }

    /// Returns `None` if the primary does not answer, as when it has just failed.
    async fn accepted_passwords(&self) -> anyhow::Result<Option<Accepted>> {
        let ask = async {
            let mut session = self.session().await.ok()?;
            session.ask(&["ACL", "GETUSER", "default"]).await.ok()
        };
        let Ok(Some(reply)) = tokio::time::timeout(CONNECT_TIMEOUT, ask).await else {
            return Ok(None);
        };

        let accepted = Accepted::parse(&reply);
        accepted
            .context("the primary does not describe the default user")
            .map(Some)
    }

    async fn follow_password(
        &mut self,
        keys: &mut OwnSecret,
        accepted: &Accepted,
    ) -> anyhow::Result<()> {
        let overlap_s = self.cache.spec.password_overlap_seconds;
        let expiry = now_s() + i64::from(overlap_s.unwrap_or(PASSWORD_OVERLAP_SECONDS));
        let before = Passwords::read(keys);
        let mut passwords = before.clone();
        let is_accepted = |password: &str| accepted.includes(password);
        if self.is_standby() {
            passwords.follow(&self.state.cluster, is_accepted, expiry);
        }
        passwords.is_revoked = !is_accepted(&passwords.published);

        passwords.write(keys);
        keys.save(self.ctx, self.cache).await?;
        if passwords.published != before.published {
            let text = "password changed to the one that the source has set".into();
            self.ctx.note(self.cache, reason::PASSWORD, text).await;
        }

        let is_being_replaced = passwords.is_pending() && !self.is_standby();
        if passwords.is_revoked && !is_being_replaced {
            self.problems.push(format!(
                "the password in the Secret {} no longer works, because the other region has \
                 changed it; name a Secret with the current one in spec.passwordSecret",
                names(self.cache).connection()
            ));
        }
        Ok(())
    }
}
