//! API routes and the page for organizations, members and API tokens.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Form, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_control::model::{Member, Organization, Role, Token};

use super::api::{Bodies, Reads};
use super::layout::{Answer, Fields, Once, failed, field, page, refused, stamp, token};
use super::problem::{Body, Path, Problem};
use super::user::{SessionUser, TokenUser};
use crate::{Console, Error, auth};

/// The part of the API.
pub fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(organizations, add_organization))
        .routes(routes!(members, add_member))
        .routes(routes!(change_member, remove_member))
        .routes(routes!(tokens, add_token))
        .routes(routes!(remove_token))
}

/// Lists organizations.
///
/// Callers in the `main` organization see all organizations. Other callers see only their own.
#[utoipa::path(get, path = "/api/v1/organizations", security(("token" = [])),
    responses((status = 200, body = Vec<Organization>), Reads))]
async fn organizations(TokenUser(desk): TokenUser) -> Result<Json<Vec<Organization>>, Problem> {
    Ok(Json(desk.organizations()?))
}

/// A new organization.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewOrganization {
    /// The organization's name, 1 to 60 characters.
    name: String,
    /// The name of its first administrator.
    admin: String,
}

/// The created resource and its secret.
#[derive(Debug, Serialize, ToSchema)]
struct MadeOrganization {
    /// The organization.
    organization: Organization,
    /// The administrator's password. It is returned only once.
    password: String,
}

/// Creates an organization and its first administrator.
#[utoipa::path(post, path = "/api/v1/organizations", security(("token" = [])), request_body = NewOrganization,
    responses((status = 201, body = MadeOrganization), Reads, Bodies))]
async fn add_organization(
    TokenUser(desk): TokenUser,
    Body(new): Body<NewOrganization>,
) -> Result<(StatusCode, Json<MadeOrganization>), Problem> {
    let (organization, password) = desk.add_organization(&new.name, &new.admin)?;
    let made = MadeOrganization {
        organization,
        password,
    };
    Ok((StatusCode::CREATED, Json(made)))
}

/// Lists the members of the token's organization.
#[utoipa::path(get, path = "/api/v1/members", security(("token" = [])),
    responses((status = 200, body = Vec<Member>), Reads))]
async fn members(TokenUser(desk): TokenUser) -> Result<Json<Vec<Member>>, Problem> {
    Ok(Json(desk.members()?))
}

/// A new member.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewMember {
    /// The sign-in name: 1 to 64 letters, digits and @ . _ + -
    name: String,
    /// The member's role.
    role: Role,
}

/// A generated password. It is returned only once.
#[derive(Debug, Serialize, ToSchema)]
struct Password {
    /// The password.
    password: String,
}

/// Adds a member and returns their initial password.
#[utoipa::path(post, path = "/api/v1/members", security(("token" = [])), request_body = NewMember,
    responses((status = 201, body = Password), Reads, Bodies))]
async fn add_member(
    TokenUser(desk): TokenUser,
    Body(new): Body<NewMember>,
) -> Result<(StatusCode, Json<Password>), Problem> {
    let password = desk.add_member(&new.name, new.role)?;
    Ok((StatusCode::CREATED, Json(Password { password })))
}

/// Changes to a member. Omitted fields are left unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ChangeMember {
    /// The new role.
    role: Option<Role>,
    /// Generate a new password and return it.
    #[serde(default)]
    reset_password: bool,
}

/// The result of updating a member.
#[derive(Debug, Serialize, ToSchema)]
struct Changed {
    /// The new password, if a reset was requested.
    password: Option<String>,
}

/// Changes a member's role or resets their password.
#[utoipa::path(patch, path = "/api/v1/members/{name}", security(("token" = [])), params(("name" = String, Path)),
    request_body = ChangeMember, responses((status = 200, body = Changed), Reads, Bodies))]
async fn change_member(
    TokenUser(desk): TokenUser,
    Path(name): Path<String>,
    Body(change): Body<ChangeMember>,
) -> Result<Json<Changed>, Problem> {
    if let Some(role) = change.role {
        desk.set_role(&name, role)?;
    }
    let password = if change.reset_password {
        Some(desk.reset_password(&name)?)
    } else {
        None
    };
    Ok(Json(Changed { password }))
}

/// Removes a member and signs them out.
#[utoipa::path(delete, path = "/api/v1/members/{name}", security(("token" = [])), params(("name" = String, Path)),
    responses((status = 204), Reads))]
async fn remove_member(
    TokenUser(desk): TokenUser,
    Path(name): Path<String>,
) -> Result<StatusCode, Problem> {
    desk.remove_member(&name)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the organization's API tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/tokens", security(("token" = [])),
    responses((status = 200, body = Vec<Token>), Reads))]
async fn tokens(TokenUser(desk): TokenUser) -> Result<Json<Vec<Token>>, Problem> {
    Ok(Json(desk.tokens()?))
}

/// A new API token.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewToken {
    /// A descriptive name, 1 to 60 characters.
    name: String,
    /// The role that the token grants.
    role: Role,
    /// The token's lifetime in days. If omitted, the token never expires.
    #[schema(minimum = 1, maximum = 3650)]
    days: Option<u32>,
}

/// The created resource and its secret.
#[derive(Debug, Serialize, ToSchema)]
struct MadeToken {
    /// The token.
    token: Token,
    /// The bearer token that clients send. It is returned only once.
    secret: String,
}

/// Creates an API token.
#[utoipa::path(post, path = "/api/v1/tokens", security(("token" = [])), request_body = NewToken,
    responses((status = 201, body = MadeToken), Reads, Bodies))]
async fn add_token(
    TokenUser(desk): TokenUser,
    Body(new): Body<NewToken>,
) -> Result<(StatusCode, Json<MadeToken>), Problem> {
    let (token, secret) = desk.add_token(&new.name, new.role, new.days)?;
    Ok((StatusCode::CREATED, Json(MadeToken { token, secret })))
}

/// Revokes an API token.
#[utoipa::path(delete, path = "/api/v1/tokens/{id}", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), Reads))]
async fn remove_token(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    desk.remove_token(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// The page of members, tokens and one's own password.
pub async fn show(person: SessionUser) -> Answer {
    people(&person, None).map_err(|e| failed(Some(&person), &e))
}

fn people(person: &SessionUser, once: Option<&Once>) -> Result<Response, Error> {
    let desk = &person.desk;
    let admin = desk.may(Role::Admin).is_ok();
    let (members, orgs) = (desk.members()?, desk.organizations()?);
    let tokens = if admin { desk.tokens()? } else { Vec::new() };
    let own = orgs.iter().find(|o| o.id == desk.who.org);
    let body = html! {
        h1 { "Members of " (own.map_or("", |o| o.name.as_str())) }
        @if let Some(once) = once { (once.card()) }
        section.card {
            h2 { "Members" }
            table {
                thead { tr { th { "Name" } th { "Role" } @if admin { th { "Actions" } } } }
                tbody { @for member in &members { (member_row(person, member, admin)) } }
            }
            @if admin { (add_form(person, "add-member", "member", "Add a member")) }
        }
        @if admin {
            section.card {
                h2 { "API tokens" }
                @if tokens.is_empty() { p.hint { "No API tokens." } }
                @else { (token_table(person, &tokens)) }
                (add_form(person, "add-token", "token", "Create a token"))
            }
        }
        @if admin && desk.who.org == auth::MAIN {
            section.card {
                h2 { "Organizations" }
                ul { @for org in &orgs { li { (org.name) " " span.hint { (org.id) } } } }
                form.actions method="post" action="/members" {
                    (token(person))
                    label for="org-name" { "Name" }
                    input #org-name name="name" required maxlength="60" autocomplete="off";
                    label for="org-admin" { "Administrator's name" }
                    input #org-admin name="admin" required maxlength="64" autocomplete="off";
                    button name="action" value="add-organization" { "Create an organization" }
                }
            }
        }
        section.card {
            h2 { "Your password" }
            form.actions method="post" action="/members" {
                (token(person))
                input type="hidden" name="username" value=(desk.who.name) autocomplete="username";
                label for="chosen" { "New password (at least " (auth::PASSWORD_MIN) " characters)" }
                input #chosen type="password" name="password" required minlength=(auth::PASSWORD_MIN) autocomplete="new-password";
                button name="action" value="choose-password" { "Change password" }
            }
            p.hint { "Changing your password signs out your other sessions." }
        }
    };
    Ok(page("Members", Some(person), &body).into_response())
}

fn roles(id: &str, chosen: Role) -> Markup {
    html! {
        select id=(id) name="role" {
            @for role in Role::ALL {
                option value=(role.name()) selected[role == chosen] { (role.name()) }
            }
        }
    }
}

fn member_row(person: &SessionUser, member: &Member, admin: bool) -> Markup {
    let id = format!("role-{}", member.name);
    html! {
        tr {
            td { (member.name) }
            td { (member.role.name()) }
            @if admin {
                td {
                    form.actions method="post" action="/members" {
                        (token(person))
                        input type="hidden" name="name" value=(member.name);
                        label.hidden for=(id) { "Role of " (member.name) }
                        (roles(&id, member.role))
                        button.plain name="action" value="set-role" { "Set role" }
                        button.plain name="action" value="reset-password" { "Reset password" }
                        button.plain.danger name="action" value="remove-member" { "Remove" }
                    }
                }
            }
        }
    }
}

fn token_table(person: &SessionUser, tokens: &[Token]) -> Markup {
    html! {
        table {
            thead {
                tr {
                    th { "Name" } th { "Role" } th { "Expires" } th { "Created by" } th {
                        "Actions"
                    }
                }
            }
            tbody {
                @for known in tokens {
                    tr {
                        td { (known.name) }
                        td { (known.role.name()) }
                        td { (known.expires_ms.map_or("never".into(), stamp)) }
                        td { (known.by) }
                        td {
                            form.actions method="post" action="/members" {
                                (token(person))
                                input type="hidden" name="id" value=(known.id);
                                button.plain.danger name="action" value="remove-token" { "Revoke" }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn add_form(person: &SessionUser, action: &str, what: &str, text: &str) -> Markup {
    let (name, role) = (format!("{what}-name"), format!("{what}-role"));
    html! {
        form.actions method="post" action="/members" {
            (token(person))
            label for=(name) { "Name" }
            input id=(name) name="name" required maxlength="60" autocomplete="off";
            label for=(role) { "Role" }
            (roles(&role, Role::Viewer))
            @if what == "token" {
                label for="token-days" { "Expires in (days)" }
                input #token-days name="days" type="number" min="1" max="3650" value="90";
            }
            button name="action" value=(action) { (text) }
        }
    }
}

/// Carries out one of the page's forms.
pub async fn act(
    person: SessionUser,
    State(_): State<Arc<Console>>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let fail = |e: Error| refused(Some(&person), &e, "/members");
    let desk = &person.desk;
    let name = field(&fields, "name");
    let role = || {
        let given = field(&fields, "role");
        let roles = Role::ALL.map(Role::name).join(", ");
        Role::of(given).ok_or_else(|| {
            Error::Invalid(format!("unknown role {given:?}; expected one of {roles}"))
        })
    };
    let once = match field(&fields, "action") {
        "add-member" => role()
            .and_then(|role| desk.add_member(name, role))
            .map(|secret| Some(Once(format!("Password for {}.", name.trim()), secret))),
        "set-role" => role()
            .and_then(|role| desk.set_role(name, role))
            .map(|()| None),
        "reset-password" => desk
            .reset_password(name)
            .map(|secret| Some(Once(format!("New password for {name}."), secret))),
        "remove-member" => desk.remove_member(name).map(|()| None),
        "add-token" => days(field(&fields, "days"))
            .and_then(|days| desk.add_token(name, role()?, days))
            .map(|(made, secret)| Some(Once(format!("API token {}.", made.name), secret))),
        "remove-token" => desk.remove_token(field(&fields, "id")).map(|()| None),
        "add-organization" => {
            desk.add_organization(name, field(&fields, "admin"))
                .map(|(made, secret)| {
                    let admin = field(&fields, "admin").trim();
                    let text = format!("Password for {admin}, administrator of {}.", made.name);
                    Some(Once(text, secret))
                })
        }
        "choose-password" => desk
            .choose_password(field(&fields, "password"), &person.session)
            .map(|()| None),
        other => Err(Error::Invalid(format!("unknown action {other:?}"))),
    }
    .map_err(fail)?;
    people(&person, once.as_ref()).map_err(fail)
}

fn days(text: &str) -> Result<Option<u32>, Error> {
    match text.trim() {
        "" => Ok(None),
        given => given.parse().map(Some).map_err(|_| {
            Error::Invalid(format!(
                "invalid number of days {given:?}; leave it empty for a token that never expires"
            ))
        }),
    }
}
