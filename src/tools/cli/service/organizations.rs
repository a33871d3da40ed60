//! `pontoon service` subcommands for the console's organizations.

use anyhow::{bail, ensure};
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;

use super::client::{Client, ConsoleArgs, url_encode};
use super::members::format_secret;
use super::text::{format_fields, items, str_field};
use crate::lenient::trimmed;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List organizations
    #[command(after_help = "Example:\n  pontoon service organizations --dir ./console")]
    Organizations(ConsoleArgs),
    /// Create an organization, and show its first administrator's password once
    #[command(after_help = "\
Example:
  pontoon service add-organization --name Payments --admin eve --dir ./console")]
    AddOrganization {
        #[command(flatten)]
        place: ConsoleArgs,
        /// Display name
        #[arg(long, value_parser = trimmed)]
        name: String,
        /// Name of the administrator's new account
        #[arg(long, value_name = "NAME", value_parser = trimmed)]
        admin: String,
        /// Also create an admin's API token with this name, and show its secret once
        #[arg(long, value_name = "NAME", value_parser = trimmed)]
        token_name: Option<String>,
    },
    /// Rename an organization
    #[command(after_help = "\
Example:
  pontoon service rename-organization Payments --name Billing --dir ./console")]
    RenameOrganization {
        #[command(flatten)]
        one: Selector,
        /// New name
        #[arg(long, value_parser = trimmed)]
        name: String,
    },
    /// Delete an organization that has no services, with its members, tokens and events
    #[command(after_help = "\
Example:
  pontoon service remove-organization Payments --yes --dir ./console")]
    RemoveOrganization {
        #[command(flatten)]
        one: Selector,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// Reset the password of an organization's only admin; needs the console's token file
    #[command(after_help = "\
Example:
  pontoon service reset-admin-password Payments --dir ./console")]
    ResetAdminPassword(Selector),
}

#[derive(Debug, clap::Args)]
pub(super) struct Selector {
    /// Organization name or id
    organization: String,
    #[command(flatten)]
    place: ConsoleArgs,
}

impl Selector {
    /// Returns the console and the organization's path in its API.
    async fn find(&self) -> anyhow::Result<(Client, String)> {
        let console = self.place.open()?;
        let all = console.get("organizations").await?;
        let wanted = &self.organization;
        let with = |field: &str| -> Vec<&Json> {
            let matches = |org: &&Json| input::same(str_field(org, field), wanted);
            items(&all).filter(matches).collect()
        };

        let id = match (&with("id")[..], &with("name")[..]) {
            ([org], _) | ([], [org]) => str_field(org, "id"),
            (_, []) => {
                bail!("organization {wanted:?} not found; see `pontoon service organizations`")
            }
            _ => bail!("several organizations are named {wanted:?}; give the id instead"),
        };
        Ok((console, format!("organizations/{}", url_encode(id))))
    }
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Organizations(place) => {
            let format = |all: &Json| format_fields(all, &["id", "name"]);
            place.show("organizations", format).await?;
        }
        Action::AddOrganization {
            place,
            name,
            admin,
            token_name,
        } => add(&place.open()?, &name, &admin, token_name.as_deref()).await?,
        Action::RenameOrganization { one, name } => {
            let (console, path) = one.find().await?;
            let request = Some(json!({ "name": name }));
            let renamed = console.send(Method::PATCH, &path, request).await?;
            console.print(&renamed, &format!("renamed {} to {name}", one.organization));
        }
        Action::RemoveOrganization { one, yes } => {
            let (console, path) = one.find().await?;
            let name = &one.organization;
            ensure!(
                yes,
                "this deletes {name} with its members and events; pass --yes to confirm"
            );
            console.send(Method::DELETE, &path, None).await?;
            console.print(&json!({ "deleted": name }), &format!("deleted {name}"));
        }
        Action::ResetAdminPassword(one) => {
            let (console, path) = one.find().await?;
            let path = format!("{path}/admin-password");
            let reset = console.send(Method::POST, &path, None).await?;
            console.print(
                &reset,
                &format_secret(&reset, "password", str_field(&reset, "name")),
            );
        }
    }
    Ok(())
}

async fn add(
    console: &Client,
    name: &str,
    admin: &str,
    token_name: Option<&str>,
) -> anyhow::Result<()> {
    let mut request = json!({ "name": name, "admin": admin });
    if let Some(token_name) = token_name {
        request["token_name"] = json!(token_name);
    }
    let created = console
        .send(Method::POST, "organizations", Some(request))
        .await?;

    let id = str_field(&created["organization"], "id");
    let mut lines = vec![
        format!("created {name} ({id})"),
        format_secret(&created, "password", admin),
    ];
    lines.extend(token_name.map(|name| format_secret(&created["first_token"], "secret", name)));
    console.print(&created, &lines.join("\n"));
    Ok(())
}
