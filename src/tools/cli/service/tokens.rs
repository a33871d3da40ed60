//! `pontoon service` subcommands for the console's API tokens.

use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_control::model::Role;

use super::client::{ConsoleArgs, url_encode};
use super::text::{items, rfc3339, str_field, titled_table};
use crate::lenient::trimmed;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List API tokens, with their creators and last use
    #[command(after_help = "Example:\n  pontoon service tokens --dir ./console")]
    Tokens(ConsoleArgs),
    /// Create an API token, and show its secret once
    #[command(after_help = "\
Example:
  pontoon service add-token --name ci --role operator --days 30 --dir ./console")]
    AddToken {
        #[command(flatten)]
        place: ConsoleArgs,
        /// Name that describes the token's purpose
        #[arg(long, value_parser = trimmed)]
        name: String,
        /// Role that the token grants
        #[arg(long, value_parser = Role::ALL.map(Role::name))]
        role: String,
        /// Days until the token expires
        #[arg(long, default_value_t = 90, value_parser = input::days)]
        days: u64,
        /// Create a token that never expires
        #[arg(long, conflicts_with = "days")]
        no_expiry: bool,
    },
    /// Revoke an API token
    #[command(after_help = "Example:\n  pontoon service revoke-token t-0123456789 --dir ./console")]
    RevokeToken {
        #[command(flatten)]
        place: ConsoleArgs,
        /// Token id, as listed by `pontoon service tokens`
        #[arg(value_parser = trimmed)]
        id: String,
    },
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Tokens(place) => {
            let console = place.open()?;
            let all = console.get("tokens").await?;
            let titles = ["id", "name", "role", "creator", "last used", "expires"];
            console.print(&all, &titled_table(&titles, items(&all).map(token_row)));
        }
        Action::AddToken {
            place,
            name,
            role,
            days,
            no_expiry,
        } => {
            let console = place.open()?;
            let days = (!no_expiry).then_some(days);
            let request = json!({ "name": name, "role": role, "days": days });
            let created = console.send(Method::POST, "tokens", Some(request)).await?;

            let text = format!(
                "created the API token {name} ({}); expires: {}\nsecret (shown only once): {}",
                str_field(&created["token"], "id"),
                time_or(&created["token"]["expires_ms"], "never"),
                str_field(&created, "secret")
            );
            console.print(&created, &text);
        }
        Action::RevokeToken { place, id } => {
            let console = place.open()?;
            let id = id.to_ascii_lowercase();
            let path = format!("tokens/{}", url_encode(&id));
            console.send(Method::DELETE, &path, None).await?;
            console.print(&json!({ "id": id }), &format!("revoked the API token {id}"));
        }
    }
    Ok(())
}

fn token_row(token: &Json) -> Vec<String> {
    let creator = match token["owner"].as_str() {
        Some(owner) if token["owner_removed"] == true => format!("{owner} (removed)"),
        Some(owner) => owner.into(),
        None => "(console)".into(),
    };
    vec![
        str_field(token, "id").into(),
        str_field(token, "name").into(),
        str_field(token, "role").into(),
        creator,
        time_or(&token["last_used_ms"], "-"),
        time_or(&token["expires_ms"], "never"),
    ]
}

fn time_or(ms: &Json, absent: &str) -> String {
    if ms.is_null() {
        absent.into()
    } else {
        rfc3339(ms)
    }
}
