//! Identifies the caller of a request: a browser by its session cookie, an API client by its token.

use std::sync::Arc;

use axum::extract::{FromRequestParts, OptionalFromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum_extra::extract::cookie::{Cookie, SameSite};

use pontoon_common::secret;
use pontoon_console_controller::Console;
use pontoon_console_controller::operations::Operations;
use pontoon_console_db::accounts::tokens::Credential;
use pontoon_console_provisioning::names::hashed;
use pontoon_console_provisioning::now_ms;
use pontoon_control::model::Organization;

use super::problem::Problem;
use super::{deep_link, layout, notice};

/// The name of the session cookie. The `__Host-` prefix restricts it to this host and to TLS.
pub(crate) const COOKIE: &str = "__Host-pontoon";
/// The name of the cookie that holds the CSRF token of the sign-in form, which has no session yet.
pub(crate) const FORM_COOKIE: &str = "__Host-pontoon-form";

/// The value of the request's first cookie with this name.
///
/// This does not use `CookieJar::from_headers`, which percent-decodes names. It would accept
/// `%5F_Host-pontoon`, a name that a browser lets a sibling domain set, as the session cookie.
pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(Cookie::split_parse)
        .flatten()
        .find(|cookie| cookie.name() == name)?
        .value_raw()
}

/// Builds a cookie that the browser returns only over TLS, and only from this host's own pages.
pub(crate) fn new_cookie(name: &'static str, value: String) -> Cookie<'static> {
    Cookie::build((name, value))
        .path("/")
        .secure(true)
        .http_only(true)
        .same_site(SameSite::Strict)
        .build()
}

/// Builds a cookie that makes the browser delete the cookie `name`. A `__Host-` cookie can be
/// deleted only with the `Secure` and `Path` attributes that it was set with.
pub(crate) fn expired_cookie(name: &'static str) -> Cookie<'static> {
    let mut cookie = new_cookie(name, String::new());
    cookie.set_max_age(time::Duration::ZERO);
    cookie
}

/// Returns the random token in the cookie `name` if it is well-formed, and otherwise a new token.
pub(crate) fn cookie_token(headers: &HeaderMap, name: &str) -> String {
    match cookie(headers, name) {
        Some(known) if known.len() == 32 && known.bytes().all(|b| b.is_ascii_alphanumeric()) => {
            known.to_string()
        }
        _ => secret::make(),
    }
}

/// A member who is signed in through a browser.
pub(crate) struct SessionUser {
    /// The hash of the session cookie.
    pub session: String,
    /// The CSRF token that each form must carry.
    pub csrf: String,
    /// A random ID that tells the forms of this response from those of any other.
    pub page_id: String,
    /// The operations authorized for this member.
    pub operations: Operations,
    /// The organizations that the member can switch between.
    pub organizations: Vec<Organization>,
    /// The path of the request.
    pub path: String,
    /// The result of the user's last action, if no page has shown it yet.
    pub notice: Option<String>,
    console: Arc<Console>,
}

impl SessionUser {
    /// Returns the console itself, for reading data that needs no authorization, such as the
    /// catalog.
    pub(crate) fn console(&self) -> &Arc<Console> {
        &self.console
    }

    /// The name of the session's current organization.
    pub(crate) fn organization_name(&self) -> &str {
        let id = self.operations.who.org.as_str();
        let current = self.organizations.iter().find(|org| org.id == id);
        current.map_or(id, |org| org.name.as_str())
    }

    /// Checks a form's CSRF token against the session's.
    pub(crate) fn check_csrf(&self, token: &str) -> Result<(), CsrfError> {
        verify_csrf(&self.csrf, token)
    }
}

/// Compares a submitted CSRF token with the expected one in constant time.
pub(crate) fn verify_csrf(expected: &str, sent: &str) -> Result<(), CsrfError> {
    use subtle::ConstantTimeEq;
    let is_equal = !expected.is_empty() && bool::from(expected.as_bytes().ct_eq(sent.as_bytes()));
    if is_equal { Ok(()) } else { Err(CsrfError) }
}

/// A form's CSRF token is missing or wrong.
#[derive(Debug)]
pub(crate) struct CsrfError;

impl From<CsrfError> for Response {
    fn from(_: CsrfError) -> Response {
        let text = "Invalid or expired form. Forms expire when you sign in again or switch \
                    organization, even in another tab. Go back, reload the page and try again.";
        let page = layout::error_page("Form expired", None, text, "/");
        (StatusCode::FORBIDDEN, page).into_response()
    }
}

impl OptionalFromRequestParts<Arc<Console>> for SessionUser {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Option<Self>, Self::Rejection> {
        Ok(cookie(&parts.headers, COOKIE).and_then(|cookie| {
            let session = hashed(cookie);
            let (principal, csrf) = console.store.session(&session, now_ms()).ok()??;
            let organizations = console.store.organizations_of(&principal.name).ok()?;
            let operations = Operations::new(console.clone(), principal)
                .with_credential(Credential::Session(session.clone()));
            Some(SessionUser {
                session,
                csrf,
                page_id: secret::make(),
                operations,
                organizations,
                path: parts.uri.path().into(),
                notice: notice::pending(&parts.headers),
                console: console.clone(),
            })
        }))
    }
}

impl FromRequestParts<Arc<Console>> for SessionUser {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Self, Self::Rejection> {
        let caller =
            <Self as OptionalFromRequestParts<_>>::from_request_parts(parts, console).await;
        match caller {
            Ok(Some(caller)) => Ok(caller),
            _ => Err(deep_link::to_sign_in(parts)),
        }
    }
}

/// An API client with a valid token, and the operations authorized for it.
pub(crate) struct TokenUser(pub Operations);

impl FromRequestParts<Arc<Console>> for TokenUser {
    type Rejection = Problem;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Self, Self::Rejection> {
        let token = parts
            .headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok()?.split_once(' '))
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let found = match token {
            Some((_, token)) => console.store.use_token(&hashed(token.trim()), now_ms())?,
            None => None,
        };

        let (principal, credential) =
            found.ok_or_else(|| Problem::unauthorized(token.is_some()))?;
        let operations = Operations::new(console.clone(), principal);
        Ok(TokenUser(operations.with_credential(credential)))
    }
}

#[cfg(test)]
mod tests {
    use axum_extra::extract::CookieJar;

    use super::*;

    /// The parts of the Set-Cookie header that the cookie is sent as, sorted.
    fn attributes(cookie: Cookie<'static>) -> String {
        let response = CookieJar::new().add(cookie).into_response();
        let sent = response.headers()[header::SET_COOKIE].to_str().unwrap();
        let mut parts: Vec<_> = sent.split("; ").collect();
        parts.sort_unstable();
        parts.join("; ")
    }

    #[test]
    fn cookies_are_restricted_to_this_host_and_tls() {
        assert_eq!(
            attributes(new_cookie(COOKIE, "abc".into())),
            "HttpOnly; Path=/; SameSite=Strict; Secure; __Host-pontoon=abc"
        );
        assert_eq!(
            attributes(expired_cookie(COOKIE)),
            "HttpOnly; Max-Age=0; Path=/; SameSite=Strict; Secure; __Host-pontoon="
        );
    }

    #[test]
    fn a_cookie_is_found_by_its_exact_name() {
        let mut headers = HeaderMap::new();
        let sent = "%5F_Host-pontoon=other; junk; __Host-pontoon-form=form";
        headers.append(header::COOKIE, sent.parse().unwrap());
        assert_eq!(cookie(&headers, COOKIE), None);
        assert_eq!(cookie(&headers, FORM_COOKIE), Some("form"));
        let sent = "__Host-pontoon=first; __Host-pontoon=second";
        headers.append(header::COOKIE, sent.parse().unwrap());
        assert_eq!(cookie(&headers, COOKIE), Some("first"));
    }
}
