//! API routes for the client certificates of a service's users, and for removing a password. Token
//! rules are in the setting `token-rules`.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_service_admin::logins::certificates::{
    Certificate, DEFAULT_DAYS, NewCertificate,
};

use crate::problem::{Body, BodyErrors, CommonErrors, ErrorBody, Path, Problem};
use crate::user::TokenUser;

/// The API routes of this module.
pub(super) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(client_certificates, issue_client_certificate))
        .routes(routes!(revoke_client_certificate))
        .routes(routes!(remove_user_password))
}

/// Lists the unexpired client certificates that the console has issued for a service's users.
#[utoipa::path(get, path = "/api/v1/services/{id}/client-certificates", security(("token" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = Vec<Certificate>), (status = 422, body = ErrorBody), CommonErrors))]
async fn client_certificates(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<Certificate>>, Problem> {
    Ok(Json(operations.logins(&id).await?.certificates))
}

/// A request for a client certificate.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct CertificateRequest {
    /// The ACL user as which the certificate signs in.
    user: String,
    /// How long the certificate is valid. Defaults to 90.
    #[schema(minimum = 1, maximum = 825)]
    days: Option<u64>,
}

/// Issues a client certificate, and returns it with its private key.
///
/// This adds the console's CA to `tls-client-ca`, and turns on `tls-auth-clients` and
/// `tls-auth-clients-user` if they are off.
#[utoipa::path(post, path = "/api/v1/services/{id}/client-certificates", security(("token" = [])),
    params(("id" = String, Path)), request_body = CertificateRequest,
    responses((status = 201, body = NewCertificate), CommonErrors, BodyErrors))]
async fn issue_client_certificate(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(request): Body<CertificateRequest>,
) -> Result<(StatusCode, Json<NewCertificate>), Problem> {
    let days = request.days.unwrap_or(DEFAULT_DAYS);
    let new = operations.issue_certificate(&id, &request.user, days);
    Ok((StatusCode::CREATED, Json(new.await?)))
}

/// Revokes a client certificate and closes its connections.
#[utoipa::path(delete, path = "/api/v1/services/{id}/client-certificates/{serial}", security(("token" = [])),
    params(("id" = String, Path), ("serial" = String, Path)),
    responses((status = 204), (status = 422, body = ErrorBody), CommonErrors))]
async fn revoke_client_certificate(
    TokenUser(operations): TokenUser,
    Path((id, serial)): Path<(String, String)>,
) -> Result<StatusCode, Problem> {
    operations.revoke_certificate(&id, &serial).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes an ACL user's password, so that it signs in only with certificates and tokens.
#[utoipa::path(delete, path = "/api/v1/services/{id}/users/{name}/password", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)),
    responses((status = 204), (status = 422, body = ErrorBody), CommonErrors))]
async fn remove_user_password(
    TokenUser(operations): TokenUser,
    Path((id, name)): Path<(String, String)>,
) -> Result<StatusCode, Problem> {
    operations.remove_user_password(&id, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}
