//! The settings that the console offers, with their descriptions and valid values.

use pontoon_common::input;
use pontoon_console_provisioning::Error;

use crate::settings::values::{self, YES_NO};

/// A service setting that can be changed through the console.
pub struct Setting {
    /// The name in CONFIG GET and CONFIG SET.
    pub name: &'static str,
    /// The description shown to users.
    pub about: &'static str,
    /// The allowed values; empty if the value is free-form.
    pub choices: &'static [&'static str],
}

/// The settings that the console offers.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "allow-list",
        about: "IP addresses and CIDR blocks that may connect, separated by spaces or commas, \
                such as 10.0.0.0/8 2001:db8::/32; empty allows all",
        choices: &[],
    },
    Setting {
        name: "durability",
        about: "sync replies to a write once it is on disk; async replies sooner, but a crash can \
                lose the last writes. Users and connections can override it",
        choices: &["sync", "async"],
    },
    Setting {
        name: "async-lag-ms",
        about: "Milliseconds of asynchronous writes that a crash can lose, from 1 to 10000; \
                beyond that, replies wait",
        choices: &[],
    },
    Setting {
        name: "maxmemory-policy",
        about: "Which keys are evicted when memory is full",
        choices: &[
            "noeviction",
            "allkeys-lru",
            "allkeys-lfu",
            "allkeys-s3fifo",
            "allkeys-random",
            "volatile-lru",
            "volatile-lfu",
            "volatile-s3fifo",
            "volatile-random",
            "volatile-ttl",
        ],
    },
    Setting {
        name: "tiered",
        about: "Keep rarely used values only on disk, so that the service holds four times its \
                memory in data; can be turned off while the data fits in memory",
        choices: YES_NO,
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
        about: "Commands that are disabled for all clients, separated by spaces or commas",
        choices: &[],
    },
    Setting {
        name: "allowed-subcommands",
        about: "Subcommands that are allowed although their command is restricted, such as \
                command|info for Redis OM",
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
        about: "Seconds, or a duration such as 5m, after which an idle client is disconnected; \
                0 = never",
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
    Setting {
        name: "search-timeout",
        about: "Milliseconds after which a search of an index fails, from 1 to 5000",
        choices: &[],
    },
    Setting {
        name: "search-timeout-max",
        about: "Milliseconds to which a search can raise that limit with TIMEOUT, from 1 to 30000",
        choices: &[],
    },
    Setting {
        name: "reported-version",
        about: "The Redis version that INFO and HELLO report; some libraries use hash field \
                expiry only with 7.4.0 or later",
        choices: &[],
    },
    Setting {
        name: "sentinel-name",
        about: "The name under which clients that are configured for Redis Sentinel find the service",
        choices: &[],
    },
];

impl Setting {
    /// Finds a setting by its exact name.
    pub fn named(name: &str) -> Option<&'static Setting> {
        SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// Finds a setting by a name that a user typed.
    pub fn parse(name: &str) -> Result<&'static Setting, Error> {
        let names: Vec<&str> = SETTINGS.iter().map(|setting| setting.name).collect();
        let name = input::choice("setting", name, &names).map_err(Error::Invalid)?;
        Ok(Setting::named(name).expect("the name was chosen from SETTINGS"))
    }

    /// The allowed values of the setting `name`; empty if it is free-form or unknown.
    pub fn choices_of(name: &str) -> &'static [&'static str] {
        Setting::named(name).map_or(&[][..], |setting| setting.choices)
    }

    /// The value in a service that has not changed it. `reported-version` has none, because it
    /// depends on the release that created the service.
    pub fn default_value(&self) -> Option<String> {
        let value = match self.name {
            "restricted-commands" => return Some(pontoon_config::RESTRICTED.join(" ")),
            "allow-list" | "allowed-subcommands" | "notify-keyspace-events" => "",
            "durability" => "sync",
            "async-lag-ms" => "100",
            "maxmemory-policy" => "noeviction",
            "tiered" | "functions" | "redirect" => "no",
            "lfu-log-factor" => "10",
            "lfu-decay-time" => "1",
            "lua-scripting" => "yes",
            "client-output-buffer-limit" => "normal 0 0 0 pubsub 33554432 8388608 60",
            "timeout" => "0",
            "databases" => "16",
            "search-timeout" => "500",
            "search-timeout-max" => "10000",
            "sentinel-name" => "mymaster",
            _ => return None,
        };
        Some(value.into())
    }

    /// Converts a value that a user typed to the syntax of CONFIG SET.
    pub fn normalize(&self, value: &str) -> Result<String, Error> {
        values::normalize(self.name, self.choices, value).map_err(Error::Invalid)
    }

    /// Whether setting the value `given` would leave the value `current` as it is.
    pub fn is_same(&self, given: &str, current: &str) -> bool {
        self.normalize(given)
            .is_ok_and(|given| values::is_same(self.name, &given, current))
    }
}
