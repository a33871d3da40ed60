//! `pontoon service` subcommands for settings, users and the password, and `api` for requests that
//! have no subcommand.

use std::collections::BTreeMap;

use anyhow::Context;
use clap::Subcommand;
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_term::print;
use pontoon_term::table;

use super::{One, Where, word};

#[derive(Debug, Subcommand)]
pub(super) enum Action {
    /// Show or change a service's settings
    ///
    /// Changes are applied online to all nodes. If one setting is invalid, none is applied.
    #[command(
        after_help = "Examples:\n  pontoon service settings s-0123456789 --dir ./console\n  pontoon service settings s-0123456789 --set maxmemory-policy=allkeys-lru \\\n      --set timeout=300 --dir ./console"
    )]
    Settings {
        #[command(flatten)]
        one: One,
        /// Setting to change; repeat for more
        #[arg(long = "set", value_name = "NAME=VALUE", value_parser = pair)]
        set: Vec<(String, String)>,
        /// Confirm an allow-list that excludes your own address
        #[arg(long, requires = "set")]
        confirm: bool,
    },
    /// Rotate the password in the service URI; the old one stays valid for a while
    #[command(
        after_help = "Example:\n  pontoon service password s-0123456789 --overlap 3600 --dir ./console"
    )]
    Password {
        #[command(flatten)]
        one: One,
        /// How long the old password stays valid, in seconds [default: one day]
        #[arg(long, value_name = "S")]
        overlap: Option<u64>,
    },
    /// List a service's users
    #[command(after_help = "Example:\n  pontoon service users s-0123456789 --dir ./console")]
    Users(One),
    /// Create a user and print its password, which is shown only once
    #[command(
        after_help = "Example:\n  pontoon service add-user s-0123456789 --name reports --preset read-only \\\n      --dir ./console"
    )]
    AddUser {
        #[command(flatten)]
        one: One,
        /// User name: 1 to 64 letters, digits or the characters @ . _ + -
        #[arg(long)]
        name: String,
        /// Permissions of the user
        #[arg(long, value_parser = ["all", "no-dangerous", "read-only"])]
        preset: String,
    },
    /// Delete a user and close its connections
    #[command(
        after_help = "Example:\n  pontoon service remove-user s-0123456789 --name reports --dir ./console"
    )]
    RemoveUser {
        #[command(flatten)]
        one: One,
        /// User name
        #[arg(long)]
        name: String,
    },
    /// Set the hour of a service's daily full backup
    #[command(
        after_help = "Example:\n  pontoon service backup-hour s-0123456789 --hour 3 --dir ./console"
    )]
    BackupHour {
        #[command(flatten)]
        one: One,
        /// Hour in UTC, 0 to 23
        #[arg(long, value_name = "HOUR", value_parser = clap::value_parser!(u8).range(0..24))]
        hour: u8,
    },
    /// Send a request to the console's REST API
    ///
    /// Use this for operations that have no subcommand, such as members, tokens, clients and slow
    /// commands.
    #[command(
        after_help = "Examples:\n  pontoon service api GET members --dir ./console\n  pontoon service api POST tokens \\\n      '{\"name\": \"build\", \"role\": \"operator\", \"days\": 90}' --dir ./console"
    )]
    Api {
        #[command(flatten)]
        place: Where,
        /// HTTP method
        #[arg(value_parser = ["GET", "POST", "PATCH", "DELETE"])]
        method: String,
        /// Path after /api/v1/, as listed in the console's /openapi.json
        path: String,
        /// Request body (JSON)
        body: Option<String>,
    },
}

fn pair(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=');
    let (name, value) = pair.ok_or_else(|| format!("expected NAME=VALUE, but got {text:?}"))?;
    Ok((name.trim().to_string(), value.to_string()))
}

/// Carries it out.
pub(super) async fn act(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Settings { one, set, confirm } => {
            let settings: BTreeMap<String, String> = set.into_iter().collect();
            let sets = if settings.is_empty() {
                one.ask(Method::GET, "/settings", None).await?
            } else {
                let wish = json!({ "settings": settings, "confirm": confirm });
                one.ask(Method::PATCH, "/settings", Some(wish)).await?
            };
            let text = || rows_of(&sets, ["name", "value"]);
            print(one.place.output, text, || sets.clone());
        }
        Action::Password { one, overlap } => {
            let wish = json!({ "overlap_s": overlap });
            let seen = one.ask(Method::POST, "/password", Some(wish)).await?;
            let text = || word(&seen["connection"], "uri").to_string();
            print(one.place.output, text, || seen.clone());
        }
        Action::Users(one) => {
            let users = one.ask(Method::GET, "/users", None).await?;
            let text = || rows_of(&users, ["name", "rules"]);
            print(one.place.output, text, || users.clone());
        }
        Action::AddUser { one, name, preset } => {
            let wish = json!({ "name": name, "preset": preset });
            let made = one.ask(Method::POST, "/users", Some(wish)).await?;
            let text = || word(&made, "password").to_string();
            print(one.place.output, text, || made.clone());
        }
        Action::RemoveUser { one, name } => {
            let what = format!("/users/{name}");
            let done = one.ask(Method::DELETE, &what, None).await?;
            let text = || format!("user {name} removed");
            print(one.place.output, text, || done.clone());
        }
        Action::BackupHour { one, hour } => {
            one.change(json!({ "backup_hour": hour }), false).await?
        }
        Action::Api {
            place,
            method,
            path,
            body,
        } => {
            let method = Method::from_bytes(method.as_bytes())?;
            let body = body.as_deref().map(serde_json::from_str).transpose();
            let body = body.context("the request body is not valid JSON")?;
            // Also as it stands in the document.
            let path = path.trim_start_matches('/');
            let path = path.strip_prefix("api/v1/").unwrap_or(path);
            let answer = place.ask(method, path, body).await?;
            let text = || serde_json::to_string_pretty(&answer).unwrap_or_default();
            print(place.output, text, || answer.clone());
        }
    }
    Ok(())
}

/// A list of objects, as a table of two of their fields.
fn rows_of(all: &Json, fields: [&str; 2]) -> String {
    let mut rows = vec![fields.map(String::from).to_vec()];
    let all = all.as_array().into_iter().flatten();
    rows.extend(all.map(|one| fields.map(|name| word(one, name).to_string()).to_vec()));
    table(&rows)
}
