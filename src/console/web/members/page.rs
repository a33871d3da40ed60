//! The Members page: members, API tokens, organizations and the user's own password.
//!
//! Invariant: a form is answered with the page itself, not with a redirect, so that a new secret
//! appears only in that one response.

use axum::extract::{Form, Query};
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};

use pontoon_common::input;
use pontoon_control::model::{Member, Organization, Role, Token};

use crate::web::forms::{AtField, Confirmation, Field, FieldError, FormState, unknown_action};
use crate::web::layout::{
    Fields, OneTimeSecret, PageResult, csrf_field, error_response, error_response_from, field,
    link, page, success, table, time,
};
use crate::web::user::SessionUser;
use crate::{Error, auth, checked_name};

const PATH: &str = "/members";

/// Renders the Members page. With `remove=NAME` or `revoke=ID`, renders the confirmation for
/// removing that member or revoking that token.
pub(crate) async fn show(caller: SessionUser, Query(query): Query<Fields>) -> PageResult {
    let page = match (query.get("remove"), query.get("revoke")) {
        (Some(name), _) => confirm_removal(&caller, name),
        (_, Some(id)) => confirm_revocation(&caller, id),
        _ => render(&caller, &FormState::default(), &html! {}),
    };
    page.map_err(|e| error_response(Some(&caller), &e))
}

fn confirm_removal(caller: &SessionUser, name: &str) -> Result<Response, Error> {
    caller.operations.may(Role::Admin)?;
    let title = format!("Remove the member {name}?");
    let consequence = "The member is signed out and can no longer sign in.";
    let fields = [("action", "remove-member"), ("name", name)];
    Ok(ask(caller, &title, consequence, &fields, "Remove member"))
}

fn confirm_revocation(caller: &SessionUser, id: &str) -> Result<Response, Error> {
    let found = caller
        .operations
        .tokens()?
        .into_iter()
        .find(|token| token.id == id);
    let found = found.ok_or_else(|| Error::Missing(format!("API token {id:?} not found")))?;
    let title = format!("Revoke the API token {}?", found.name);
    let consequence = "Requests that use this token are refused from now on.";
    let fields = [("action", "remove-token"), ("id", id)];
    Ok(ask(caller, &title, consequence, &fields, "Revoke token"))
}

fn ask(
    caller: &SessionUser,
    title: &str,
    consequence: &str,
    hidden: &[(&str, &str)],
    button: &str,
) -> Response {
    let question = Confirmation {
        title,
        consequences: html! { p { (consequence) } },
        action: PATH,
        hidden,
        type_name: None,
        button,
        cancel: PATH,
    };
    let body = html! { h1 { "Members" } (question.card(caller, &FormState::default())) };
    page("Members", Some(caller), &body).into_response()
}

fn render(caller: &SessionUser, state: &FormState, result: &Markup) -> Result<Response, Error> {
    let operations = &caller.operations;
    let is_admin = operations.may(Role::Admin).is_ok();
    let organizations = operations.organizations()?;
    let own = organizations.iter().find(|o| o.id == operations.who.org);

    let body = html! {
        h1 { "Members of " (own.map_or("", |o| o.name.as_str())) }
        (result)
        (state.alert())
        (members(caller, &operations.members()?, is_admin, state.of("add-member")))
        @if is_admin { (tokens(caller, &operations.tokens()?, state.of("add-token"))) }
        @if is_admin && operations.who.org == auth::MAIN {
            (organization_card(caller, &organizations, state.of("add-organization")))
        }
        (own_password(caller, state.of("choose-password")))
    };
    Ok(state.respond(page("Members", Some(caller), &body).into_response()))
}

fn role_field<'a>(form: &'a FormState, id: &'a str) -> Field<'a> {
    form.select(
        id,
        "role",
        "Role",
        Role::ALL.map(|role| (role.name(), role.name())),
    )
}

fn members(caller: &SessionUser, all: &[Member], is_admin: bool, form: &FormState) -> Markup {
    let rows = html! {
        thead {
            tr { th { "Name" } th { "Role" } @if is_admin { th { span.hidden { "Actions" } } } }
        }
        tbody {
            @for member in all {
                tr {
                    td.name { (member.name) }
                    td { (member.role.name()) }
                    @if is_admin { td { (member_actions(caller, member)) } }
                }
            }
        }
    };

    html! {
        section.card {
            h2 { "Members" }
            p.hint.intro {
                "Viewers see status and metrics, but no data or passwords. Operators also create "
                "and change services. Admins also manage members and tokens."
            }
            (table("Members", &rows))
            @if is_admin {
                form.fields.adding method="post" action=(PATH) {
                    (csrf_field(caller))
                    (form.input("member-name", "name", "Name").required())
                    (role_field(form, "member-role"))
                    button name="action" value="add-member" { "Add a member" }
                }
            }
        }
    }
}

fn member_actions(caller: &SessionUser, member: &Member) -> Markup {
    html! {
        form.actions method="post" action=(PATH) {
            (csrf_field(caller))
            input type="hidden" name="name" value=(member.name);
            select name="role" aria-label={ "Role of " (member.name) } {
                @for role in Role::ALL { option selected[role == member.role] { (role.name()) } }
            }
            button.plain.small name="action" value="set-role" { "Set role" }
            button.plain.small name="action" value="reset-password" { "Reset password" }
            a.button.plain.small.danger href=(link(PATH, &[("remove", &member.name)]))
                aria-label={ "Remove " (member.name) } { "Remove" }
        }
    }
}

fn tokens(caller: &SessionUser, all: &[Token], form: &FormState) -> Markup {
    let rows = html! {
        thead {
            tr {
                th { "Name" } th { "Role" } th { "Expires" } th.wide { "Created by" }
                th { span.hidden { "Actions" } }
            }
        }
        tbody {
            @for known in all {
                tr {
                    td.name { (known.name) }
                    td { (known.role.name()) }
                    td { @if let Some(ms) = known.expires_ms { (time(ms)) } @else { "never" } }
                    td.wide { (known.by) }
                    td.number {
                        a.button.plain.small.danger href=(link(PATH, &[("revoke", &known.id)]))
                            aria-label={ "Revoke " (known.name) } { "Revoke" }
                    }
                }
            }
        }
    };

    html! {
        section.card {
            h2 { "API tokens" }
            @if all.is_empty() { p.hint { "No API tokens." } } @else { (table("Tokens", &rows)) }
            form.fields.adding method="post" action=(PATH) {
                (csrf_field(caller))
                (form.input("token-name", "name", "Name").required())
                (role_field(form, "token-role"))
                (form.input("token-days", "days", "Expires in (days)").value(90)
                    .hint("Leave empty for no expiry."))
                button name="action" value="add-token" { "Create a token" }
            }
        }
    }
}

fn organization_card(caller: &SessionUser, all: &[Organization], form: &FormState) -> Markup {
    let rows = html! {
        thead { tr { th { "Name" } th { "ID" } } }
        tbody { @for one in all { tr { td.name { (one.name) } td { (one.id) } } } }
    };

    html! {
        section.card {
            h2 { "Organizations" }
            (table("Organizations", &rows))
            form.fields.adding method="post" action=(PATH) {
                (csrf_field(caller))
                (form.input("org-name", "name", "Name").required())
                (form.input("org-admin", "admin", "Administrator's name").required())
                button name="action" value="add-organization" { "Create an organization" }
            }
        }
    }
}

fn own_password(caller: &SessionUser, form: &FormState) -> Markup {
    let hint = format!(
        "At least {} characters. Changing your password signs out your other sessions.",
        auth::PASSWORD_MIN
    );

    html! {
        section.card {
            h2 { "Your password" }
            form.fields method="post" action=(PATH) {
                (csrf_field(caller))
                input type="hidden" name="username" value=(caller.operations.who.name);
                (form.input("chosen", "password", "New password").kind("password").required()
                    .autocomplete("new-password").hint(&hint))
                button.plain name="action" value="choose-password" { "Change password" }
            }
        }
    }
}

/// Handles a form submitted from the Members page.
pub(crate) async fn act(caller: SessionUser, Form(fields): Form<Fields>) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let page = match perform(&caller, &fields) {
        Ok(result) => render(&caller, &FormState::default(), &result),
        Err(error) => error
            .into_form(&fields)
            .and_then(|form| render(&caller, &form, &html! {})),
    };
    page.map_err(|e| error_response_from(Some(&caller), &e, PATH))
}

/// Performs a form's action and returns the notice with its result.
fn perform(caller: &SessionUser, fields: &Fields) -> Result<Markup, FieldError> {
    let operations = &caller.operations;
    let action = field(fields, "action");
    let name = input::trim(field(fields, "name"));
    if action != "choose-password" {
        operations.may(Role::Admin)?;
    }

    Ok(match action {
        "add-member" => {
            let password = operations
                .add_member(name, role(fields).at("role")?)
                .at("name")?;
            OneTimeSecret(format!("Password for {name}."), password).card()
        }
        "set-role" => {
            let role = role(fields).at("")?;
            operations.set_role(name, role)?;
            success(&format!("The role of {name} is now {}.", role.name()))
        }
        "reset-password" => OneTimeSecret(
            format!("New password for {name}."),
            operations.reset_password(name)?,
        )
        .card(),
        "remove-member" => {
            operations.remove_member(name)?;
            success(&format!("The member {name} was removed."))
        }
        "add-token" => {
            let role = role(fields).at("role")?;
            let days = days(fields).at("days")?;
            checked_name(name).at("name")?;
            let (created, secret) = operations.add_token(name, role, days).at("days")?;
            OneTimeSecret(format!("API token {}.", created.name), secret).card()
        }
        "remove-token" => {
            operations.remove_token(field(fields, "id"))?;
            success("The API token was revoked.")
        }
        "add-organization" => {
            let admin = input::trim(field(fields, "admin"));
            checked_name(name).at("name")?;
            let (created, password) = operations.add_organization(name, admin).at("admin")?;
            let description = format!("Password for {admin}, administrator of {}.", created.name);
            OneTimeSecret(description, password).card()
        }
        "choose-password" => {
            let password = field(fields, "password");
            operations
                .choose_password(password, &caller.session)
                .at("password")?;
            success("Your password was changed.")
        }
        other => return Err(unknown_action(other)),
    })
}

fn role(fields: &Fields) -> Result<Role, String> {
    let name = input::choice("role", field(fields, "role"), &Role::ALL.map(Role::name))?;
    name.parse::<Role>().map_err(|e| e.to_string())
}

/// Parses a new token's lifetime in days. Returns `None` if it should never expire.
fn days(fields: &Fields) -> Result<Option<u32>, String> {
    let text = input::trim(field(fields, "days"));
    if text.is_empty() || input::same(text, "never") {
        return Ok(None);
    }
    // Saturate on overflow: `add_token` then refuses the value with an error that states the limit.
    Ok(Some(u32::try_from(input::days(text)?).unwrap_or(u32::MAX)))
}
