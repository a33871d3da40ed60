//! The Members page: members, invitations, API tokens, organizations and the user's own account.

use axum::extract::Query;
use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use pontoon_console_controller::auth;
use pontoon_console_db::accounts::DetailedMember;
use pontoon_console_db::accounts::external::MemberRestriction;
use pontoon_console_db::accounts::invitations::Invitation;
use pontoon_console_db::accounts::tokens::DetailedToken;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::MAIN;
use pontoon_control::model::{Organization, Role};

use super::address::{PATH, role_of};
use super::confirm;
use crate::forms::{Field, FormState};
use crate::layout::{Fields, PageResult, csrf_field, error_response, link, page, table, time};
use crate::user::SessionUser;

/// Renders the Members page. With `remove=NAME`, `demote=NAME&role=ROLE` or `revoke=ID`, renders
/// the confirmation for that action.
pub(crate) async fn show(caller: SessionUser, Query(query): Query<Fields>) -> PageResult {
    page_for(&caller, &query).map_err(|e| error_response(Some(&caller), &e))
}

fn page_for(caller: &SessionUser, query: &Fields) -> Result<Response, Error> {
    if let Some(name) = query.get("remove") {
        confirm::removal(caller, name)
    } else if let Some(name) = query.get("demote") {
        caller.operations.may(Role::Admin)?;
        confirm::demotion(caller, name, role_of(query)?)
    } else if let Some(id) = query.get("revoke") {
        confirm::revocation(caller, id)
    } else {
        render(caller, &FormState::default(), &html! {})
    }
}

pub(super) fn render(
    caller: &SessionUser,
    state: &FormState,
    result: &Html,
) -> Result<Response, Error> {
    let operations = &caller.operations;
    let is_admin = operations.may(Role::Admin).is_ok();
    let all = operations.detailed_members()?;
    let has_password = all
        .iter()
        .any(|m| m.member.name == operations.who.name && !m.sso);

    let body = html! {
        h1 { "Members of " (caller.organization_name()) }
        (result)
        (state.alert())
        (members(caller, &all, is_admin, state.of("add-member")))
        @if is_admin {
            @let restricted = operations.member_restrictions()?;
            @if !restricted.is_empty() { (restrictions(caller, &restricted)) }
            (invitations(caller, &operations.invitations()?, state.of("invite")))
            (tokens(caller, &operations.detailed_tokens()?, state.of("add-token")))
        }
        @if is_admin && operations.who.org == MAIN {
            (organization_card(caller, &operations.organizations()?, state.of("add-organization")))
        }
        @if is_admin {
            (rename_card(caller, &operations.organizations()?, state.of("rename-organization")))
        }
        @if has_password {
            (own_password(caller, state.of("choose-password")))
            (join_card(caller, state.of("accept-invitation")))
        }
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

fn members(caller: &SessionUser, all: &[DetailedMember], is_admin: bool, form: &FormState) -> Html {
    let rows = html! {
        thead {
            tr { th { "Name" } th { "Role" } @if is_admin { th { span.hidden { "Actions" } } } }
        }
        tbody {
            @for known in all {
                tr {
                    td.name { (known.member.name) @if known.sso { p.hint { "Single sign-on" } } }
                    td { (known.member.role.name()) }
                    @if is_admin { td { (member_actions(caller, known)) } }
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

fn member_actions(caller: &SessionUser, known: &DetailedMember) -> Html {
    let member = &known.member;
    html! {
        form.actions method="post" action=(PATH) {
            (csrf_field(caller))
            input type="hidden" name="name" value=(member.name);
            select name="role" aria-label={ "Role of " (member.name) } {
                @for role in Role::ALL { option selected[role == member.role] { (role.name()) } }
            }
            button.plain.small name="action" value="set-role" { "Set role" }
            @if !known.sso && member.name != caller.operations.who.name {
                button.plain.small name="action" value="reset-password" { "Reset password" }
            }
            a.button.plain.small.danger href=(link(PATH, &[("remove", &member.name)]))
                aria-label={ "Remove " (member.name) } { "Remove" }
        }
    }
}

/// Renders a button that submits `action` for the account `name`. Screen readers announce it as
/// "`verb` `object` `name`".
fn row_button(caller: &SessionUser, action: &str, name: &str, verb: &str, object: &str) -> Html {
    html! {
        form.actions method="post" action=(PATH) {
            (csrf_field(caller))
            input type="hidden" name="name" value=(name);
            button.plain.small name="action" value=(action)
                aria-label={ (verb) " " (object) " " (name) } { (verb) }
        }
    }
}

fn restrictions(caller: &SessionUser, all: &[MemberRestriction]) -> Html {
    let lift = |name: &str| {
        row_button(
            caller,
            "lift-restriction",
            name,
            "Lift",
            "the restriction on",
        )
    };
    let rows = html! {
        thead { tr { th { "Name" } th { "Highest role" } th { span.hidden { "Actions" } } } }
        tbody {
            @for restriction in all {
                tr {
                    td.name { (restriction.name) }
                    td { (restriction.max_role.map_or("no access", Role::name)) }
                    td { (lift(&restriction.name)) }
                }
            }
        }
    };

    html! {
        section.card {
            h2 { "Single sign-on restrictions" }
            p.hint.intro { "An admin removed or demoted these users. That overrides their groups." }
            (table("Restrictions", &rows))
        }
    }
}

fn invitations(caller: &SessionUser, all: &[Invitation], form: &FormState) -> Html {
    let cancel = |name: &str| {
        row_button(
            caller,
            "cancel-invitation",
            name,
            "Cancel",
            "the invitation of",
        )
    };
    let rows = html! {
        thead {
            tr {
                th { "Name" } th { "Role" } th.wide { "Expires" } th { span.hidden { "Actions" } }
            }
        }
        tbody {
            @for invitation in all {
                tr {
                    td.name { (invitation.name) }
                    td { (invitation.role.name()) }
                    td.wide { (time(invitation.expires_ms)) }
                    td { (cancel(&invitation.name)) }
                }
            }
        }
    };

    html! {
        section.card {
            h2 { "Invitations" }
            p.hint.intro {
                "Invite someone who already signs in to another organization with a password. "
                "Give them the code, which they enter on their Members page."
            }
            @if !all.is_empty() { (table("Invitations", &rows)) }
            form.fields.adding method="post" action=(PATH) {
                (csrf_field(caller))
                (form.input("invited-name", "name", "Account name").required())
                (role_field(form, "invited-role"))
                button name="action" value="invite" { "Invite" }
            }
        }
    }
}

fn token_row(known: &DetailedToken) -> Html {
    let token = &known.token;
    let creator = known.owner.as_deref().unwrap_or("the console's operator");
    html! {
        tr {
            td.name {
                (token.name)
                p.hint {
                    @if known.token_file {
                        "In the console's directory"
                    } @else {
                        "Created by " (creator)
                        @if token.by != creator { " through " (token.by) }
                    }
                }
                @if known.owner_removed { span.badge.warn { "refused: creator removed" } }
                @if known.needs_sign_in(pontoon_console_provisioning::now_ms()) {
                    span.badge.warn { "refused until its creator signs in" }
                }
            }
            td { (token.role.name()) }
            td { @if let Some(ms) = known.last_used_ms { (time(ms)) } @else { "no use recorded" } }
            td { @if let Some(ms) = token.expires_ms { (time(ms)) } @else { "never" } }
            td.number {
                a.button.plain.small.danger href=(link(PATH, &[("revoke", &token.id)]))
                    aria-label={ "Revoke " (token.name) } { "Revoke" }
            }
        }
    }
}

fn tokens(caller: &SessionUser, all: &[DetailedToken], form: &FormState) -> Html {
    let rows = html! {
        thead {
            tr {
                th { "Name" } th { "Role" } th { "Last used" } th { "Expires" }
                th { span.hidden { "Actions" } }
            }
        }
        tbody { @for known in all { (token_row(known)) } }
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

fn organization_card(caller: &SessionUser, all: &[Organization], form: &FormState) -> Html {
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

/// Renders the form that renames one of `all`, which are the organizations that the user manages.
fn rename_card(caller: &SessionUser, all: &[Organization], form: &FormState) -> Html {
    let options = all.iter().map(|one| (&one.id, &one.name));
    let select = form.select("renamed-org", "organization", "Organization", options);
    html! {
        section.card {
            h2 { "Rename an organization" }
            form.fields method="post" action=(PATH) {
                (csrf_field(caller))
                (select.value(&caller.operations.who.org))
                (form.input("org-new-name", "name", "New name").required().maxlength(60))
                button.plain name="action" value="rename-organization" { "Rename" }
            }
        }
    }
}

/// Renders the fields for the current password and a new one, which gets the element ID `id`.
fn password_fields(caller: &SessionUser, form: &FormState, id: &str) -> Html {
    let current_id = format!("{id}-current");
    let hint = format!("At least {} characters.", auth::PASSWORD_MIN);
    html! {
        input type="hidden" name="username" value=(caller.operations.who.name);
        (form.input(&current_id, "current", "Current password").kind("password").required()
            .autocomplete("current-password"))
        (form.input(id, "password", "New password").kind("password").required()
            .autocomplete("new-password").hint(&hint))
    }
}

fn own_password(caller: &SessionUser, form: &FormState) -> Html {
    html! {
        section.card {
            h2 { "Your password" }
            p.hint.intro { "Changing your password signs out your other sessions." }
            form.fields method="post" action=(PATH) {
                (csrf_field(caller))
                (password_fields(caller, form, "chosen"))
                button.plain name="action" value="choose-password" { "Change password" }
            }
        }
    }
}

fn join_card(caller: &SessionUser, form: &FormState) -> Html {
    html! {
        section.card {
            h2 { "Join another organization" }
            p.hint.intro {
                "Enter the code from that organization's admin. Joining also changes your "
                "password, because the admin who created your account may know the current one."
            }
            form.fields method="post" action=(PATH) {
                (csrf_field(caller))
                (form.input("invitation-code", "code", "Invitation code").required())
                (password_fields(caller, form, "joining"))
                button.plain name="action" value="accept-invitation" { "Join" }
            }
        }
    }
}
