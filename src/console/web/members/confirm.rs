//! The confirmations for removing or demoting a member, and for revoking a token.
//!
//! Invariant: a confirmation about a member names the organization, because the link to it may
//! come from a page that was loaded before the user switched.

use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use pontoon_console_db::accounts::DetailedMember;
use pontoon_console_provisioning::Error;
use pontoon_control::model::Role;

use super::address::PATH;
use crate::forms::{Confirmation, FormState};
use crate::layout::{page, time};
use crate::user::SessionUser;

pub(super) fn removal(caller: &SessionUser, name: &str) -> Result<Response, Error> {
    let found = caller.operations.managed_member(name)?;
    let title = format!("Remove the member {}?", found.member.name);
    let about_tokens = html! { p { "Their API tokens are revoked." } };
    let consequences = reduced_access(caller, &found, "loses access to", about_tokens)?;
    let fields = [
        ("action", "remove-member"),
        ("name", found.member.name.as_str()),
    ];
    Ok(ask(caller, &title, consequences, &fields, "Remove member"))
}

pub(super) fn demotion(caller: &SessionUser, name: &str, role: Role) -> Result<Response, Error> {
    let found = caller.operations.managed_member(name)?;
    let name = found.member.name.as_str();
    if role >= found.member.role {
        let current = found.member.role.name();
        return Err(Error::Conflict(format!(
            "the role of {name} is already {current}"
        )));
    }

    let title = format!("Change the role of {name} to {}?", role.name());
    // Offered even without tokens, because the member can create one while this page is open.
    let form = FormState::default();
    let about_tokens = html! {
        (form.checkbox("revoke-tokens", "revoke-tokens", "Revoke their API tokens").value("yes")
            .hint("A token that is not revoked gets at most the new role."))
    };
    let consequences = reduced_access(caller, &found, "loses permissions in", about_tokens)?;
    let fields = [("action", "demote"), ("name", name), ("role", role.name())];
    Ok(ask(caller, &title, consequences, &fields, "Change role"))
}

/// Describes a removal or demotion, and lists the member's tokens.
fn reduced_access(
    caller: &SessionUser,
    found: &DetailedMember,
    loss: &str,
    about_tokens: Html,
) -> Result<Html, Error> {
    let mut tokens = caller.operations.detailed_tokens()?;
    tokens.retain(|token| token.belongs_to(&found.member.name));

    let mut destinations = caller.operations.destinations()?;
    destinations.retain(|added| added.by == found.member.name);

    Ok(html! {
        p { "The member is signed out and " (loss) " " (caller.organization_name()) "." }
        @if found.sso {
            p { "This overrides their single sign-on groups until you lift the restriction." }
        }
        (about_tokens)
        @if tokens.is_empty() {
            p.hint { "The member has no API tokens at present." }
        } @else {
            ul {
                @for owned in &tokens {
                    li {
                        (owned.token.name) " (" (owned.token.role.name()) ")"
                        @if let Some(ms) = owned.last_used_ms { ", last used " (time(ms)) }
                    }
                }
            }
        }
        @for added in &destinations {
            p {
                "Their alert destination " (added.name) " (" (added.host) ") receives events "
                "until you remove it on the Alerts page."
            }
        }
    })
}

pub(super) fn revocation(caller: &SessionUser, id: &str) -> Result<Response, Error> {
    let tokens = caller.operations.detailed_tokens()?;
    let found = tokens.iter().find(|known| known.token.id == id);
    let found = found.ok_or_else(|| Error::Missing(format!("API token {id:?} not found")))?;

    let title = format!("Revoke the API token {}?", found.token.name);
    let consequences = html! {
        p { "Requests that use this token are refused from now on." }
        @if found.token_file {
            p {
                "The command line on the console's machine uses this token. To get a new one, "
                "delete the file " code { "token" } " in the console's directory and restart it."
            }
        }
    };
    let fields = [("action", "remove-token"), ("id", id)];
    Ok(ask(caller, &title, consequences, &fields, "Revoke token"))
}

fn ask(
    caller: &SessionUser,
    title: &str,
    consequences: Html,
    hidden: &[(&str, &str)],
    button: &str,
) -> Response {
    let question = Confirmation {
        title,
        consequences,
        action: PATH,
        hidden,
        type_name: None,
        button,
        cancel: PATH,
    };
    let body = html! { h1 { "Members" } (question.card(caller, &FormState::default())) };
    page("Members", Some(caller), &body).into_response()
}
