//! The resource `pontoon_service`.
//!
//! Invariant: a plan that would destroy a service fails if the service is protected, or if the
//! console would refuse its replacement. So it fails before anything is destroyed.

use std::fs;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;

use super::creation::{Creation, release_key, unsaved_marker};
use super::pair::{self, Source};
use super::protection::{self, Plan, Stage};
use super::run::Run;
use super::transition::{Transition, schedule};
use super::{Resource, Warning, is_same_word, power, settings, status};
use crate::api::{Api, if_exists};
use crate::schema::{Attribute, Type};
use crate::value::{is_known, items, text};

/// How long a refresh waits for a service that is starting, as after an interrupted apply.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECTION_FIELDS: [&str; 7] = [
    "uri",
    "replica_uri",
    "host",
    "port",
    "user",
    "password",
    "ca",
];

pub(super) struct Service;

#[async_trait::async_trait]
impl Resource for Service {
    fn name(&self) -> &'static str {
        "pontoon_service"
    }

    fn about(&self) -> &'static str {
        "A service with its settings."
    }

    fn attributes(&self) -> Vec<Attribute> {
        let string = |name, about| Attribute::new(name, Type::Text, about);
        let word = |name, about| string(name, about).compared_by(is_same_word);
        let place = |name, about| {
            let place = string(name, about).or_chosen_by_console().permanent();
            // A module's variable is often empty by default, which must not replace the service.
            place
                .compared_by(|old, new| input::trim(text(new)).is_empty() || is_same_word(old, new))
        };
        let origin = |name, about| {
            let origin = string(name, about).or_kept();
            origin.compared_by(|old, new| !pair::is_given(new) || old == new)
        };
        let hour = |name, about| {
            let hour = Attribute::new(name, Type::Number, about).or_chosen_by_console();
            hour.checked_by(|value| match value.as_u64() {
                Some(0..24) => Ok(()),
                _ => Err("use a whole number from 0 to 23".into()),
            })
        };

        vec![
            string("id", "The service's ID.").output(),
            string("organization", "The ID of the organization that owns it.").output(),
            string("name", "The display name.")
                .required()
                .compared_by(|a, b| input::trim(text(a)) == input::trim(text(b))),
            word("plan", "The ID of a plan in the catalog.").required(),
            place("cloud", "The ID of a cloud in the catalog."),
            place("region", "The ID of a region in the catalog."),
            // Without a default, importing a service with shards cannot lead to their removal.
            Attribute::new(
                "shards",
                Type::Number,
                "The number of shards. The default is 1. A change keeps the data and the URI.",
            )
            .or_chosen_by_console()
            .checked_by(|count| match count.as_u64() {
                Some(1..=16) => Ok(()),
                _ => Err("use a whole number from 1 to 16".into()),
            }),
            Attribute::new("settings", Type::TextMap, "The settings to change.")
                .or(json!({}))
                .compared_by(settings::is_same)
                .checked_by(settings::check),
            Attribute::new(
                "allow_list",
                Type::TextSet,
                "Who may connect; [] admits all.",
            )
            .or_initially(json!([]))
            .compared_by(settings::is_same_allow_list)
            .checked_by(settings::check_allow_list),
            Attribute::new("deletion_protection", Type::Bool, "Refuses a deletion.")
                .or_initially(json!(false)),
            // Without a default, importing an encrypted service cannot lead to its decryption.
            Attribute::new(
                "encrypted_disks",
                Type::Bool,
                "Whether the nodes' disks are encrypted. A change keeps the data and the URI.",
            )
            .or_chosen_by_console(),
            Attribute::new("powered_on", Type::Bool, "Whether the nodes run.").or(json!(true)),
            word("maintenance_day", "The day of the maintenance window.")
                .or_chosen_by_console()
                .compared_by(|a, b| input::weekday(text(a)) == input::weekday(text(b)))
                .checked_by(|day| input::weekday(text(day)).map(drop)),
            hour("maintenance_hour", "The hour (UTC) of the window."),
            hour("backup_hour", "The hour (UTC) of the daily full backup."),
            string("release", "The ID of a release in the catalog.").or_chosen_by_console(),
            origin(
                "standby_of",
                "The ID of the service that this one starts as a standby of.",
            )
            .checked_by(|id| {
                // The plan would show the secrets in an invitation.
                if text(id).contains('{') {
                    return Err("use a service ID; give an invitation as standby_invitation".into());
                }
                Ok(())
            }),
            origin(
                "standby_invitation",
                "As standby_of, for a service on another console.",
            )
            .sensitive(),
            string(
                "standby_role",
                "source or standby; null unless the service is paired.",
            )
            .output(),
            string("uri", "The URI, with the password.")
                .output()
                .sensitive(),
            string("replica_uri", "The URI that leads to a standby.")
                .output()
                .sensitive()
                .changed_by(&["plan", "release"]),
            string("host", "The host in the URI.").output(),
            Attribute::new("port", Type::Number, "The port in the URI.").output(),
            string("user", "The user in the URI.").output(),
            string("password", "The password in the URI.")
                .output()
                .sensitive(),
            string("ca", "The CA certificate that verifies the service.").output(),
            string("upstash_redis_rest_url", "The URL for the setting http.").output(),
            string("upstash_redis_rest_token", "The token for that URL.")
                .output()
                .sensitive(),
        ]
    }

    fn conflict(&self, config: &Json) -> Option<(&'static str, String)> {
        pair::conflict(config)
    }

    fn identify(&self, id: &str) -> anyhow::Result<Json> {
        Ok(json!({ "id": id }))
    }

    fn note_stage(&self, state: &Json, stage: Stage) {
        let id = text(&state["id"]);
        if matches!(stage, Stage::Loaded) {
            let _ = fs::remove_file(unsaved_marker(id));
        }
        protection::note_stage(id, stage);
    }

    async fn check_protection(&self, api: &Api, plan: &Plan<'_>) -> anyhow::Result<Vec<u8>> {
        protection::check_service(api, plan).await
    }

    async fn check_new(&self, api: &Api, planned: &Json) -> anyhow::Result<Option<Warning>> {
        let mut known = json!({ "name": "unknown" });
        for (name, value) in planned.as_object().into_iter().flatten() {
            if is_known(value) {
                known[name] = value.clone();
            }
        }
        // The source may still have the standby that this service replaces.
        for name in pair::ORIGINS {
            known[name] = Json::Null;
        }
        if let Some(id) = planned["standby_of"].as_str().filter(|id| !id.is_empty()) {
            let source = status::overview(api, id).await?;
            source.with_context(|| format!("standby_of: no service has the ID {id:?}"))?;
        }
        if !known["plan"].is_null() {
            let request = api.request(Method::POST, &["service-checks"], None);
            api.send(request.json(&creation(&known))).await?;
        }
        let namesake = warn_of_namesake(api, &planned["name"]).await?;
        Ok(namesake.or_else(|| pair::warn_of_empty_origin(planned)))
    }

    async fn check_change(&self, api: &Api, plan: &Plan<'_>) -> anyhow::Result<Option<Warning>> {
        let Plan { prior, next, .. } = *plan;
        let id = text(&prior["id"]);
        // A replacement is checked as a new service, and the apply plans again with all values.
        let is_replaced = pair::check_origin(api, plan).await?
            || prior["cloud"] != next["cloud"]
            || prior["region"] != next["region"];
        if is_replaced || !is_known(&next["plan"]) || !is_known(&next["shards"]) {
            return Ok(None);
        }

        let mut change = json!({ "settings": settings::request(prior, next) });
        let mut warning = None;
        if change["settings"] != json!({}) {
            match Source::of(api, id).await? {
                Source::Itself => {}
                Source::Local(source) => {
                    check_request(api, &source, &change).await?;
                    change = json!({});
                }
                remote @ Source::Remote(_) => {
                    warning = remote.warning(id);
                    change = json!({});
                }
            }
        }

        for name in ["name", "plan", "shards", "release", "encrypted_disks"] {
            if prior[name] != next[name] && is_known(&next[name]) {
                change[name] = next[name].clone();
            }
        }
        check_request(api, id, &change).await?;
        Ok(warning)
    }

    async fn check_delete(&self, api: &Api, state: &Json) -> anyhow::Result<Option<Warning>> {
        pair::plan_destruction(api, state).await
    }

    fn adjust_plan(&self, prior: &Json, config: &Json, planned: &mut Json) -> Vec<&'static str> {
        pair::adjust_plan(prior, config, planned)
    }

    async fn note_saved(&self, api: &Api, state: &Json) {
        // The service of a killed run may have been imported. A viewer's token may not release its
        // key, and the next run tries again.
        let _ = release_key(api, text(&state["id"])).await;
    }

    async fn read(&self, api: &Api, state: &Json) -> anyhow::Result<Option<Json>> {
        let id = text(&state["id"]);
        if state["uri"].is_null() {
            // Whatever the outcome, the request below finds out what holds.
            let _ = tokio::time::timeout(START_TIMEOUT, status::available(api, id)).await;
        }
        let overview = if_exists(api.get(&["services", id]).await)?;
        let Some(overview) = overview.filter(|o| !status::is_being_deleted(o)) else {
            let own = &api.get(&["me"]).await?["org"];
            let owner = &state["organization"];
            ensure!(
                owner.is_null() || owner == own,
                "the service belongs to the organization {owner}, and the token to {own}"
            );
            return Ok(None);
        };

        let service = &overview["service"];
        let mut actual = json!({
            "organization": service["org"],
            "deletion_protection": overview["deletion_protection"] == true,
            "encrypted_disks": overview["encrypted_disks"] == true,
            "powered_on": service["wanted"] == "on",
            "shards": status::shard_count(&overview),
            "maintenance_day": service["window"]["day"],
            "maintenance_hour": service["window"]["hour"],
            "standby_role": overview["standby"]["role"],
        });
        for name in ["name", "plan", "cloud", "region", "backup_hour", "release"] {
            actual[name] = service[name].clone();
        }
        if state["standby_of"].is_null() {
            actual["standby_of"] = overview["standby_of"].clone();
        }
        if overview["resharding"].is_object() {
            actual["shards"] = overview["resharding"]["shards"].clone();
        }

        if overview["connection"].is_object() {
            for name in CONNECTION_FIELDS {
                actual[name] = overview["connection"][name].clone();
            }
            actual["upstash_redis_rest_url"] = overview["http"]["url"].clone();
            actual["upstash_redis_rest_token"] = overview["http"]["token"].clone();
        }
        if let Some(readable) = pair::readable(api, &overview).await? {
            settings::read(api, &readable, state, &mut actual).await?;
        }

        // An import without them would lead to a configuration that admits everybody.
        ensure!(
            !state["allow_list"].is_null() || !actual["allow_list"].is_null(),
            "the service's settings and allow-list can be imported only while it is running"
        );
        Ok(Some(actual))
    }

    async fn create(&self, api: &Api, state: &mut Json) -> anyhow::Result<Option<Warning>> {
        // A value that was unknown during the validation may conflict.
        if let Some((_, reason)) = pair::conflict(state) {
            bail!(reason);
        }

        let body = creation(state);
        loop {
            let creation = Creation::start(&body);
            let request = api.request(Method::POST, &["services"], None).json(&body);
            let request = request.header("idempotency-key", &creation.key);
            let service = api.send(request).await?;
            let id = text(&service["id"]);

            let is_resumed = creation.is_resumed && service["replayed"] == true;
            if is_resumed && !is_unchanged(api, id, state).await? {
                // Somebody has changed that service, and so has made it theirs.
                creation.finish()?;
                continue;
            }

            protection::note_stage(id, Stage::Planned);
            let started = finish_creation(api, &service, state).await;
            creation.finish()?;
            let _ = fs::write(unsaved_marker(id), id);
            state["id"] = json!(id);
            started?;

            let resumed = is_resumed.then(|| Warning {
                summary: "Resumed an earlier creation",
                detail: format!("An earlier run has created the service {id}."),
            });
            return Ok(resumed);
        }
    }

    async fn update(&self, api: &Api, prior: &Json, state: &mut Json) -> anyhow::Result<()> {
        let transition = Transition {
            api,
            id: text(&prior["id"]),
            prior,
            next: state,
        };
        transition.run().await
    }

    async fn delete(&self, api: &Api, state: &Json, run: &Run) -> anyhow::Result<()> {
        let id = text(&state["id"]);
        pair::release(api, state, run).await?;
        api.delete(&["services", id]).await?;
        status::deleted(api, id).await
    }
}

/// Asks the console whether it would accept a change of a service.
async fn check_request(api: &Api, id: &str, change: &Json) -> anyhow::Result<()> {
    let request = api.request(Method::POST, &["services", id, "change-checks"], None);
    api.send(request.json(change)).await.map(drop)
}

/// The request that creates a service.
fn creation(state: &Json) -> Json {
    let mut request = json!({
        "name": state["name"],
        "plan": state["plan"],
        "cloud": text(&state["cloud"]),
        "region": text(&state["region"]),
        "settings": settings::request(&Json::Null, state),
    });
    if state["shards"].as_u64() > Some(1) {
        request["shards"] = state["shards"].clone();
    }
    // Only a standby has another default than false.
    let is_standby = pair::ORIGINS
        .iter()
        .any(|name| pair::is_given(&state[name]));
    if state["encrypted_disks"] == true || is_standby && state["encrypted_disks"] == false {
        request["encrypted_disks"] = state["encrypted_disks"].clone();
    }
    if !state["release"].is_null() {
        request["release"] = state["release"].clone();
    }
    for name in pair::ORIGINS {
        if pair::is_given(&state[name]) {
            request[name] = state[name].clone();
        }
    }
    request
}

/// Points out a service of this name, which a killed run may have failed to save in its state.
async fn warn_of_namesake(api: &Api, name: &Json) -> anyhow::Result<Option<Warning>> {
    let request = api.request(Method::GET, &["services"], Some("connection=false"));
    let overviews = api.send(request).await?;

    let namesake = items(&overviews)
        .filter(|overview| !status::is_being_deleted(overview))
        .filter(|overview| is_same_word(&overview["service"]["name"], name))
        .map(|overview| text(&overview["service"]["id"]))
        .find(|id| !protection::is_in_state(id) && unsaved_marker(id).exists());
    Ok(namesake.map(|id| Warning {
        summary: "A service of this name exists",
        detail: format!(
            "The service {id} is also named {name}. If a killed run has created it, and no state \
             contains it, import it to avoid a duplicate."
        ),
    }))
}

/// Whether a service that an earlier run has started still matches `planned`.
async fn is_unchanged(api: &Api, id: &str, planned: &Json) -> anyhow::Result<bool> {
    let mut state = planned.clone();
    state["id"] = json!(id);
    let Some(actual) = Service.read(api, &state).await? else {
        return Ok(false);
    };

    let differs = |attribute: &Attribute| {
        let (old, new) = (&planned[attribute.name], &actual[attribute.name]);
        let is_declared = pair::REPLICATED.contains(&attribute.name) && !pair::has_joined(planned);
        (is_declared || ["name", "plan"].contains(&attribute.name))
            && !new.is_null()
            && attribute.updated(old, new) != *old
    };
    let was_powered_off = planned["powered_on"] == true && actual["powered_on"] == false;
    Ok(!was_powered_off && !Service.attributes().iter().any(differs))
}

/// Applies what a request to create a service cannot contain, and waits for the service.
async fn finish_creation(api: &Api, service: &Json, state: &Json) -> anyhow::Result<()> {
    let id = text(&service["id"]);
    let mut wanted = state.clone();
    for part in ["day", "hour"] {
        let value = &mut wanted[format!("maintenance_{part}")];
        if value.is_null() {
            *value = service["window"][part].clone();
        }
    }

    let mut change = schedule(&wanted)?;
    change["power"] = json!("on");
    api.patch(&["services", id], &change).await?;
    status::running(api, id).await?;
    if pair::has_joined(state) {
        status::shows(api, id, |now| now["standby"]["link_up"] == true).await?;
    }

    // Protection comes last, because Terraform must replace a service that has failed to start.
    let change = json!({ "deletion_protection": state["deletion_protection"] });
    api.patch(&["services", id], &change).await?;
    if state["powered_on"] == false {
        power::set(api, id, false).await?;
    }
    Ok(())
}
