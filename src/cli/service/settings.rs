//! `pontoon service` subcommands for settings, users and the password.

use std::collections::BTreeMap;

use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;

use super::client::url_encode;
use super::lookup::ServiceSelector;
use super::text::{items, str_field, titled_table};

const DURABILITIES: [&str; 3] = ["sync", "async", "default"];

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Show or change a service's settings
    ///
    /// Changes are applied online to all nodes. If one setting is invalid, none is applied.
    #[command(after_help = "\
Examples:
  pontoon service settings sessions --dir ./console
  pontoon service settings sessions --set durability=async --dir ./console
  pontoon service settings sessions --set maxmemory-policy=allkeys-lru \\
      --set timeout=300 --dir ./console")]
    Settings {
        #[command(flatten)]
        one: ServiceSelector,
        /// Setting to change; repeat for more
        #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_setting)]
        set: Vec<(String, String)>,
        /// Confirm an allow-list that excludes your own address
        #[arg(long, requires = "set")]
        confirm: bool,
    },
    /// Rotate the password in the service URI; the old one stays valid for a while
    #[command(
        after_help = "Example:\n  pontoon service password sessions --overlap 1h --dir ./console"
    )]
    Password {
        #[command(flatten)]
        one: ServiceSelector,
        /// How long the old password stays valid, such as 1h, or a number of seconds [default: 1d]
        #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
        overlap: Option<u64>,
    },
    /// List a service's users
    #[command(after_help = "Example:\n  pontoon service users sessions --dir ./console")]
    Users(ServiceSelector),
    /// Create a user and print its password, which is shown only once
    #[command(after_help = "\
Example:
  pontoon service add-user sessions --name reports --preset read-only \\
      --dir ./console")]
    AddUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name: 1 to 64 letters, digits or the characters @ . _ + -
        #[arg(long)]
        name: String,
        /// Permissions of the user
        #[arg(long, value_parser = ["all", "no-dangerous", "read-only"])]
        preset: String,
        /// Durability mode of the user's connections [default: the service's setting]
        #[arg(long, value_name = "MODE", value_parser = DURABILITIES)]
        durability: Option<String>,
    },
    /// Change a user's durability mode; its password and permissions stay the same
    #[command(after_help = "\
Example:
  pontoon service change-user sessions --name pages --durability async \\
      --dir ./console")]
    ChangeUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name
        #[arg(long)]
        name: String,
        /// Durability mode of the user's connections; `default` follows the service's setting
        #[arg(long, value_name = "MODE", value_parser = DURABILITIES)]
        durability: String,
    },
    /// Delete a user and close its connections
    #[command(after_help = "\
Example:
  pontoon service remove-user sessions --name reports --dir ./console")]
    RemoveUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name
        #[arg(long)]
        name: String,
    },
}

fn parse_setting(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=');
    let (name, value) = pair.ok_or_else(|| format!("expected NAME=VALUE, but got {text:?}"))?;
    Ok((name.trim().to_string(), value.to_string()))
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Settings { one, set, confirm } => {
            let service = one.find().await?;
            let settings: BTreeMap<String, String> = set.into_iter().collect();
            let all = if settings.is_empty() {
                service.get("/settings").await?
            } else {
                let request = Some(json!({ "settings": settings, "confirm": confirm }));
                service.send(Method::PATCH, "/settings", request).await?
            };
            let text = format_fields(&all, ["name", "value"]);
            service.console.print(&all, &text);
        }
        Action::Password { one, overlap } => {
            let service = one.find().await?;
            let request = json!({ "overlap_s": overlap });
            let overview = service.post("/password", request).await?;
            let uri = str_field(&overview["connection"], "uri");
            service.console.print(&overview, uri);
        }
        Action::Users(one) => {
            let service = one.find().await?;
            let users = service.get("/users").await?;
            let text = format_fields(&users, ["name", "rules"]);
            service.console.print(&users, &text);
        }
        Action::AddUser {
            one,
            name,
            preset,
            durability,
        } => {
            let service = one.find().await?;
            let mut request = json!({ "name": name, "preset": preset });
            // Send `durability` only if it was given, because consoles of earlier releases reject
            // it.
            if let Some(durability) = durability {
                request["durability"] = json!(durability);
            }

            let user = service.post("/users", request).await?;
            service.console.print(&user, str_field(&user, "password"));
        }
        Action::ChangeUser {
            one,
            name,
            durability,
        } => {
            let service = one.find().await?;
            let path = format!("/users/{}", url_encode(&name));
            let request = Some(json!({ "durability": durability }));
            let user = service.send(Method::PATCH, &path, request).await?;

            let text = format!("durability of user {name} set to {durability}");
            service.console.print(&user, &text);
        }
        Action::RemoveUser { one, name } => {
            let service = one.find().await?;
            let path = format!("/users/{}", url_encode(&name));
            let response = service.send(Method::DELETE, &path, None).await?;
            let text = format!("user {name} removed");
            service.console.print(&response, &text);
        }
    }
    Ok(())
}

/// Formats a list of JSON objects as a table of two of their fields.
fn format_fields(all: &Json, fields: [&str; 2]) -> String {
    let row = |item: &Json| {
        fields
            .map(|name| str_field(item, name).to_string())
            .to_vec()
    };
    titled_table(&fields, items(all).map(row))
}
