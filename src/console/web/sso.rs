//! The pages of single sign-on, and the API route that shows its configuration.
//!
//! Invariant: the session cookie stays `SameSite=Strict`, although the provider is on another site.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Query, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum_extra::extract::CookieJar;
use axum_extra::extract::cookie::SameSite;
use maud::html;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_controller::proxy::ClientAddress;
use pontoon_console_controller::sso::refusal::Refusal;
use pontoon_console_controller::sso::{Callback, SingleSignOn, SsoProvider};

use super::deep_link::take_target;
use super::layout::{PageResult, capitalized, error_page, log_failure, page};
use super::problem::{CommonErrors, Problem, status_and_code};
use super::user::{COOKIE, TokenUser, cookie, cookie_token, new_cookie};

/// The name of the cookie that binds a sign-in to its browser. It grants no access.
const BROWSER_COOKIE: &str = "__Host-pontoon-sso";

/// Redirects the browser to the provider.
pub(crate) async fn start(
    State(console): State<Arc<Console>>,
    Extension(client): Extension<ClientAddress>,
    headers: HeaderMap,
) -> PageResult {
    let sso = console.sso().ok_or_else(not_configured)?;
    // Keep an existing value, so that a sign-in in another tab stays valid.
    let browser = cookie_token(&headers, BROWSER_COOKIE);

    let started = sso.flow.start(&browser).await;
    let url = started.map_err(|refusal| refuse(&console, sso, client.ip, &refusal))?;

    // A strict cookie would be missing when the provider sends the browser back.
    let mut binding = new_cookie(BROWSER_COOKIE, browser);
    binding.set_same_site(SameSite::Lax);
    Ok((CookieJar::new().add(binding), Redirect::to(url.as_str())).into_response())
}

/// Verifies the provider's response and starts a session.
pub(crate) async fn callback(
    State(console): State<Arc<Console>>,
    Extension(client): Extension<ClientAddress>,
    headers: HeaderMap,
    uri: Uri,
) -> PageResult {
    let sso = console.sso().ok_or_else(not_configured)?;
    let browser = cookie(&headers, BROWSER_COOKIE).unwrap_or_default();
    // A malformed query is refused like one without a state.
    let Query(sent) = Query::<Callback>::try_from_uri(&uri).unwrap_or_default();

    let finished = sso.flow.finish(browser, sent).await;
    let user = finished.map_err(|refusal| refuse(&console, sso, client.ip, &refusal))?;
    let session = console.auth.sign_in_external(&user, client.ip);
    let session = session.map_err(|error| {
        log_failure(&error);
        failure_page(status_and_code(&error).0, &error.to_string())
    })?;

    // A redirect would continue the provider's cross-site navigation, in which the browser
    // withholds the session cookie. A refresh is a new navigation from this site.
    let (target, cookies) = take_target(&headers);
    let body = html! {
        div.card.empty {
            h1 { "Signed in" }
            p { a href=(target) { "Continue to the console" } }
        }
    };
    let cookies = cookies.add(new_cookie(COOKIE, session));
    let refresh = [(header::REFRESH, format!("0; url={target}"))];
    Ok((cookies, refresh, page("Signed in", None, &body)).into_response())
}

/// Records a refusal and renders its page.
fn refuse(console: &Console, sso: &SingleSignOn, from: IpAddr, refusal: &Refusal) -> Response {
    sso.note_refusal(&console.events, from, refusal);
    let status = match refusal {
        Refusal::Provider(_) => StatusCode::BAD_GATEWAY,
        _ => StatusCode::FORBIDDEN,
    };
    let advice = "Go back and try again, or ask an administrator to check the console's events.";
    failure_page(
        status,
        &format!("{}. {advice}", capitalized(&refusal.to_string())),
    )
}

fn not_configured() -> Response {
    let message = "Single sign-on is not configured. Sign in with a name and password.";
    failure_page(StatusCode::NOT_FOUND, message)
}

fn failure_page(status: StatusCode, message: &str) -> Response {
    (
        status,
        error_page("Sign-in failed", None, message, "/sign-in"),
    )
        .into_response()
}

/// The API route of single sign-on.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(single_sign_on))
}

/// The configuration of single sign-on.
#[derive(Debug, Serialize, ToSchema)]
struct SsoStatus {
    /// Whether the console was started with `--oidc`.
    enabled: bool,
    /// The identity provider; null unless single sign-on is enabled.
    provider: Option<SsoProvider>,
}

/// Returns the configuration of single sign-on. Requires an admin of the main organization.
#[utoipa::path(get, path = "/api/v1/sso", security(("token" = [])),
    responses((status = 200, body = SsoStatus), CommonErrors))]
async fn single_sign_on(TokenUser(operations): TokenUser) -> Result<Json<SsoStatus>, Problem> {
    let provider = operations.sso_provider()?;
    Ok(Json(SsoStatus {
        enabled: provider.is_some(),
        provider,
    }))
}
