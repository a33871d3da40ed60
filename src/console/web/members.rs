//! API routes for members and API tokens.

mod address;
mod confirm;
mod organizations;
mod page;
mod submit;

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_db::accounts::DetailedMember;
use pontoon_console_db::accounts::external::MemberRestriction;
use pontoon_console_db::accounts::invitations::Invitation;
use pontoon_console_db::accounts::tokens::{DetailedToken, TokenOutcome, TokenPolicy};
use pontoon_control::model::{Role, Token};

use super::problem::{Body, BodyErrors, CommonErrors, Path, Problem, Query};
use super::user::TokenUser;
pub(crate) use page::show;
pub(crate) use submit::{act, switch_organization};

/// The API routes of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .merge(organizations::router())
        .routes(routes!(members, add_member))
        .routes(routes!(change_member, remove_member))
        .routes(routes!(tokens, add_token))
        .routes(routes!(remove_token))
        .routes(routes!(invitations, invite))
        .routes(routes!(cancel_invitation))
        .routes(routes!(member_restrictions))
        .routes(routes!(lift_restriction))
}

/// Lists the members of the token's organization.
#[utoipa::path(get, path = "/api/v1/members", security(("token" = [])),
    responses((status = 200, body = Vec<DetailedMember>), CommonErrors))]
async fn members(TokenUser(operations): TokenUser) -> Result<Json<Vec<DetailedMember>>, Problem> {
    Ok(Json(operations.detailed_members()?))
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
    responses((status = 201, body = Password), CommonErrors, BodyErrors))]
async fn add_member(
    TokenUser(operations): TokenUser,
    Body(new): Body<NewMember>,
) -> Result<(StatusCode, Json<Password>), Problem> {
    let password = operations.add_member(&new.name, new.role)?;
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
    /// Whether a demotion revokes the member's API tokens, which is the default. Otherwise they
    /// get at most the new role.
    revoke_tokens: Option<bool>,
}

/// The result of updating a member.
#[derive(Debug, Serialize, ToSchema)]
struct Changed {
    /// The new password, if a reset was requested.
    password: Option<String>,
    /// The member's API tokens that a demotion revoked.
    revoked_tokens: Vec<Token>,
    /// The member's API tokens that a demotion kept, with at most the new role.
    remaining_tokens: Vec<Token>,
}

/// Changes a member's role or resets their password.
///
/// A demotion or a reset signs the member out.
#[utoipa::path(patch, path = "/api/v1/members/{name}", security(("token" = [])), params(("name" = String, Path)),
    request_body = ChangeMember, responses((status = 200, body = Changed), CommonErrors, BodyErrors))]
async fn change_member(
    TokenUser(operations): TokenUser,
    Path(name): Path<String>,
    Body(change): Body<ChangeMember>,
) -> Result<Json<Changed>, Problem> {
    // Check first, so that a refused reset does not leave the role changed.
    if change.reset_password {
        operations.resettable_account(&name)?;
    } else {
        operations.managed_member(&name)?;
    }

    let policy = TokenPolicy::revoke_if(change.revoke_tokens != Some(false));
    let outcome = match change.role {
        Some(role) => operations.set_access(&name, Some(role), policy)?,
        None => TokenOutcome::default(),
    };
    let password = if change.reset_password {
        Some(operations.reset_password(&name)?)
    } else {
        None
    };
    Ok(Json(Changed {
        password,
        revoked_tokens: outcome.revoked_tokens,
        remaining_tokens: outcome.remaining_tokens,
    }))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Removal {
    /// Whether to revoke the member's API tokens. If false, a member who has any is not removed.
    revoke_tokens: Option<bool>,
}

/// Removes a member, signs them out and revokes their API tokens.
///
/// With `revoke_tokens`, the response lists the revoked tokens. Without it, the response has no
/// body.
#[utoipa::path(delete, path = "/api/v1/members/{name}", security(("token" = [])),
    params(("name" = String, Path), Removal),
    responses((status = 200, body = TokenOutcome), (status = 204), CommonErrors))]
async fn remove_member(
    TokenUser(operations): TokenUser,
    Path(name): Path<String>,
    Query(removal): Query<Removal>,
) -> Result<Response, Problem> {
    let policy = TokenPolicy::revoke_if(removal.revoke_tokens != Some(false));
    let outcome = operations.set_access(&name, None, policy)?;
    if removal.revoke_tokens.is_some() {
        return Ok(Json(outcome).into_response());
    }

    // Clients of earlier releases expect status 204, and this header.
    let headers = [("pontoon-remaining-tokens", "")];
    Ok((StatusCode::NO_CONTENT, headers).into_response())
}

/// Lists the organization's pending invitations, without their codes.
#[utoipa::path(get, path = "/api/v1/invitations", security(("token" = [])),
    responses((status = 200, body = Vec<Invitation>), CommonErrors))]
async fn invitations(TokenUser(operations): TokenUser) -> Result<Json<Vec<Invitation>>, Problem> {
    Ok(Json(operations.invitations()?))
}

/// A new invitation and its code.
#[derive(Debug, Serialize, ToSchema)]
struct CreatedInvitation {
    /// The invitation.
    invitation: Invitation,
    /// The code that the invited user enters on the Members page. It is returned only once.
    code: String,
}

/// Invites a local account of another organization.
#[utoipa::path(post, path = "/api/v1/invitations", security(("token" = [])),
    request_body = NewMember,
    responses((status = 201, body = CreatedInvitation), CommonErrors, BodyErrors))]
async fn invite(
    TokenUser(operations): TokenUser,
    Body(new): Body<NewMember>,
) -> Result<(StatusCode, Json<CreatedInvitation>), Problem> {
    let (invitation, code) = operations.invite(&new.name, new.role)?;
    let created = CreatedInvitation { invitation, code };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Cancels an invitation.
#[utoipa::path(delete, path = "/api/v1/invitations/{name}", security(("token" = [])),
    params(("name" = String, Path)), responses((status = 204), CommonErrors))]
async fn cancel_invitation(
    TokenUser(operations): TokenUser,
    Path(name): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.cancel_invitation(&name)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the removals and demotions that override single sign-on.
#[utoipa::path(get, path = "/api/v1/member-restrictions", security(("token" = [])),
    responses((status = 200, body = Vec<MemberRestriction>), CommonErrors))]
async fn member_restrictions(
    TokenUser(operations): TokenUser,
) -> Result<Json<Vec<MemberRestriction>>, Problem> {
    Ok(Json(operations.member_restrictions()?))
}

/// Lifts a restriction, so that the user's groups decide their role at their next sign-in.
#[utoipa::path(delete, path = "/api/v1/member-restrictions/{name}", security(("token" = [])),
    params(("name" = String, Path)), responses((status = 204), CommonErrors))]
async fn lift_restriction(
    TokenUser(operations): TokenUser,
    Path(name): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.lift_restriction(&name)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the organization's API tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/tokens", security(("token" = [])),
    responses((status = 200, body = Vec<DetailedToken>), CommonErrors))]
async fn tokens(TokenUser(operations): TokenUser) -> Result<Json<Vec<DetailedToken>>, Problem> {
    Ok(Json(operations.detailed_tokens()?))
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
#[schema(as = MadeToken)]
struct CreatedToken {
    /// The token.
    token: Token,
    /// The bearer token that clients send. It is returned only once.
    secret: String,
}

/// Creates an API token.
#[utoipa::path(post, path = "/api/v1/tokens", security(("token" = [])), request_body = NewToken,
    responses((status = 201, body = CreatedToken), CommonErrors, BodyErrors))]
async fn add_token(
    TokenUser(operations): TokenUser,
    Body(new): Body<NewToken>,
) -> Result<(StatusCode, Json<CreatedToken>), Problem> {
    let (token, secret) = operations.add_token(&new.name, new.role, new.days)?;
    Ok((StatusCode::CREATED, Json(CreatedToken { token, secret })))
}

/// Revokes an API token.
#[utoipa::path(delete, path = "/api/v1/tokens/{id}", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 204), CommonErrors))]
async fn remove_token(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.remove_token(&id)?;
    Ok(StatusCode::NO_CONTENT)
}
