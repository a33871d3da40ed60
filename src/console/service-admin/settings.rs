//! Reads and changes a service's settings, with CONFIG at its primary.
//!
//! Invariant: a change is replicated through the Raft log, so it applies to every node.

pub mod labels;
mod locks;
pub mod values;

use std::sync::Arc;

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_backup::rules::SavedRules;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::Services;
use pontoon_control::http;
use pontoon_login::console_cas::CLIENT_CRL;
use pontoon_login::revocation_lists;
use pontoon_settings::SETTINGS;

use crate::browser::database::property;
use crate::rules::RulesCopier;
use crate::session::{CommandError, execute};
use locks::SettingsLocks;

/// A service setting and its current value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Set {
    /// The setting's name.
    pub name: String,
    /// The current value.
    pub value: String,
    /// A description of the setting.
    pub about: String,
}

/// Reads and changes the settings of services.
pub struct Settings {
    services: Arc<Services>,
    rules: Arc<RulesCopier>,
    /// Serializes the changes to each service's settings.
    pub locks: SettingsLocks,
}

impl Settings {
    pub(crate) fn new(services: Arc<Services>, rules: Arc<RulesCopier>) -> Settings {
        Settings {
            services,
            rules,
            locks: SettingsLocks::default(),
        }
    }

    /// Reads the current values of all `SETTINGS` from the service's primary.
    pub async fn list(&self, id: &str) -> Result<Vec<Set>, Error> {
        let mut session = self.services.admin_session(id).await?;
        let mut words = vec!["CONFIG", "GET"];
        words.extend(SETTINGS.iter().map(|s| s.name));
        let reply = execute(&mut session, &words).await?;

        // The values are not shortened, because a document is edited and written back.
        let settings = SETTINGS.iter().filter_map(|s| {
            let value = property(&reply, s.name).as_bytes()?;
            Some(Set {
                name: s.name.into(),
                value: String::from_utf8_lossy(value).into_owned(),
                about: labels::description(s),
            })
        });
        let mut settings: Vec<Set> = settings.collect();

        // As in Redis, CONFIG GET omits the event class `n` after `A`, so a value that was read and
        // written back would lose it.
        for set in &mut settings {
            if set.name == "notify-keyspace-events"
                && set.value.starts_with('A')
                && let Some(stored) = stored_value(&mut session, &set.name).await?
            {
                set.value = stored;
            }
        }
        Ok(settings)
    }

    /// Asks the primary which of the normalized `changes` it would refuse, and why. Applies none.
    pub async fn invalid(
        &self,
        id: &str,
        changes: &[(String, String)],
    ) -> Result<Vec<(&'static str, String)>, Error> {
        let mut invalid = Vec::new();
        if changes.is_empty() {
            return Ok(invalid);
        }

        let mut session = self.services.admin_session(id).await?;
        for (name, value) in changes {
            // CONFIG SET has no dry run, but it is atomic and reports its first invalid value. With
            // an invalid value appended, it only validates.
            let name = values::parse_name(name)?.name;
            let words = [
                "CONFIG",
                "SET",
                name,
                value.as_str(),
                "maxmemory",
                "dry-run",
            ];
            match execute(&mut session, &words).await {
                Err(CommandError::InvalidSetting {
                    name: refused,
                    reason,
                }) if refused == name => {
                    invalid.push((name, reason));
                }
                Ok(_) | Err(CommandError::InvalidSetting { .. }) => {}
                Err(error @ CommandError::NoResponse(_)) => return Err(error.into()),
                Err(error) => invalid.push((name, error.to_string())),
            }
        }
        Ok(invalid)
    }

    /// Converts names and values from the way people write them to what CONFIG SET accepts.
    pub fn normalize_settings(
        changes: &[(String, String)],
    ) -> Result<Vec<(String, String)>, Error> {
        let normalized = changes.iter().map(|(name, value)| {
            let setting = values::parse_name(name)?;
            let name = setting.name;
            let invalid = |why: Error| Error::Invalid(format!("{name}: {why}"));
            let value = values::normalize(setting, value).map_err(invalid)?;
            Ok((name.to_string(), value))
        });
        normalized.collect()
    }

    /// Applies the settings atomically.
    pub async fn set(&self, id: &str, changes: &[(String, String)]) -> Result<(), Error> {
        let mut changes = Settings::normalize_settings(changes)?;
        if changes.is_empty() {
            return Ok(());
        }

        let mut session = self.services.admin_session(id).await?;
        // Merge the new revocations with the current ones here, because a node of release 0.5.0
        // would replace them.
        if let Some((_, lists)) = changes.iter_mut().find(|(name, _)| name == CLIENT_CRL) {
            let current = config_value(&mut session, CLIENT_CRL).await?;
            let added = revocation_lists::add(&current, lists);
            *lists = added.map_err(|error| Error::Invalid(format!("{CLIENT_CRL}: {error}")))?;
        }

        let mut words = vec!["CONFIG", "SET"];
        for (name, value) in &changes {
            words.extend([name.as_str(), value.as_str()]);
        }
        execute(&mut session, &words).await?;

        if let Some((_, value)) = changes.iter().find(|(name, _)| name == http::SETTING) {
            self.services.http.set(id, value == "yes");
        }
        self.services.durabilities.refresh(id, &mut session).await;
        self.rules.copy_change_if_local(id).await;
        Ok(())
    }
}

/// Reads a parameter with CONFIG GET. The value is empty if the service's release lacks it.
pub(crate) async fn config_value(session: &mut AdminSession, name: &str) -> Result<String, Error> {
    let reply = execute(session, &["CONFIG", "GET", name]).await?;
    let value = reply.as_slice().and_then(|pair| pair.get(1)?.as_bytes());
    Ok(String::from_utf8_lossy(value.unwrap_or_default()).into_owned())
}

/// Reads a setting as the primary stores it. Returns `None` if it was never set, or if the
/// service's release lacks DEBUG RULES.
async fn stored_value(session: &mut AdminSession, name: &str) -> Result<Option<String>, Error> {
    let saved = match execute(session, &["DEBUG", "RULES"]).await {
        Err(CommandError::Other(text)) if text.contains("unknown subcommand") => None,
        reply => SavedRules::from_reply(&reply?),
    };
    let mut stored = saved.into_iter().flat_map(|saved| saved.rules.settings);
    let found = stored.find(|(own, _)| own.as_slice() == name.as_bytes());
    Ok(found.map(|(_, value)| String::from_utf8_lossy(&value).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(name: &str, value: &str) -> Result<String, Error> {
        let pairs = Settings::normalize_settings(&[(name.into(), value.into())])?;
        assert_eq!(Settings::normalize_settings(&pairs)?, pairs);
        Ok(format!("{}={}", pairs[0].0, pairs[0].1))
    }

    #[test]
    fn every_setting_is_in_one_group() {
        for setting in SETTINGS {
            let all = labels::GROUPS.iter().flat_map(|group| &group.settings);
            let count = all.filter(|(name, _)| *name == setting.name).count();
            assert_eq!(count, 1, "{}", setting.name);
        }
    }

    #[test]
    fn settings_are_accepted_as_people_type_them() {
        for (name, value, expected) in [
            (
                "Allow_List",
                "10.0.0.0/8, # office\r\n::1",
                "allow-list=10.0.0.0/8 ::1",
            ),
            ("allow-list", " ", "allow-list="),
            (
                "restricted-commands",
                "KEYS,debug",
                "restricted-commands=KEYS debug",
            ),
            (
                "maxmemory-policy",
                " ALLKEYS_LRU",
                "maxmemory-policy=allkeys-lru",
            ),
            ("Durability", "ASYNC ", "durability=async"),
            ("async_lag_ms", "2s", "async-lag-ms=2000"),
            ("functions", "True", "functions=yes"),
            ("timeout", "5 min", "timeout=300"),
            ("lfu-decay-time", "1h", "lfu-decay-time=60"),
            (
                "notify-keyspace-events",
                "KEe ",
                "notify-keyspace-events=KEe",
            ),
            (
                "client-output-buffer-limit",
                "normal 0 0 0, pubsub 1.5 KiB 1k 1m",
                "client-output-buffer-limit=normal 0 0 0 pubsub 1536 1k 60",
            ),
        ] {
            assert_eq!(normalized(name, value).unwrap(), expected);
        }
    }

    #[test]
    fn an_error_names_the_setting() {
        for (name, value, reason) in [
            ("dir", "/", "unknown setting \"dir\""),
            ("timeout", "1GB", "timeout: invalid duration"),
            (
                "allow-list",
                "# office 10.0.0.0/8",
                "allow-list: the list contains only",
            ),
        ] {
            let error = normalized(name, value).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
