//! Handles the forms of the Members page, and the list of organizations in the header.
//!
//! Invariant: a form that generates a secret is answered with the page itself, not with a
//! redirect, so that the secret appears only in that one response.

use axum::extract::{Extension, Form};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;

use pontoon_common::input;
use pontoon_console_controller::auth;
use pontoon_console_controller::proxy::ClientAddress;
use pontoon_console_db::accounts::tokens::TokenPolicy;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::checked_name;
use pontoon_control::model::Role;

use super::address::{PATH, role_of};
use super::page::render;
use crate::forms::{AtField, FieldError, FormState, unknown_action};
use crate::layout::{
    Fields, OneTimeSecret, PageResult, error_response, error_response_from, field, link, success,
};
use crate::notice::redirect_with_notice;
use crate::user::SessionUser;

/// Switches the session to the organization chosen in the header.
pub(crate) async fn switch_organization(
    caller: SessionUser,
    Extension(client): Extension<ClientAddress>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let org = input::trim(field(&fields, "org"));
    let switched = caller
        .operations
        .switch_organization(&caller.session, org, client.ip);
    switched.map_err(|e| error_response(Some(&caller), &e))?;
    Ok(Redirect::to("/").into_response())
}

/// Handles a form submitted from the Members page.
pub(crate) async fn act(
    caller: SessionUser,
    Extension(client): Extension<ClientAddress>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let result = match field(&fields, "action") {
        "choose-password" => choose_password(&caller, &fields, client).await,
        "accept-invitation" => accept_invitation(&caller, &fields, client).await,
        action => administer(&caller, &fields, action),
    };
    result
        .or_else(|error| render(&caller, &error.into_form(&fields)?, &html! {}))
        .map_err(|e| error_response_from(Some(&caller), &e, PATH))
}

async fn choose_password(
    caller: &SessionUser,
    fields: &Fields,
    from: ClientAddress,
) -> Result<Response, FieldError> {
    let password = new_password(caller, fields, from).await?;
    caller
        .operations
        .choose_password(password, &caller.session)?;
    done(caller, "Your password was changed.")
}

async fn accept_invitation(
    caller: &SessionUser,
    fields: &Fields,
    from: ClientAddress,
) -> Result<Response, FieldError> {
    let password = new_password(caller, fields, from).await?;
    let code = field(fields, "code");
    caller
        .operations
        .accept_invitation(code, password, &caller.session)
        .at("code")?;
    let message = "You have joined the organization. Choose it from the list in the header.";
    Ok(redirect_with_notice(PATH, message))
}

/// Checks a form's current and new passwords, and returns the new one.
async fn new_password<'a>(
    caller: &SessionUser,
    fields: &'a Fields,
    from: ClientAddress,
) -> Result<&'a str, FieldError> {
    let current = field(fields, "current");
    let password = field(fields, "password");
    auth::fits(password).at("password")?;
    caller
        .operations
        .confirm_password(current, from)
        .await
        .at("current")?;

    if password == current {
        let error = Error::Invalid("the new password must differ from the current one".into());
        return Err(FieldError("password", error));
    }
    Ok(password)
}

/// Performs an action that only administrators may request.
fn administer(caller: &SessionUser, fields: &Fields, action: &str) -> Result<Response, FieldError> {
    let operations = &caller.operations;
    operations.may(Role::Admin)?;
    let name = input::trim(field(fields, "name"));

    match action {
        "add-member" => {
            let role = role_of(fields).at("role")?;
            let password = operations.add_member(name, role).at("name")?;
            reveal(caller, format!("Password for {name}."), password)
        }
        "invite" => {
            let role = role_of(fields).at("role")?;
            let (_, code) = operations.invite(name, role).at("name")?;
            reveal(caller, format!("Invitation code for {name}."), code)
        }
        "cancel-invitation" => {
            operations.cancel_invitation(name)?;
            done(caller, &format!("The invitation of {name} was canceled."))
        }
        "set-role" => {
            let role = role_of(fields)?;
            if role < operations.managed_member(name)?.member.role {
                let confirmation = link(PATH, &[("demote", name), ("role", role.name())]);
                return Ok(Redirect::to(&confirmation).into_response());
            }
            set_access(caller, fields, name, Some(role))
        }
        "demote" => set_access(caller, fields, name, Some(role_of(fields)?)),
        "remove-member" => set_access(caller, fields, name, None),
        "lift-restriction" => {
            operations.lift_restriction(name)?;
            done(
                caller,
                &format!("The groups of {name} apply again from their next sign-in."),
            )
        }
        "reset-password" => {
            let password = operations.reset_password(name)?;
            reveal(caller, format!("New password for {name}."), password)
        }
        "add-token" => {
            let role = role_of(fields).at("role")?;
            let days = days(fields)?;
            checked_name(name).at("name")?;
            let (created, secret) = operations.add_token(name, role, days).at("days")?;
            reveal(caller, format!("API token {}.", created.name), secret)
        }
        "remove-token" => {
            operations.remove_token(field(fields, "id"))?;
            done(caller, "The API token was revoked.")
        }
        "add-organization" => {
            let admin = input::trim(field(fields, "admin"));
            let at_fault = if checked_name(name).is_ok() {
                "admin"
            } else {
                "name"
            };
            let (created, password) = operations.add_organization(name, admin).at(at_fault)?;
            let description = format!("Password for {admin}, administrator of {}.", created.name);
            reveal(caller, description, password)
        }
        "rename-organization" => {
            let id = field(fields, "organization");
            let renamed = operations.rename_organization(id, name).at("name")?;
            let message = format!("The organization is now named {}.", renamed.name);
            Ok(redirect_with_notice(PATH, &message))
        }
        other => Err(unknown_action(other)),
    }
}

fn set_access(
    caller: &SessionUser,
    fields: &Fields,
    name: &str,
    role: Option<Role>,
) -> Result<Response, FieldError> {
    let policy = TokenPolicy::revoke_if(role.is_none() || field(fields, "revoke-tokens") == "yes");
    let tokens = caller.operations.set_access(name, role, policy)?.clause();
    let message = match role {
        Some(role) => format!("The role of {name} is now {}{tokens}.", role.name()),
        None => format!("The member {name} was removed{tokens}."),
    };

    // A caller who changed their own access may have been signed out.
    if name.eq_ignore_ascii_case(&caller.operations.who.name) {
        return Ok(redirect_with_notice(PATH, &message));
    }
    done(caller, &message)
}

fn done(caller: &SessionUser, message: &str) -> Result<Response, FieldError> {
    Ok(render(caller, &FormState::default(), &success(message))?)
}

fn reveal(
    caller: &SessionUser,
    description: String,
    secret: String,
) -> Result<Response, FieldError> {
    let card = OneTimeSecret(description, secret).card();
    Ok(render(caller, &FormState::default(), &card)?)
}

/// Parses a new token's lifetime in days. Returns `None` if it should never expire.
fn days(fields: &Fields) -> Result<Option<u32>, FieldError> {
    let text = input::trim(field(fields, "days"));
    if text.is_empty() || input::same(text, "never") {
        return Ok(None);
    }
    // Saturate on overflow: `add_token` then refuses the value with an error that states the limit.
    Ok(Some(
        u32::try_from(input::days(text).at("days")?).unwrap_or(u32::MAX),
    ))
}
