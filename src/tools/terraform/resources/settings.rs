//! Reads, compares and converts the attributes `settings` and `allow_list` of a service.
//!
//! Invariant: a setting that the configuration omits has its default value, so a change of any
//! setting is drift. A setting without a fixed default is managed only while it is configured.
//! The exceptions are revocations, and what the console sets for the certificates that it issues.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_console_service_admin::settings::values;
use pontoon_login::console_cas::{self, CLIENT_CA, CLIENT_CRL, Current};
use pontoon_net::allowlist::Allow;
use pontoon_settings::{Kind, SETTINGS, Setting};

use super::status;
use crate::api::Api;
use crate::value::{items, text};

const ALLOW_LIST: &str = "allow-list";

pub(super) fn check(settings: &Json) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for (name, value) in entries(settings) {
        let setting = values::parse_name(name).map_err(|error| error.to_string())?;
        if setting.name == ALLOW_LIST {
            return Err("use the attribute allow_list for the allow-list".into());
        }
        if !seen.insert(setting.name) {
            return Err(format!("{} is given twice", setting.name));
        }

        let value = values::normalize(setting, value);
        let value = value.map_err(|error| format!("{name}: {error}"))?;
        let choices = setting.choices();
        if !choices.is_empty() {
            input::choice(name, &value, &choices)?;
        }
    }
    Ok(())
}

pub(super) fn check_allow_list(list: &Json) -> Result<(), String> {
    // An empty entry is often an unset variable, and alone it would admit everybody.
    if items(list).any(|entry| input::list(text(entry)).is_empty()) {
        return Err("an entry is empty; remove it, or fill it in".into());
    }
    blocks(list).map(drop)
}

pub(super) fn is_same_allow_list(a: &Json, b: &Json) -> bool {
    blocks(a).is_ok_and(|a| blocks(b) == Ok(a))
}

pub(super) fn is_same(old: &Json, new: &Json) -> bool {
    changes(old, new).is_empty()
}

/// The settings to send to the console, to get from the state `old` to `new`.
pub(super) fn request(old: &Json, new: &Json) -> BTreeMap<&'static str, String> {
    let mut request = changes(&old["settings"], &new["settings"]);
    if !is_same_allow_list(&old["allow_list"], &new["allow_list"]) {
        request.insert(ALLOW_LIST, joined(&new["allow_list"]));
    }
    request
}

/// Reads both attributes into `actual`, with the spelling of the state `old`.
pub(super) async fn read(api: &Api, id: &str, old: &Json, actual: &mut Json) -> anyhow::Result<()> {
    let list = list(api, id).await?;
    let (settings, allow_list) = attributes(&list, &old["settings"]);
    actual["settings"] = settings;
    actual["allow_list"] = allow_list;
    Ok(())
}

async fn list(api: &Api, id: &str) -> anyhow::Result<Json> {
    let request = api.request(Method::GET, &["services", id, "settings"], None);
    status::send(api, id, request).await
}

/// The body of a request that applies `changes`, which lead to the state `new`, but keeps the
/// service's revocations and the console's certificates.
pub(super) async fn body(
    api: &Api,
    id: &str,
    changes: &BTreeMap<&'static str, String>,
    new: &Json,
) -> anyhow::Result<Json> {
    // The machine that runs Terraform need not be among the service's clients.
    let mut body = json!({ "settings": changes, "confirm": true });
    if !changes.keys().any(|name| console_cas::concerns(name)) {
        return Ok(body);
    }

    let list = list(api, id).await?;
    let current = certificate_settings(&list);
    for (name, value) in changes {
        let is_omitted = !entries(&new["settings"]).any(|(own, _)| input::same(own, name));
        let value = current.value_to_set(name, value, is_omitted);
        body["settings"][name] = json!(value.context(*name)?);
    }
    // The request then fails if the console has added a CA since the list was read.
    if changes.contains_key(CLIENT_CA) {
        body["expected"] = json!({ CLIENT_CA: current.authorities });
    }
    Ok(body)
}

fn certificate_settings(list: &Json) -> Current<'_> {
    let value = |name: &str| {
        let entry = items(list).find(|entry| entry["name"] == name);
        entry.map_or("", |entry| text(&entry["value"]))
    };
    Current {
        authorities: value(CLIENT_CA),
        revocations: value(CLIENT_CRL),
    }
}

/// A setting's `actual` value without what the console has set for its certificates. `given` is
/// the value in the state.
fn without_consoles(
    current: Current<'_>,
    setting: &Setting,
    given: Option<&str>,
    actual: &str,
) -> String {
    let is_needed = || current.instead_of(setting.name, setting.default) == Some(actual);
    match given {
        _ if setting.name == CLIENT_CA => {
            console_cas::without_added(actual, given.unwrap_or_default())
        }
        None if is_needed() => setting.default.into(),
        _ => actual.into(),
    }
}

/// Converts the console's list of settings to `settings` and `allow_list`. A setting that has not
/// changed keeps the spelling that it has in `old`.
fn attributes(list: &Json, old: &Json) -> (Json, Json) {
    let (mut settings, mut allow_list) = (json!({}), json!([]));
    let current = certificate_settings(list);
    for entry in items(list) {
        let Some(setting) = Setting::named(text(&entry["name"])) else {
            continue;
        };
        let given = entry_of(old, setting).map(|(_, value)| value);
        let actual = &*without_consoles(current, setting, given, text(&entry["value"]));
        let is_changed = |default: String| !values::is_same(setting, &default, actual);

        match entry_of(old, setting) {
            _ if setting.name == ALLOW_LIST => allow_list = json!(input::list(actual)),
            Some((name, given)) if values::is_same(setting, &completed(setting, given), actual) => {
                settings[name] = json!(given)
            }
            Some((name, _)) => settings[name] = json!(actual),
            None if values::default_value(setting).is_some_and(is_changed) => {
                settings[setting.name] = json!(actual);
            }
            None => {}
        }
    }
    (settings, allow_list)
}

fn changes(old: &Json, new: &Json) -> BTreeMap<&'static str, String> {
    let change = |setting: &'static Setting| {
        let value_in = |settings: &Json| {
            let given = entry_of(settings, setting).map(|(_, value)| completed(setting, value));
            given.or_else(|| values::default_value(setting))
        };
        // An omitted switch may be on for the console's certificates, so naming it is a change.
        let is_newly_named = console_cas::is_switch(setting.name)
            && old.is_object()
            && entry_of(old, setting).is_none()
            && entry_of(new, setting).is_some();

        let new = value_in(new)?;
        let old = value_in(old).and_then(|old| values::normalize(setting, &old).ok());
        let is_same = old.is_some_and(|old| values::is_same(setting, &new, &old));
        (!is_same || is_newly_named).then_some((setting.name, new))
    };
    SETTINGS.iter().filter_map(change).collect()
}

/// Adds the defaults of the client classes that output limits omit, which would otherwise keep the
/// limits of an earlier configuration.
fn completed(setting: &Setting, value: &str) -> String {
    if !matches!(setting.kind, Kind::OutputLimits) {
        return value.into();
    }

    let default = values::default_value(setting).unwrap_or_default();
    let words: Vec<&str> = default.split(' ').collect();
    let given = input::trim(value).to_lowercase();
    let omitted = words.chunks(4).filter(|class| !given.contains(class[0]));
    let omitted: String = omitted.map(|class| class.join(" ") + " ").collect();
    omitted + &given
}

/// The names and values of a map. A null value counts as omitted, as elsewhere in Terraform.
fn entries(settings: &Json) -> impl Iterator<Item = (&str, &str)> {
    let entries = settings.as_object().into_iter().flatten();
    entries.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)))
}

fn entry_of<'a>(settings: &'a Json, setting: &Setting) -> Option<(&'a str, &'a str)> {
    entries(settings).find(|(name, _)| input::same(name, setting.name))
}

fn joined(list: &Json) -> String {
    let entries = items(list).flat_map(|entry| input::list(text(entry)));
    entries.collect::<Vec<_>>().join(" ")
}

/// The blocks of an allow-list in their canonical form.
fn blocks(list: &Json) -> Result<BTreeSet<String>, String> {
    let parsed = joined(list).parse::<Allow>();
    let canonical = parsed.map_err(|error| error.to_string())?.to_string();
    Ok(canonical.split_whitespace().map(String::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spelling_and_defaults_make_no_difference() {
        let config = json!({ "Timeout": "5m", "durability": "SYNC", "redirect": "true" });
        let imported = json!({ "timeout": "300", "redirect": "yes" });
        assert!(is_same(&imported, &config));
        assert!(!is_same(&json!({ "timeout": "300" }), &config));

        let list = json!(["10.0.0.1/32", "2001:DB8::/32"]);
        let canonical = json!(["2001:db8::/32", "10.0.0.1"]);
        assert!(is_same_allow_list(&list, &canonical));
        assert!(!is_same_allow_list(&list, &json!([])));
    }

    #[test]
    fn a_removed_setting_returns_to_its_default() {
        let old = json!({ "settings": { "timeout": "5m", "reported-version": "7.2.4" } });
        let request = request(&old, &json!({ "settings": {} }));
        assert_eq!(json!(request), json!({ "timeout": "0" }));
    }

    #[test]
    fn naming_the_default_of_a_switch_for_certificates_is_a_change() {
        let named = json!({ "tls-auth-clients": "no" });
        assert_eq!(json!(changes(&json!({}), &named)), named);
        assert!(is_same(&named, &named));
        assert!(changes(&Json::Null, &named).is_empty());
    }

    #[test]
    fn a_removed_client_class_returns_to_its_default() {
        let limits = |value: &str| json!({ "client-output-buffer-limit": value });
        let change = changes(
            &limits("normal 2 1 5 pubsub 2 1 5"),
            &limits("pubsub 2 1 5"),
        );
        assert_eq!(json!(change), limits("normal 0 0 0 pubsub 2 1 5"));
    }

    #[test]
    fn a_setting_that_was_changed_elsewhere_appears() {
        let list = json!([
            { "name": "timeout", "value": "300" },
            { "name": "databases", "value": "4" },
            { "name": "durability", "value": "sync" },
            { "name": "allow-list", "value": "10.0.0.0/8" },
        ]);
        let settings = json!({ "timeout": "5m", "databases": "4" });
        let actual = attributes(&list, &json!({ "timeout": "5m" }));
        assert_eq!(actual, (settings, json!(["10.0.0.0/8"])));
    }

    #[test]
    fn mistakes_are_found_before_an_apply() {
        assert!(check(&json!({ "timeuot": "5" })).is_err());
        assert!(check(&json!({ "durability": "fast" })).is_err());
        assert!(check(&json!({ "timeout": "5m", "durability": null })).is_ok());
        assert!(check_allow_list(&json!([""])).is_err());
        assert!(check_allow_list(&json!(["10.0.0.0/33"])).is_err());
    }
}
