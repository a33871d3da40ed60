//! `pontoon service` subcommands for the console's members.
//!
//! **Invariant**: removing or demoting a member revokes their API tokens, unless a demotion has
//! `--keep-tokens`. The output names each of those tokens.

use anyhow::ensure;
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_control::model::Role;

use super::client::{ConsoleArgs, url_encode};
use super::text::{items, rfc3339, str_field, titled_table};
use crate::lenient::trimmed;

#[derive(Debug, clap::Args)]
pub(super) struct Account {
    #[command(flatten)]
    place: ConsoleArgs,
    /// Account name
    #[arg(long, value_parser = trimmed)]
    name: String,
}

#[derive(Debug, clap::Args)]
pub(super) struct Membership {
    #[command(flatten)]
    account: Account,
    /// Role in the organization
    #[arg(long, value_parser = Role::ALL.map(Role::name))]
    role: String,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List the members of the API token's organization
    #[command(after_help = "Example:\n  pontoon service members --dir ./console")]
    Members(ConsoleArgs),
    /// Add a member with a new account, and show its password once
    #[command(after_help = "\
Example:
  pontoon service add-member --name ada --role operator --dir ./console")]
    AddMember(Membership),
    /// Change a member's role; a demotion signs them out and revokes their API tokens
    #[command(after_help = "\
Example:
  pontoon service set-role --name ada --role viewer --dir ./console")]
    SetRole {
        #[command(flatten)]
        membership: Membership,
        /// Leave the member's API tokens valid, with at most the new role
        #[arg(long)]
        keep_tokens: bool,
    },
    /// Remove a member, sign them out and revoke their API tokens
    #[command(after_help = "\
Example:
  pontoon service remove-member --name ada --yes --dir ./console")]
    RemoveMember {
        #[command(flatten)]
        account: Account,
        /// Revoke no API token; a member who has any is then not removed
        #[arg(long)]
        keep_tokens: bool,
        /// Confirm that the member loses access
        #[arg(long)]
        yes: bool,
    },
    /// Generate a new password for a member, and sign them out
    #[command(after_help = "\
Example:
  pontoon service reset-member-password --name ada --dir ./console")]
    ResetMemberPassword(Account),
    /// Invite a local account of another organization, and show the invitation code once
    #[command(after_help = "\
Example:
  pontoon service invite --name eve --role viewer --dir ./console")]
    Invite(Membership),
    /// List pending invitations
    #[command(after_help = "Example:\n  pontoon service invitations --dir ./console")]
    Invitations(ConsoleArgs),
    /// Cancel an invitation
    #[command(after_help = "\
Example:
  pontoon service cancel-invitation --name eve --dir ./console")]
    CancelInvitation(Account),
    /// List the removals and demotions that override single sign-on
    #[command(after_help = "Example:\n  pontoon service member-restrictions --dir ./console")]
    MemberRestrictions(ConsoleArgs),
    /// Let single sign-on decide the role of a removed or demoted member again
    #[command(after_help = "\
Example:
  pontoon service lift-restriction --name ada@example.com --dir ./console")]
    LiftRestriction(Account),
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Members(place) => place.show("members", format_members).await,
        Action::AddMember(new) => add(&new, "members", "password").await,
        Action::SetRole {
            membership,
            keep_tokens,
        } => set_role(&membership, keep_tokens).await,
        Action::RemoveMember {
            account,
            keep_tokens,
            yes,
        } => {
            ensure!(
                yes,
                "this removes the member {}; pass --yes to confirm",
                account.name
            );
            remove(&account, keep_tokens).await
        }
        Action::ResetMemberPassword(account) => reset_password(&account).await,
        Action::Invite(new) => add(&new, "invitations", "code").await,
        Action::Invitations(place) => place.show("invitations", format_invitations).await,
        Action::CancelInvitation(account) => {
            delete(&account, "invitations", "canceled the invitation of").await
        }
        Action::MemberRestrictions(place) => {
            place.show("member-restrictions", format_restrictions).await
        }
        Action::LiftRestriction(account) => {
            delete(&account, "member-restrictions", "lifted the restriction on").await
        }
    }
}

impl Account {
    fn path_in(&self, collection: &str) -> String {
        format!("{collection}/{}", url_encode(&self.name))
    }
}

/// Adds a member or an invitation, and prints the response's field `secret`.
async fn add(new: &Membership, collection: &str, secret: &str) -> anyhow::Result<()> {
    let console = new.account.place.open()?;
    let name = &new.account.name;
    let request = json!({ "name": name, "role": new.role });
    let created = console
        .send(Method::POST, collection, Some(request))
        .await?;
    console.print(&created, &format_secret(&created, secret, name));
    Ok(())
}

async fn delete(account: &Account, collection: &str, done: &str) -> anyhow::Result<()> {
    let console = account.place.open()?;
    let name = &account.name;
    console
        .send(Method::DELETE, &account.path_in(collection), None)
        .await?;
    console.print(&json!({ "name": name }), &format!("{done} {name}"));
    Ok(())
}

async fn set_role(membership: &Membership, keep_tokens: bool) -> anyhow::Result<()> {
    let Membership { account, role } = membership;
    let console = account.place.open()?;
    let request = json!({ "role": role, "revoke_tokens": !keep_tokens });
    let outcome = console
        .send(Method::PATCH, &account.path_in("members"), Some(request))
        .await?;

    let summary = format!("the role of {} is now {role}", account.name);
    console.print(&outcome, &format_outcome(summary, &outcome));
    Ok(())
}

async fn remove(account: &Account, keep_tokens: bool) -> anyhow::Result<()> {
    let console = account.place.open()?;
    let path = format!(
        "{}?revoke_tokens={}",
        account.path_in("members"),
        !keep_tokens
    );
    let outcome = console.send(Method::DELETE, &path, None).await?;

    let summary = format!("removed the member {}", account.name);
    console.print(&outcome, &format_outcome(summary, &outcome));
    Ok(())
}

async fn reset_password(account: &Account) -> anyhow::Result<()> {
    let console = account.place.open()?;
    let request = json!({ "reset_password": true });
    let reset = console
        .send(Method::PATCH, &account.path_in("members"), Some(request))
        .await?;
    console.print(&reset, &format_secret(&reset, "password", &account.name));
    Ok(())
}

pub(super) fn format_secret(response: &Json, field: &str, name: &str) -> String {
    let secret = str_field(response, field);
    format!("{field} for {name} (shown only once): {secret}")
}

fn format_outcome(summary: String, outcome: &Json) -> String {
    let mut lines = vec![summary];
    for (field, verb) in [("revoked_tokens", "revoked"), ("remaining_tokens", "kept")] {
        for token in items(&outcome[field]) {
            let [name, id, role] = ["name", "id", "role"].map(|key| str_field(token, key));
            lines.push(format!("{verb} the API token {name} ({id}, {role})"));
        }
    }
    lines.join("\n")
}

fn format_members(all: &Json) -> String {
    let rows = items(all).map(|member| {
        let sign_in = if member["sso"] == true {
            "single sign-on"
        } else {
            "password"
        };
        vec![
            str_field(member, "name").into(),
            str_field(member, "role").into(),
            sign_in.into(),
        ]
    });
    titled_table(&["name", "role", "sign-in"], rows)
}

fn format_invitations(all: &Json) -> String {
    let rows = items(all).map(|invitation| {
        vec![
            str_field(invitation, "name").into(),
            str_field(invitation, "role").into(),
            rfc3339(&invitation["expires_ms"]),
        ]
    });
    titled_table(&["name", "role", "expires"], rows)
}

fn format_restrictions(all: &Json) -> String {
    let rows = items(all).map(|restriction| {
        let role = restriction["max_role"].as_str().unwrap_or("no access");
        vec![str_field(restriction, "name").into(), role.into()]
    });
    titled_table(&["name", "highest role"], rows)
}
