//! The Users tab: a service's ACL users, the command check and password rotation.
//!
//! Invariant: a checked command is posted, because its arguments do not belong in a URL.

mod login_routes;
mod logins;
mod permissions;
pub(crate) mod routes;

use std::time::Duration;

use axum::extract::{Form, Query};
use axum::response::Response;
use maud::{Html, html};

use pontoon_common::input;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_admin::logins::ServiceLogins;
use pontoon_console_service_admin::users::access::{Access, UserUpdate};
use pontoon_console_service_admin::users::check::{CheckedCommand, CommandVerdict};
use pontoon_console_service_admin::users::permissions::List;
use pontoon_console_service_admin::users::{Preset, User, UserDurability};
use pontoon_control::model::Role;

use super::forms::{AtField, Confirmation, FieldError, FormState, unknown_action};
use super::layout::{
    Fields, OneTimeSecret, PageResult, csrf_field, error_response_from, field, link, stamp, table,
};
use super::notice::redirect_with_notice;
use super::problem::Path;
use super::standby;
use super::tabs::{Tab, tab_error, tab_page, unavailable};
use super::user::SessionUser;
use permissions::{durability_field, durability_label, no_password_field, preset_field};
use routes::DEFAULT_OVERLAP_S;

/// The page's choices for how long the old password stays valid after a rotation, in seconds.
const OVERLAPS: [(u64, &str); 4] = [
    (0, "Immediately"),
    (3600, "In an hour"),
    (86400, "In a day"),
    (604_800, "In a week"),
];

/// The result of a form that is shown directly, because a redirect could not carry it.
enum Outcome {
    Created(OneTimeSecret),
    Checked {
        name: String,
        command: String,
        verdict: CommandVerdict,
    },
}

/// Renders the Users tab, or the page that the query names: `remove`, `edit`, `logins` or `new`.
pub(crate) async fn show(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    let state = FormState::default();
    let page = if let Some(name) = query.get("remove") {
        confirm_removal(&caller, &id, name)
    } else if let Some(name) = query.get("edit") {
        permissions::edit_page(&caller, &id, name, &state).await
    } else if let Some(name) = query.get("logins") {
        let page = logins::Page::new(&caller, &id, name);
        page.render(&state, None).await
    } else if query.contains_key("new") {
        permissions::new_page(&caller, &id, &state)
    } else {
        render(&caller, &id, &state, None).await
    };
    page.unwrap_or_else(|e| tab_error(&caller, &id, Tab::Users, &e))
}

fn confirm_removal(caller: &SessionUser, id: &str, name: &str) -> Result<Response, Error> {
    caller.operations.may_manage_users(id)?;
    let path = Tab::Users.path(id);
    let card = Confirmation {
        title: &format!("Remove the user {name}?"),
        consequences: html! {
            p { "Clients that use this user are disconnected, and its password stops working." }
            p { "Its certificates from the console are revoked, and its token rules are removed." }
        },
        action: &path,
        hidden: &[("action", "remove"), ("name", name)],
        type_name: None,
        button: "Remove user",
        cancel: &path,
    }
    .card(caller, &FormState::default());
    tab_page(caller, id, Tab::Users, &card)
}

fn confirm_rotation(caller: &SessionUser, id: &str) -> Result<Response, Error> {
    let path = Tab::Users.path(id);
    let card = Confirmation {
        title: "Expire the current password now?",
        consequences: html! {
            p {
                "Clients that use the current URI cannot connect or reconnect until you give them "
                "the new one. This cannot be undone."
            }
            p { "Open connections stay open, and other users keep their passwords." }
        },
        action: &path,
        hidden: &[("action", "rotate"), ("overlap", "0"), ("confirm", "yes")],
        type_name: None,
        button: "Rotate now",
        cancel: &path,
    }
    .card(caller, &FormState::default());
    tab_page(caller, id, Tab::Users, &card)
}

async fn render(
    caller: &SessionUser,
    id: &str,
    state: &FormState,
    outcome: Option<Outcome>,
) -> Result<Response, Error> {
    let users = match caller.operations.users(id).await {
        // If there is an outcome or an error to show, render the page even without the user list.
        Err(error) if outcome.is_none() && !state.is_refused() => return Err(error),
        users => users,
    };

    // The summary of the logins is optional, because each user's own page reports an error.
    let logins = match &users {
        Ok(_) => caller.operations.logins(id).await.unwrap_or_default(),
        Err(_) => ServiceLogins::default(),
    };

    let may_check = caller.operations.may(Role::Operator).is_ok();
    let may_change = may_check && !standby::status::is_standby(caller, id);
    let path = Tab::Users.path(id);
    let add = state.of("add");
    let rotate = state.of("rotate");

    let body = html! {
        @if let Some(Outcome::Created(secret)) = &outcome { (secret.card()) }
        (state.alert())
        section.card {
            div.card-head {
                h2 { "Users" }
                @if may_change {
                    a.button.plain href=(link(&path, &[("new", "limited")])) {
                        "Add a limited user"
                    }
                }
            }
            @match &users {
                Ok(users) => { (user_table(caller, id, users, &logins, may_change)) }
                Err(error) => { (unavailable(error)) }
            }
        }
        @if may_check {
            @let listed = users.as_deref().unwrap_or_default();
            (check_form(caller, &path, listed, state.of("check"), outcome.as_ref()))
        }
        @if may_change {
            div.columns {
                form.card method="post" action=(path) {
                    (csrf_field(caller))
                    h2 { "New user" }
                    (add.input("user-name", "name", "Name").required())
                    (preset_field(add, Preset::All))
                    (durability_field(add))
                    (no_password_field(add))
                    button name="action" value="add" { "Add a user" }
                }
                form.card method="post" action=(path) {
                    (csrf_field(caller))
                    h2 { "Service password" }
                    p.hint {
                        "Rotation gives the default user a new password, and so changes the URI. "
                        "Update your clients before the old password expires."
                    }
                    (rotate.select("overlap", "overlap", "Old password expires", OVERLAPS)
                        .value(DEFAULT_OVERLAP_S))
                    button.plain name="action" value="rotate" { "Rotate password" }
                }
            }
        }
    };
    Ok(state.respond(tab_page(caller, id, Tab::Users, &body)?))
}

fn check_form(
    caller: &SessionUser,
    path: &str,
    users: &[User],
    form: &FormState,
    outcome: Option<&Outcome>,
) -> Html {
    let names = users.iter().map(|user| (&user.name, &user.name));
    let (name, command, verdict) = match outcome {
        Some(Outcome::Checked {
            name,
            command,
            verdict,
        }) => (name.as_str(), command.as_str(), Some(verdict)),
        _ => ("", "", None),
    };

    html! {
        form.card id="check" method="post" action={ (path) "#check" } {
            (csrf_field(caller))
            h2 { "Would this command be allowed?" }
            p.hint { "The command is not run. Quote its arguments as in redis-cli." }
            div.fields {
                (form.select("check-user", "name", "User", names).value(name))
                (form.input("check-command", "command", "Command")
                    .value(command).placeholder("GET cart:1").required())
                button.plain name="action" value="check" { "Check" }
            }
            @if let Some(verdict) = verdict {
                p.notice.success[verdict.allowed].warning[!verdict.allowed]
                    id="verdict" role="status" {
                    strong { @if verdict.allowed { "Allowed." } @else { "Denied." } }
                    " " (verdict.reason) "."
                    @if let Some(note) = &verdict.note { " " (note) "." }
                }
            }
        }
    }
}

fn durability_form(caller: &SessionUser, user: &User, path: &str) -> Html {
    let current = UserDurability::of(user);

    html! {
        form.actions.start method="post" action=(path) {
            (csrf_field(caller))
            input type="hidden" name="name" value=(user.name);
            select name="durability" aria-label={ "Durability of " (user.name) } {
                @for mode in UserDurability::ALL {
                    option value=(mode.name()) selected[mode == current] {
                        (durability_label(mode))
                    }
                }
            }
            button.plain.small name="action" value="set-durability"
                aria-label={ "Save the durability of " (user.name) } { "Save" }
        }
    }
}

fn user_table(
    caller: &SessionUser,
    id: &str,
    users: &[User],
    logins: &ServiceLogins,
    may_change: bool,
) -> Html {
    let path = &Tab::Users.path(id);
    let rows = html! {
        thead {
            tr {
                th { "Name" } th { "Permissions" } th { "Logins" } th { "Durability" }
                th { span.hidden { "Actions" } }
            }
        }
        tbody {
            @for user in users {
                tr {
                    td.name { (user.name) }
                    td { (permissions::summary(user)) }
                    td {
                        (logins::summary(logins, &user.name))
                        a href=(logins::path(id, &user.name))
                            aria-label={ "Certificates and tokens of " (user.name) } {
                            "Certificates and tokens"
                        }
                    }
                    td {
                        @if may_change { (durability_form(caller, user, path)) }
                        @else { (durability_label(UserDurability::of(user))) }
                    }
                    td.number {
                        @if may_change && user.name != "default" {
                            a.button.plain.small href=(link(path, &[("edit", &user.name)]))
                                aria-label={ "Edit " (user.name) } { "Edit" }
                            " "
                            a.button.plain.small.danger href=(link(path, &[("remove", &user.name)]))
                                aria-label={ "Remove " (user.name) } { "Remove" }
                        }
                    }
                }
            }
        }
    };
    table("Users", &rows)
}

/// Handles a form submitted from the Users tab.
pub(crate) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let fail = |e: Error| error_response_from(Some(&caller), &e, &Tab::Users.path(&id));
    match perform(&caller, &id, &fields).await {
        Ok(answer) => Ok(answer),
        Err(error) => {
            let form = error.into_form(&fields).map_err(fail)?;
            let page = match field(&fields, "action") {
                "add-limited" => permissions::new_page(&caller, &id, &form),
                "set-limits" | "set-preset" => {
                    permissions::edit_page(&caller, &id, field(&fields, "name"), &form).await
                }
                action if logins::ACTIONS.contains(&action) => {
                    let name = field(&fields, "name");
                    let page = logins::Page::new(&caller, &id, name);
                    page.render(&form, None).await
                }
                _ => render(&caller, &id, &form, None).await,
            };
            page.map_err(fail)
        }
    }
}

async fn perform(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let operations = &caller.operations;
    operations.may_manage_users(id)?;

    let name = input::trim(field(fields, "name"));
    let result = match field(fields, "action") {
        "add" | "add-limited" => return add_user(caller, id, name, fields).await,
        action if logins::ACTIONS.contains(&action) => {
            return logins::Page::new(caller, id, name).perform(fields).await;
        }
        "check" => return check_command(caller, id, name, field(fields, "command")).await,
        "set-limits" | "set-preset" => {
            let update = UserUpdate {
                access: Some(submitted_access(fields)?),
                durability: None,
                replace_rules: field(fields, "replace_rules") == "yes",
                version: fields.get("version").cloned(),
            };
            let updated = operations.update_user(id, name, &update).await;
            updated.map_err(|error| at_list_or("", error))?;
            format!("The permissions of {name} were saved.")
        }
        "set-durability" => {
            let durability = UserDurability::try_from(field(fields, "durability").to_string());
            let update = UserUpdate {
                durability: Some(durability.map_err(Error::Invalid)?),
                ..UserUpdate::default()
            };
            operations.update_user(id, name, &update).await?;
            format!("The durability of {name} was saved.")
        }
        "remove" => {
            operations.remove_user(id, name).await?;
            format!("The user {name} was removed.")
        }
        "rotate" => {
            let seconds = input::seconds(field(fields, "overlap")).at("overlap")?;
            if seconds == 0 && field(fields, "confirm") != "yes" {
                return Ok(confirm_rotation(caller, id)?);
            }

            let overlap = Duration::from_secs(seconds);
            operations.rotate(id, overlap).await.at("overlap")?;
            let old = match seconds {
                0 => "has expired".to_string(),
                _ => format!(
                    "expires at {}",
                    stamp(now_ms() + seconds.cast_signed() * 1000)
                ),
            };
            format!("The password was rotated; the Overview has the new one. The old one {old}.")
        }
        other => return Err(unknown_action(other)),
    };
    Ok(redirect_with_notice(&Tab::Users.path(id), &result))
}

async fn add_user(
    caller: &SessionUser,
    id: &str,
    name: &str,
    fields: &Fields,
) -> Result<Response, FieldError> {
    let access = submitted_access(fields)?;
    let durability = fields
        .get("durability")
        .cloned()
        .map(UserDurability::try_from);
    let durability = durability.transpose().at("durability")?.unwrap_or_default();

    if input::switch(field(fields, "without_password")).unwrap_or(false) {
        let operations = &caller.operations;
        let added = operations.create_user(id, name, &access, durability, None);
        added.await.map_err(|error| at_list_or("name", error))?;
        let notice = format!("The user {name} was created. Add a certificate or a token rule.");
        return Ok(redirect_with_notice(&logins::path(id, name), &notice));
    }

    let added = caller
        .operations
        .add_user_with(id, name, &access, durability);
    let password = added.await.map_err(|error| at_list_or("name", error))?;
    let outcome = Outcome::Created(OneTimeSecret(format!("Password for {name}."), password));
    Ok(render(caller, id, &FormState::default(), Some(outcome)).await?)
}

async fn check_command(
    caller: &SessionUser,
    id: &str,
    name: &str,
    command: &str,
) -> Result<Response, FieldError> {
    let line = CheckedCommand::Line(command.into());
    let verdict = caller.operations.check_user_command(id, name, line).await;
    let outcome = Outcome::Checked {
        name: name.into(),
        command: command.into(),
        verdict: verdict.at("command")?,
    };
    Ok(render(caller, id, &FormState::default(), Some(outcome)).await?)
}

fn submitted_access(fields: &Fields) -> Result<Access, FieldError> {
    if matches!(field(fields, "action"), "add-limited" | "set-limits") {
        return Ok(permissions::submitted(fields));
    }

    let presets = Preset::ALL.map(Preset::name);
    let preset = input::choice("preset", field(fields, "preset"), &presets);
    let preset = preset.and_then(|name| name.parse::<Preset>().map_err(|e| e.to_string()));
    preset.map(Access::Preset).at("preset")
}

/// Assigns an error to the list of permissions that it concerns, or else to the field `other`.
fn at_list_or(other: &'static str, error: Error) -> FieldError {
    FieldError(List::at_fault(&error).map_or(other, List::name), error)
}
