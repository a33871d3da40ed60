//! The settings that the console offers for a service, read and changed with CONFIG at its primary.
//!
//! Invariant: a change goes through the service's log, so it applies to every node.

use serde::Serialize;
use utoipa::ToSchema;

use super::{execute, texts};
use crate::{Console, Error};

/// A setting that a service has.
pub struct Setting {
    /// Its name.
    pub name: &'static str,
    /// For people.
    pub about: &'static str,
    /// What it can be, where that is a choice.
    pub choices: &'static [&'static str],
}

const YES_NO: &[&str] = &["yes", "no"];

/// All that can be set.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "allow-list",
        about: "IP addresses and CIDR blocks that may connect, separated by spaces, such as \
                10.0.0.0/8 2001:db8::/32; empty allows all",
        choices: &[],
    },
    Setting {
        name: "maxmemory-policy",
        about: "Which keys are evicted when memory is full",
        choices: &[
            "noeviction",
            "allkeys-lru",
            "allkeys-lfu",
            "allkeys-random",
            "volatile-lru",
            "volatile-lfu",
            "volatile-random",
            "volatile-ttl",
        ],
    },
    Setting {
        name: "lfu-log-factor",
        about: "How slowly a key's access counter grows under the LFU policies",
        choices: &[],
    },
    Setting {
        name: "lfu-decay-time",
        about: "Minutes after which an idle key's LFU access counter decreases by one",
        choices: &[],
    },
    Setting {
        name: "lua-scripting",
        about: "Allow Lua scripts (EVAL and related commands)",
        choices: YES_NO,
    },
    Setting {
        name: "functions",
        about: "Allow Redis functions (FUNCTION and FCALL)",
        choices: YES_NO,
    },
    Setting {
        name: "restricted-commands",
        about: "Commands that are disabled for all clients, separated by spaces",
        choices: &[],
    },
    Setting {
        name: "notify-keyspace-events",
        about: "Keyspace notifications to publish, as letters from Ag$lshzxeKEtmdn; empty for none",
        choices: &[],
    },
    Setting {
        name: "client-output-buffer-limit",
        about: "Output buffer limit for subscribers: pubsub HARD_BYTES SOFT_BYTES SOFT_SECONDS",
        choices: &[],
    },
    Setting {
        name: "timeout",
        about: "Seconds after which an idle client is disconnected; 0 = never",
        choices: &[],
    },
    Setting {
        name: "databases",
        about: "Number of databases; can be lowered only if the databases being removed are empty",
        choices: &[],
    },
    Setting {
        name: "redirect",
        about: "Standbys reply MOVED instead of forwarding commands, for cluster-aware drivers",
        choices: YES_NO,
    },
];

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

impl Console {
    /// The settings of a service.
    pub(crate) async fn settings(&self, id: &str) -> Result<Vec<Set>, Error> {
        let mut talk = self.talk(id).await?;
        let mut words = vec!["CONFIG", "GET"];
        words.extend(SETTINGS.iter().map(|s| s.name));
        let reply = execute(&mut talk, &words).await?;
        let pairs = texts(&reply);
        let sets = SETTINGS.iter().filter_map(|s| {
            let at = pairs.iter().step_by(2).position(|name| name == s.name)?;
            Some(Set {
                name: s.name.into(),
                value: pairs.get(2 * at + 1)?.clone(),
                about: s.about.into(),
            })
        });
        Ok(sets.collect())
    }

    /// Sets all of them or none.
    pub(crate) async fn set(&self, id: &str, wanted: &[(String, String)]) -> Result<(), Error> {
        let mut words = vec!["CONFIG", "SET"];
        for (name, value) in wanted {
            if SETTINGS.iter().all(|s| s.name != name) {
                let names: Vec<&str> = SETTINGS.iter().map(|s| s.name).collect();
                return Err(Error::Invalid(format!(
                    "unknown setting {name:?}; expected one of {}",
                    names.join(", ")
                )));
            }
            words.extend([name.as_str(), value.as_str()]);
        }
        if wanted.is_empty() {
            return Ok(());
        }
        let mut talk = self.talk(id).await?;
        execute(&mut talk, &words).await?;
        self.update_rules_copy(id).await;
        Ok(())
    }
}
