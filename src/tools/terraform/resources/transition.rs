//! Takes a service from one configuration to another, in steps that the console accepts.
//!
//! Invariant: a step that adds room or features precedes those that may need them, and a step that
//! takes them away comes last. So the data fits all the way if it fits at the end, and a failure
//! leaves the service no smaller than both configurations.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value as Json, json};

use pontoon_common::input;

use super::pair::{self, Source};
use super::{is_same_word, power, settings, status};
use crate::api::{Api, refusal_of};
use crate::value::{items, text};

const ONLY_AT_SOURCE: &str = "cannot reshard a standby of another console's service; remove \
    shards from this resource, and declare it for the source";

type Settings = BTreeMap<&'static str, String>;

pub(super) struct Transition<'a> {
    pub api: &'a Api,
    pub id: &'a str,
    pub prior: &'a Json,
    pub next: &'a Json,
}

impl Transition<'_> {
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let has_own_settings = self.change_source().await?;

        let mut change = schedule(self.next)?;
        for name in ["name", "deletion_protection"] {
            change[name] = json!(self.changes(name).then_some(&self.next[name]));
        }
        self.api.patch(&["services", self.id], &change).await?;

        let loses_memory = self.changes("plan") && self.loses_memory().await?;
        let needs_nodes = loses_memory
            || self.changes("shards")
            || self.changes_encryption()
            || (has_own_settings && self.changes_settings());
        if self.prior["powered_on"] == false && !needs_nodes {
            // The nodes adopt these at their next start, which may be failing without them.
            let change = json!({
                "plan": self.changes("plan").then_some(&self.next["plan"]),
                "upgrade": self.changes("release").then(|| self.upgrade()),
            });
            self.api.patch(&["services", self.id], &change).await?;
            if self.stays_off() {
                return Ok(());
            }
        }

        if self.changes("powered_on") && self.next["powered_on"] == true {
            power::set(self.api, self.id, true).await?;
            status::running(self.api, self.id).await?;
        }
        let change = self.change_nodes(loses_memory, has_own_settings);
        power::while_on(self.api, self.id, change).await?;

        if self.changes("powered_on") && self.next["powered_on"] == false {
            power::set(self.api, self.id, false).await?;
        }
        Ok(())
    }

    fn changes(&self, name: &str) -> bool {
        self.prior[name] != self.next[name] && !self.next[name].is_null()
    }

    /// Whether the encryption changes. The state of an earlier release lacks the attribute.
    fn changes_encryption(&self) -> bool {
        let is_encrypted = self.prior["encrypted_disks"] == true;
        self.next["encrypted_disks"].as_bool() == Some(!is_encrypted)
    }

    /// Changes the encryption if it is to become `is_encrypted`, and waits for the new nodes.
    async fn set_encryption(&self, is_encrypted: bool) -> anyhow::Result<()> {
        if !self.changes_encryption() || self.next["encrypted_disks"] != is_encrypted {
            return Ok(());
        }

        let change = json!({ "encrypted_disks": is_encrypted });
        self.api.patch(&["services", self.id], &change).await?;
        status::running(self.api, self.id).await
    }

    fn changes_settings(&self) -> bool {
        pair::REPLICATED.iter().any(|name| self.changes(name))
    }

    /// Changes the settings of a standby at its source. Returns whether the settings remain to be
    /// applied to the service itself.
    async fn change_source(&self) -> anyhow::Result<bool> {
        let source = Source::of(self.api, self.id).await?;
        if matches!(source, Source::Itself) {
            // The state of a service that has joined a pair only mirrors the other's settings.
            return Ok(self.changes_settings() || !pair::has_joined(self.next));
        }

        if self.changes_settings() {
            let id = source.writable(self.id)?;
            let at_source = Transition { id, ..*self };
            let change = async { at_source.set(&at_source.changed_settings().await?).await };
            power::while_on(self.api, id, change).await?;
        }
        Ok(false)
    }

    fn stays_off(&self) -> bool {
        self.prior["powered_on"] == false && self.next["powered_on"] == false
    }

    fn upgrade(&self) -> Json {
        json!({ "release": self.next["release"], "now": true })
    }

    async fn loses_memory(&self) -> anyhow::Result<bool> {
        let catalog = self.api.get(&["catalog"]).await?;
        let overview = status::overview(self.api, self.id).await?;
        let old_mib = overview.unwrap_or_default()["service"]["memory_mib"].as_u64();

        let plan =
            items(&catalog["plan"]).find(|plan| is_same_word(&plan["id"], &self.next["plan"]));
        Ok(plan.is_some_and(|plan| plan["memory_mib"].as_u64() < old_mib))
    }

    async fn change_nodes(&self, loses_memory: bool, has_own_settings: bool) -> anyhow::Result<()> {
        let mut first = Settings::new();
        if has_own_settings {
            first = self.changed_settings().await?;
        }
        let ends_tiering = |value: &String| input::switch(value) == Ok(false);
        let last: Settings = first
            .extract_if(.., |name, value| *name == "tiered" && ends_tiering(value))
            .collect();

        if self.changes("release") {
            self.change_release(&mut first).await?;
        }
        self.set(&first).await?;
        // This precedes new nodes and shards, which would otherwise be replaced at once.
        self.set_encryption(true).await?;

        if self.changes("shards") && loses_memory {
            self.reshard().await?;
        }
        if self.changes("plan") {
            self.change_plan(loses_memory).await?;
        }
        if self.changes("shards") && !loses_memory {
            self.reshard().await?;
        }

        self.set_encryption(false).await?;
        self.set(&last).await
    }

    async fn changed_settings(&self) -> anyhow::Result<Settings> {
        let mut actual = self.prior.clone();
        if self.prior["powered_on"] == false {
            // The refresh could not see what was changed before the power-off.
            settings::read(self.api, self.id, self.prior, &mut actual).await?;
        }
        Ok(settings::request(&actual, self.next))
    }

    /// Leaves in `settings` those that the old release refuses. The others go first, because the
    /// new release may lack them, and a new allow-list must not wait.
    async fn change_release(&self, settings: &mut Settings) -> anyhow::Result<()> {
        for entry in std::mem::take(settings) {
            let single = Settings::from([entry]);
            let result = self.api.send(self.settings_request(&single).await?).await;
            if refusal_of(&result).is_some() {
                settings.extend(single);
            } else {
                result?;
            }
        }

        let change = json!({ "upgrade": self.upgrade() });
        self.api.patch(&["services", self.id], &change).await?;
        status::running(self.api, self.id).await
    }

    async fn set(&self, settings: &Settings) -> anyhow::Result<()> {
        if !settings.is_empty() {
            status::available(self.api, self.id).await?;
            let request = self.settings_request(settings).await?;
            status::send(self.api, self.id, request).await?;
        }
        Ok(())
    }

    async fn settings_request(&self, changes: &Settings) -> anyhow::Result<RequestBuilder> {
        let body = settings::body(self.api, self.id, changes, self.next).await?;
        let path = ["services", self.id, "settings"];
        Ok(self.api.request(Method::PATCH, &path, None).json(&body))
    }

    async fn change_plan(&self, loses_memory: bool) -> anyhow::Result<()> {
        if loses_memory {
            // The slots of an interrupted run may still be moving.
            status::shows(self.api, self.id, |now| now["resharding"].is_null()).await?;
        }

        let shards = self.next["shards"].as_u64();
        let query = shards.map(|count| format!("next_shards={count}"));
        let path = ["services", self.id];
        let request = self.api.request(Method::PATCH, &path, query.as_deref());
        let request = request.json(&json!({ "plan": self.next["plan"] }));
        status::send(self.api, self.id, request).await?;
        status::running(self.api, self.id).await
    }

    /// Changes the number of shards. A standby gets them from its source.
    async fn reshard(&self) -> anyhow::Result<()> {
        self.check_shards_of_origin().await?;
        let id = match Source::of(self.api, self.id).await? {
            Source::Local(id) => id,
            Source::Itself => return self.reshard_here().await,
            Source::Remote(_) => return self.reshard_here().await.context(ONLY_AT_SOURCE),
        };

        let shards = &self.next["shards"];
        let source = status::overview(self.api, &id).await?.unwrap_or_default();
        let at_source = Transition {
            id: &id,
            next: &json!({ "shards": shards, "plan": source["service"]["plan"] }),
            ..*self
        };
        power::while_on(self.api, &id, at_source.reshard_here()).await?;

        let has_followed = |now: &Json| *shards == status::shard_count(now);
        status::shows(self.api, self.id, has_followed).await?;
        status::running(self.api, self.id).await
    }

    /// Fails if this would change the shards of the service that `standby_of` names. Its own
    /// resource has been applied already, and would change them back in the next run.
    async fn check_shards_of_origin(&self) -> anyhow::Result<()> {
        let overview = status::overview(self.api, self.id)
            .await?
            .unwrap_or_default();
        let peer = overview["standby"]["peer_service"].as_str();
        let Some(origin) = peer.filter(|peer| self.next["standby_of"] == *peer) else {
            return Ok(());
        };

        let overview = status::overview(self.api, origin)
            .await?
            .unwrap_or_default();
        let count = status::shard_count(&overview);
        ensure!(
            self.next["shards"] == count,
            "both services of a pair have the same shards, and {origin} has {count}; declare \
             shards only for the service that standby_of names"
        );
        Ok(())
    }

    async fn reshard_here(&self) -> anyhow::Result<()> {
        // The plan of an interrupted run may still be changing. Moving slots can be redirected.
        let is_ready = |now: &Json| now["health"] != "changing" || now["resharding"].is_object();
        status::shows(self.api, self.id, is_ready).await?;

        // Only the check is repeated after a refusal, because a second observation of the clients
        // might miss the requests that would fail.
        status::send(self.api, self.id, self.reshard_request(true)).await?;
        self.api.send(self.reshard_request(false)).await?;
        status::running(self.api, self.id).await
    }

    fn reshard_request(&self, is_check: bool) -> RequestBuilder {
        let body = json!({
            "shards": self.next["shards"],
            "check": is_check,
            "observe_seconds": (is_check || self.stays_off()).then_some(0),
        });
        let plan = text(&self.next["plan"]).as_bytes();
        let plan: String = url::form_urlencoded::byte_serialize(plan).collect();
        let query = format!("next_plan={plan}");

        let path = ["services", self.id, "reshard"];
        let request = self.api.request(Method::POST, &path, Some(&query));
        request.json(&body)
    }
}

/// The change that sets the maintenance window and the backup hour.
pub(super) fn schedule(state: &Json) -> anyhow::Result<Json> {
    let day = input::weekday(text(&state["maintenance_day"])).map_err(anyhow::Error::msg)?;
    Ok(json!({
        "window": { "day": input::WEEKDAYS[day].to_lowercase(), "hour": state["maintenance_hour"] },
        "backup_hour": state["backup_hour"],
    }))
}
