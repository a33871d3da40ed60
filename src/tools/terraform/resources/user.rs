//! The resource `pontoon_user`.
//!
//! Invariants:
//! - The permissions keep their spelling for as long as the console reports the `version` that they
//!   had when they were applied.
//! - The user of a standby is changed at its source, and keeps its `service_id` and `id`.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use reqwest::{Method, StatusCode};
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_console_provisioning::names::member_name;
use pontoon_console_service_admin::users::permissions::{List, Permissions};
use pontoon_console_service_admin::users::{Preset, UserDurability};

use super::pair::{self, Source};
use super::protection::Plan;
use super::run::Run;
use super::{
    Resource, Warning, id_of_part, identify_part, is_same_word, power, service_id, status,
};
use crate::api::{Api, if_exists, refusal_of};
use crate::schema::{Attribute, Type};
use crate::value::{is_known, items, text, unknown};

/// The attributes that make up a user's access: the preset, and then the lists.
const ACCESS: &[&str] = &[
    "preset",
    "keys",
    "read_keys",
    "write_keys",
    "channels",
    "allow",
    "deny",
];

pub(super) struct User;

#[async_trait::async_trait]
impl Resource for User {
    fn name(&self) -> &'static str {
        "pontoon_user"
    }

    fn about(&self) -> &'static str {
        "An ACL user of a service, with a preset or with limited permissions."
    }

    fn attributes(&self) -> Vec<Attribute> {
        let string = |name, about| Attribute::new(name, Type::Text, about);
        let list = |name, about| Attribute::new(name, Type::TextSet, about).or(json!([]));

        vec![
            string("id", "SERVICE_ID/NAME.").output(),
            service_id(),
            string("name", "The user name.").required().permanent(),
            string("preset", "all, no-dangerous or read-only.")
                .compared_by(is_same_word)
                .checked_by(|preset| {
                    input::choice("preset", text(preset), &Preset::ALL.map(Preset::name)).map(drop)
                }),
            list("keys", "Patterns of the keys to read and write."),
            list("read_keys", "Patterns of the keys to read only."),
            list("write_keys", "Patterns of the keys to write only."),
            list("channels", "Patterns of the Pub/Sub channels."),
            list("allow", "Allowed commands and categories; @all by default.")
                .compared_by(|a, b| commands(&allowed(a)) == commands(&allowed(b))),
            list("deny", "Denied commands and categories.")
                .compared_by(|a, b| commands(a) == commands(b)),
            string("durability", "default, sync or async.")
                .or(json!("default"))
                .compared_by(is_same_word)
                .checked_by(|mode| UserDurability::try_from(text(mode).to_string()).map(drop)),
            string("password", "The generated password; null after an import.")
                .output()
                .sensitive(),
            Attribute::new("password_valid", Type::Bool, "Whether the password works.").output(),
            string("version", "Changes with the permissions.")
                .output()
                .changed_by(ACCESS),
        ]
    }

    fn conflict(&self, config: &Json) -> Option<(&'static str, String)> {
        let is_given = |name: &&str| !config[*name].is_null() && config[*name] != json!([]);
        let reason = match (&config["preset"], ACCESS[1..].iter().any(is_given)) {
            (Json::Null, false) => "give a preset, or permissions such as keys",
            (Json::String(_), true) => "give a preset or permissions, not both",
            _ => return None,
        };
        Some(("preset", reason.into()))
    }

    fn identify(&self, id: &str) -> anyhow::Result<Json> {
        identify_part(id, "name")
    }

    async fn check_new(&self, api: &Api, planned: &Json) -> anyhow::Result<Option<Warning>> {
        if let Some(name) = planned["name"].as_str() {
            ensure!(
                member_name(name)? == name,
                "invalid name {name:?}: remove the spaces around it"
            );
            // A URL cannot have the segments `.` and `..`.
            ensure!(
                !["default", ".", ".."].contains(&name),
                "the name {name:?} is reserved; choose another"
            );
        }
        check_access(planned)?;
        warn_of_standby(api, planned).await
    }

    async fn check_change(&self, api: &Api, plan: &Plan<'_>) -> anyhow::Result<Option<Warning>> {
        check_access(plan.next)?;
        warn_of_standby(api, plan.next).await
    }

    /// A replacement would fail with `create_before_destroy`, so `update` adds the user again.
    fn plan_repair(&self, planned: &mut Json) {
        if planned["password_valid"] == false {
            for name in ["password", "password_valid", "version"] {
                planned[name] = unknown();
            }
        }
    }

    async fn read(&self, api: &Api, state: &Json) -> anyhow::Result<Option<Json>> {
        let overview = status::overview(api, text(&state["service_id"])).await?;
        let Some(overview) = overview.filter(|o| !status::is_being_deleted(o)) else {
            return Ok(None);
        };
        let Some(service) = &pair::readable(api, &overview).await? else {
            return Ok(Some(json!({})));
        };

        let actual = read_from_primary(api, service, state).await;
        // Another resource may have powered the service off meanwhile.
        if actual.is_err() {
            let overview = status::overview(api, service).await?.unwrap_or_default();
            if overview["service"]["wanted"] == "off" {
                return Ok(Some(json!({})));
            }
        }
        actual
    }

    async fn create(&self, api: &Api, state: &mut Json) -> anyhow::Result<Option<Warning>> {
        let service = &writable(api, state).await?;
        power::while_on(api, service, add(api, service, state)).await?;
        Ok(None)
    }

    async fn update(&self, api: &Api, prior: &Json, state: &mut Json) -> anyhow::Result<()> {
        let service = &writable(api, prior).await?;
        power::while_on(api, service, change(api, service, prior, state)).await
    }

    async fn delete(&self, api: &Api, state: &Json, run: &Run) -> anyhow::Result<()> {
        let id = text(&state["service_id"]);
        let overview = status::overview(api, id).await?;
        let Some(overview) = overview.filter(|o| !status::is_being_deleted(o)) else {
            return Ok(());
        };

        // Terraform does not keep a source until the users that are declared on its standby are
        // removed, and a source on another console must not prevent the standby's destruction.
        let source = Source::from_overview(api, &overview).await?;
        let is_source_kept = match &source {
            Source::Itself => true,
            Source::Local(source) => !run.destroys(source),
            Source::Remote(_) => false,
        };
        if !is_source_kept && run.destroys(id) {
            return Ok(());
        }

        let service = source.writable(id)?;
        power::while_on(api, service, remove(api, service, state)).await
    }
}

/// Returns the ID of the service at which the user can be changed.
async fn writable(api: &Api, state: &Json) -> anyhow::Result<String> {
    let id = text(&state["service_id"]);
    Ok(Source::of(api, id).await?.writable(id)?.into())
}

async fn warn_of_standby(api: &Api, planned: &Json) -> anyhow::Result<Option<Warning>> {
    match planned["service_id"].as_str() {
        None | Some("") => Ok(None),
        Some(id) => Ok(Source::of(api, id).await?.warning(id)),
    }
}

async fn read_from_primary(api: &Api, service: &str, state: &Json) -> anyhow::Result<Option<Json>> {
    let Some(user) = if_exists(get(api, service, state).await)? else {
        return Ok(None);
    };

    let mut actual = json!({ "version": user["version"], "durability": user["durability"] });
    if user["version"] != state["version"] {
        actual["preset"] = user["preset"].clone();
        for &name in &ACCESS[1..] {
            actual[name] = items(&user["permissions"][name]).cloned().collect();
        }
    }

    if state["password"].is_string() {
        let path = [&path(service, state)[..], &["password-checks"][..]].concat();
        let body = json!({ "password": state["password"] });
        let request = api.request(Method::POST, &path, None).json(&body);
        let verdict = status::send(api, service, request).await;
        match refusal_of(&verdict) {
            // A viewer may not check passwords.
            Some(StatusCode::FORBIDDEN) => {}
            _ => actual["password_valid"] = verdict?["valid"].clone(),
        }
    }
    Ok(Some(actual))
}

async fn get(api: &Api, service: &str, state: &Json) -> anyhow::Result<Json> {
    let request = api.request(Method::GET, &path(service, state), None);
    status::send(api, service, request).await
}

/// Adds the user, and sets all outputs, because the service may be powered off afterwards.
async fn add(api: &Api, service: &str, state: &mut Json) -> anyhow::Result<()> {
    let id = id_of_part(state, "name");
    let mut body = request(state);
    body["name"] = state["name"].clone();
    status::available(api, service).await?;

    // The repetitions also let another resource of this run remove a user of the same name.
    let request = api.request(Method::POST, &["services", service, "users"], None);
    let created = status::send(api, service, request.json(&body)).await;
    if refusal_of(&created) == Some(StatusCode::CONFLICT)
        && api.get(&path(service, state)).await.is_ok()
    {
        bail!(
            "this user already exists; import it with the ID {id}, or remove it to get a new \
             password. A user cannot be replaced with create_before_destroy"
        );
    }

    state["password"] = created?["password"].clone();
    state["password_valid"] = json!(true);
    state["id"] = id;
    let user = get(api, service, state).await?;
    state["version"] = user["version"].clone();
    Ok(())
}

async fn change(api: &Api, service: &str, prior: &Json, state: &mut Json) -> anyhow::Result<()> {
    if prior["password_valid"] == false {
        remove(api, service, prior).await?;
        return add(api, service, state).await;
    }

    let mut body = request(state);
    body["replace_rules"] = json!(true);
    status::available(api, service).await?;

    let request = api
        .request(Method::PATCH, &path(service, prior), None)
        .json(&body);
    let user = status::send(api, service, request).await?;
    if ACCESS.iter().any(|&name| prior[name] != state[name]) {
        state["version"] = user["version"].clone();
    }
    Ok(())
}

async fn remove(api: &Api, service: &str, state: &Json) -> anyhow::Result<()> {
    status::available(api, service).await?;

    let request = api.request(Method::DELETE, &path(service, state), None);
    if_exists(status::send(api, service, request).await).map(drop)
}

fn path<'a>(service: &'a str, state: &'a Json) -> [&'a str; 4] {
    ["services", service, "users", text(&state["name"])]
}

fn request(state: &Json) -> Json {
    json!({
        "durability": state["durability"],
        "preset": state["preset"],
        "permissions": state["preset"].is_null().then(|| permissions(state)),
    })
}

fn check_access(planned: &Json) -> anyhow::Result<()> {
    if planned["preset"].is_null() && ACCESS.iter().all(|&name| is_known(&planned[name])) {
        permissions(planned).rules()?;
    }
    Ok(())
}

fn permissions(state: &Json) -> Permissions {
    let allow = allowed(&state["allow"]);
    Permissions::from_fn(|list| {
        let entries = match list {
            List::Allow => &allow,
            _ => &state[list.name()],
        };
        items(entries).map(|entry| text(entry).into()).collect()
    })
}

fn allowed(list: &Json) -> Json {
    items(list).next().map_or(json!(["@all"]), |_| list.clone())
}

fn commands(list: &Json) -> BTreeSet<String> {
    let names = items(list).map(|name| input::trim(text(name)).to_lowercase());
    names.collect()
}
