//! The resource `pontoon_user`.
//!
//! Invariant: the permissions keep their spelling for as long as the console reports the `version`
//! that they had when they were applied.

use std::collections::BTreeSet;

use anyhow::Context;
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_console_service_admin::users::{Preset, UserDurability};

use super::{Resource, Warning, id_of_part, identify_part, is_same_word, service_id, status};
use crate::api::{Api, if_exists};
use crate::schema::{Attribute, Type};
use crate::value::{items, text};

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

    async fn read(&self, api: &Api, state: &Json) -> anyhow::Result<Option<Json>> {
        match status::overview(api, text(&state["service_id"])).await? {
            Some(service) if status::is_available(&service) => {}
            Some(service) if !status::is_being_deleted(&service) => return Ok(Some(json!({}))),
            _ => return Ok(None),
        }
        let Some(user) = if_exists(api.get(&path(state)).await)? else {
            return Ok(None);
        };

        let mut actual = json!({ "version": user["version"], "durability": user["durability"] });
        if user["version"] != state["version"] {
            actual["preset"] = user["preset"].clone();
            for &name in &ACCESS[1..] {
                actual[name] = items(&user["permissions"][name]).cloned().collect();
            }
        }
        Ok(Some(actual))
    }

    async fn create(&self, api: &Api, state: &mut Json) -> anyhow::Result<Option<Warning>> {
        let service = text(&state["service_id"]);
        let id = id_of_part(state, "name");
        status::available(api, service).await?;
        if if_exists(api.get(&path(state)).await)?.is_some() {
            anyhow::bail!(
                "this user already exists; import it with the ID {id}, or remove it to get a new \
                 password. A user cannot be replaced with create_before_destroy"
            );
        }

        let mut body = request(state);
        body["name"] = state["name"].clone();
        let request = api.request(Method::POST, &["services", service, "users"], None);
        let created = api.send(request.json(&body)).await?;

        state["id"] = id;
        state["password"] = created["password"].clone();
        Ok(None)
    }

    async fn update(&self, api: &Api, _: &Json, state: &Json) -> anyhow::Result<()> {
        status::available(api, text(&state["service_id"])).await?;
        let mut body = request(state);
        body["replace_rules"] = json!(true);
        api.patch(&path(state), &body).await.map(drop)
    }

    async fn delete(&self, api: &Api, state: &Json) -> anyhow::Result<()> {
        let available = status::available(api, text(&state["service_id"])).await;
        available.context("cannot remove the user")?;
        api.delete(&path(state)).await
    }
}

fn path(state: &Json) -> [&str; 4] {
    let service = text(&state["service_id"]);
    ["services", service, "users", text(&state["name"])]
}

fn request(state: &Json) -> Json {
    let mut body = json!({ "durability": state["durability"], "preset": state["preset"] });
    if state["preset"].is_null() {
        for &name in &ACCESS[1..] {
            body["permissions"][name] = state[name].clone();
        }
        body["permissions"]["allow"] = allowed(&state["allow"]);
    }
    body
}

fn allowed(list: &Json) -> Json {
    items(list).next().map_or(json!(["@all"]), |_| list.clone())
}

fn commands(list: &Json) -> BTreeSet<String> {
    let names = items(list).map(|name| input::trim(text(name)).to_lowercase());
    names.collect()
}
