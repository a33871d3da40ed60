//! A service's ACL users, and rotation of the password in its URI.
//!
//! Invariants:
//! - A change is replicated through the Raft log, so it applies to every node.
//! - The service accepts a new password before any client is given it.

pub mod access;
pub mod check;
mod paired;
pub mod permissions;

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_common::{input, secret};
use pontoon_console_db::Store;
use pontoon_console_provisioning::names::hashed;
use pontoon_console_provisioning::{Error, limits, now_ms};
use pontoon_console_service_state::pairs::PairRole;
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::model::Service;
use pontoon_control::shards::service_of;
use pontoon_resp::Value;

use crate::browser::database::property;
use crate::rules::RulesCopier;
use crate::session::{CommandError, execute, texts};
use access::Access;

/// The per-service setting that is set if restored data may contain expired passwords.
pub const STALE_PASSWORDS: &str = "strange";

/// A predefined set of permissions for an ACL user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema, strum::IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Preset {
    /// All commands that the service's settings allow.
    All,
    /// All commands except the `@dangerous` category, such as FLUSHALL and KEYS.
    NoDangerous,
    /// Read-only access.
    ReadOnly,
}

impl Preset {
    /// All presets, most permissive first.
    pub const ALL: [Preset; 3] = [Preset::All, Preset::NoDangerous, Preset::ReadOnly];

    /// The name used in the API.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// MODULE LIST is in `@dangerous`, but libraries send it to detect search, and it lists only
    /// the built-in modules. ROLE is in that category too, but Sentinel clients need it to verify
    /// an address.
    fn rules(self) -> &'static [&'static str] {
        match self {
            Preset::All => &["~*", "&*", "+@all"],
            Preset::NoDangerous => &["~*", "&*", "+@all", "-@dangerous", "+module|list", "+role"],
            Preset::ReadOnly => &[
                "%R~*",
                "&*",
                "-@all",
                "+@read",
                "+@connection",
                "+@transaction",
                "-@dangerous",
                "+module|list",
                "+role",
            ],
        }
    }

    /// Whether `rules` are this preset's. The rules that release 0.4.0 wrote lack ROLE, and match
    /// too.
    fn matches(self, rules: &[&str]) -> bool {
        let own = self.rules();
        rules == own
            || own
                .strip_suffix(&["+role"])
                .is_some_and(|older| rules == older)
    }
}

impl std::str::FromStr for Preset {
    type Err = strum::ParseError;

    fn from_str(text: &str) -> Result<Preset, Self::Err> {
        let found = Preset::ALL
            .into_iter()
            .find(|p| input::same(text, p.name()));
        found.ok_or(strum::ParseError::VariantNotFound)
    }
}

impl<'de> serde::Deserialize<'de> for Preset {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Preset, D::Error> {
        let text = String::deserialize(deserializer)?;
        let name = input::choice("preset", &text, &Preset::ALL.map(Preset::name));
        let name = name.map_err(serde::de::Error::custom)?;
        name.parse().map_err(serde::de::Error::custom)
    }
}

/// The durability mode of a user's connections; `default` follows the service's setting.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    serde::Deserialize,
    ToSchema,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase", try_from = "String")]
#[strum(serialize_all = "lowercase")]
pub enum UserDurability {
    #[default]
    Default,
    Sync,
    Async,
}

impl UserDurability {
    pub const ALL: [Self; 3] = [Self::Default, Self::Sync, Self::Async];

    /// The name used in the API.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the durability mode that is set in a user's ACL rules.
    pub fn of(user: &User) -> Self {
        let is_set = |mode: &Self| user.rules.split(' ').any(|rule| rule == mode.rule());
        Self::ALL.into_iter().find(is_set).unwrap_or_default()
    }

    fn rule(self) -> String {
        format!("durability={}", self.name())
    }
}

impl TryFrom<String> for UserDurability {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let name = input::choice("durability", &text, &Self::ALL.map(Self::name))?;
        let found = Self::ALL.into_iter().find(|mode| mode.name() == name);
        Ok(found.unwrap_or_default())
    }
}

/// An ACL user of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct User {
    /// The user name.
    pub name: String,
    /// The user's rules in the format of ACL LIST, without password hashes.
    pub rules: String,
}

/// Manages the ACL users and passwords of services.
pub struct Users {
    store: Arc<Store>,
    services: Arc<Services>,
    events: Arc<EventLog>,
    rules: Arc<RulesCopier>,
}

impl Users {
    pub(crate) fn new(
        services: Arc<Services>,
        events: Arc<EventLog>,
        rules: Arc<RulesCopier>,
    ) -> Users {
        Users {
            store: services.store.clone(),
            services,
            events,
            rules,
        }
    }

    /// Runs an ACL SETUSER. If a shard or the standby region has not received the change yet, this
    /// records an event instead of failing. The change applies anyway, and after an error the
    /// caller would never see the new password.
    async fn set_user<W: AsRef<[u8]>>(
        &self,
        id: &str,
        session: &mut AdminSession,
        words: &[W],
    ) -> Result<(), CommandError> {
        match execute(session, words).await {
            Err(CommandError::Late(text)) => {
                self.events
                    .note(Some(id), "problem", &format!("users: {text}"));
                Ok(())
            }
            reply => reply.map(drop),
        }
    }

    /// Rotates the password in the service's URI. The old password stays valid for `overlap`.
    pub async fn rotate(&self, service: &Service, overlap: Duration) -> Result<(), Error> {
        let id = service.id.as_str();
        if let Some(remote) = self.services.remotes.of(id) {
            return remote.rotate(overlap).await;
        }

        let deployment = self.services.provider.place(id)?;
        let connection = deployment.and_then(|p| p.connection);
        let old =
            connection.ok_or_else(|| Error::Conflict("the service has not started yet".into()))?;
        let new = secret::make();
        let until = now_ms() + i64::try_from(overlap.as_millis()).unwrap_or(i64::MAX);

        let mut session = self.services.admin_session(id).await?;
        let user = old.user.as_str();
        // The service must accept the new password before it is published.
        let words = ["ACL", "SETUSER", user, &format!(">{new}")];
        self.set_user(id, &mut session, &words).await?;
        self.rules.copy_change(id).await;

        // Schedule the old password's expiry before publishing the new one. Otherwise a crash in
        // between would leave the old one valid forever.
        self.store
            .add_old_password(id, &hashed(&old.password), until)?;
        self.expire_shared_passwords(id, user, &new, until).await?;
        self.services.provider.set_password(id, &new).await?;
        self.services.status_cache.wake(id);
        Ok(())
    }

    /// Ensures that the service accepts the password in its URI. Data restored from a backup may
    /// have a different password.
    pub async fn ensure_password_accepted(&self, id: &str) -> Result<(), Error> {
        let deployment = self.services.provider.place(id)?;
        // The other shards copy their users from shard 0.
        let published = deployment.and_then(|p| p.connection);
        let Some(published) = published.filter(|_| service_of(id) == id) else {
            return Ok(());
        };

        let reset_setting = format!("{STALE_PASSWORDS}/{id}");
        let must_reset = self
            .store
            .setting(&reset_setting)?
            .is_some_and(|v| v == "yes");
        // The other region may have set the passwords, and its clients depend on them.
        match self.services.pairs.get(id)? {
            Some(pair) if pair.role == PairRole::Standby => return Ok(()),
            Some(pair) if pair.generation > 0 && !pair.is_restored && !must_reset => {
                return self.follow_password(id, true).await;
            }
            _ => {}
        }

        let mut session = self.services.admin_session(id).await?;
        let user = execute(&mut session, &["ACL", "GETUSER", &published.user]).await?;
        let is_accepted = field_of(&user, "passwords").contains(&hashed(&published.password));
        if is_accepted && !must_reset {
            return Ok(());
        }

        // Restored data may contain another service's passwords, or expired ones. Keep only the
        // published password and those still in their overlap period.
        let start = ["ACL", "SETUSER", &published.user, "on", "resetpass"];
        let mut words: Vec<String> = start.into_iter().map(String::from).collect();
        words.push(format!(">{}", published.password));
        let old = self.store.old_passwords(id)?;
        words.extend(old.iter().map(|hash| format!("#{hash}")));
        self.set_user(id, &mut session, &words).await?;

        self.rules.copy_change(id).await;
        if must_reset {
            self.store.set(&reset_setting, "no")?;
        }
        Ok(())
    }

    /// Revokes the old passwords that were kept valid for a while after a rotation, once that time
    /// has passed.
    pub async fn revoke_expired_passwords(&self) -> Result<(), Error> {
        for (id, hash) in self.store.ended_passwords(now_ms())? {
            let Ok(deployment) = self.services.provider.place(&id) else {
                continue;
            };
            // If a rotation was interrupted, this password is still the published one and must
            // stay.
            let published = deployment.and_then(|p| p.connection);
            if published.is_some_and(|c| hashed(&c.password) == hash) {
                continue;
            }

            // The source revokes the password, unless this standby is promoted first.
            if self.services.pairs.is_standby(&id)? {
                continue;
            }

            // A service without a primary is retried in a later pass.
            let Ok(mut session) = self.services.admin_session(&id).await else {
                continue;
            };
            let words = ["ACL", "SETUSER", "default", &format!("!{hash}")];
            match self.set_user(&id, &mut session, &words).await {
                Ok(()) => {}
                // The password has already been removed.
                Err(CommandError::PasswordNotFound) => {}
                // The primary is busy or unreachable. Retry in a later pass.
                Err(_) => continue,
            }

            self.rules.copy_change(&id).await;
            self.store.forget_password(&id, &hash)?;
            self.events
                .note(Some(&id), "password", "previous password expired");
        }
        Ok(())
    }

    /// Lists a service's ACL users, without their password hashes.
    pub async fn list(&self, id: &str) -> Result<Vec<User>, Error> {
        let mut session = self.services.admin_session(id).await?;
        let reply = execute(&mut session, &["ACL", "LIST"]).await?;
        let users = texts(&reply).into_iter().map(|line| {
            let mut words = line.split(' ').skip(1);
            let name = words.next().unwrap_or_default().to_string();
            let rules: Vec<&str> = words.filter(|w| !w.starts_with('#')).collect();
            User {
                name,
                rules: rules.join(" "),
            }
        });
        Ok(users.collect())
    }

    /// Creates an ACL user. Without a `password`, only certificates and tokens sign in as it.
    pub async fn add(
        &self,
        id: &str,
        name: &str,
        access: &Access,
        durability: UserDurability,
        password: Option<&str>,
    ) -> Result<(), Error> {
        let users = self.list(id).await?;
        if users.iter().any(|u| u.name == name) {
            return Err(Error::Conflict(format!("user {name:?} already exists")));
        }
        if users.len() >= limits::SERVICE_USERS_MAX {
            return Err(Error::Conflict(format!(
                "user limit reached ({} users); remove a user first",
                users.len()
            )));
        }

        let mut rules = vec!["reset".into(), "on".into()];
        rules.extend(password.map(|password| format!(">{password}")));
        rules.extend(access.rules(None)?);
        if durability != UserDurability::Default {
            rules.push(durability.rule());
        }

        self.apply_user_rules(id, name, &rules).await
    }

    /// Removes all passwords of a user.
    pub async fn remove_password(&self, id: &str, name: &str) -> Result<(), Error> {
        // The lookup keeps ACL SETUSER from creating a user that does not exist.
        self.get(id, name).await?;
        self.apply_user_rules(id, name, &["resetpass".into()]).await
    }

    pub async fn get(&self, id: &str, name: &str) -> Result<User, Error> {
        let users = self.list(id).await?;
        let found = users.into_iter().find(|user| user.name == name);
        found.ok_or_else(|| Error::Missing(format!("user {name:?} not found")))
    }

    /// Whether a user is enabled and has this password.
    pub async fn has_password(&self, id: &str, name: &str, password: &str) -> Result<bool, Error> {
        let mut session = self.services.admin_session(id).await?;
        let user = execute(&mut session, &["ACL", "GETUSER", name]).await?;
        let flags = field_of(&user, "flags");
        if flags.is_empty() {
            return Err(Error::Missing(format!("user {name:?} not found")));
        }

        let is_enabled = flags.iter().any(|flag| flag == "on");
        Ok(is_enabled && field_of(&user, "passwords").contains(&hashed(password)))
    }

    /// Removes a user, and disconnects it.
    pub async fn remove(&self, id: &str, name: &str) -> Result<(), Error> {
        let mut session = self.services.admin_session(id).await?;
        match execute(&mut session, &["ACL", "DELUSER", name])
            .await?
            .as_int()
        {
            Some(0) => Err(Error::Missing(format!("user {name:?} not found"))),
            _ => {
                self.rules.copy_change_if_local(id).await;
                Ok(())
            }
        }
    }
}

/// Returns one of the lists in a reply to ACL GETUSER.
fn field_of(user: &Value, name: &str) -> Vec<String> {
    texts(property(user, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_and_json_use_the_same_preset_names() {
        let names = ["all", "no-dangerous", "read-only"];
        for (preset, name) in Preset::ALL.into_iter().zip(names) {
            assert_eq!(preset.name(), name);
            assert_eq!(name.parse(), Ok(preset));
            assert_eq!(serde_json::json!(preset), name);
            let typed = serde_json::json!(format!(" {}", name.to_uppercase()));
            assert_eq!(serde_json::from_value::<Preset>(typed).unwrap(), preset);
        }
        assert!("ReadOnly".parse::<Preset>().is_err());
    }

    #[test]
    fn a_preset_is_recognized_with_and_without_role() {
        let rules = ["~*", "&*", "+@all", "-@dangerous", "+module|list", "+role"];
        assert!(Preset::NoDangerous.matches(&rules));
        assert!(Preset::NoDangerous.matches(&rules[..5]));
        assert!(!Preset::NoDangerous.matches(&rules[..3]));
    }
}
