//! Identifies the caller of a request: a browser by its session cookie, an API client by its token.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{FromRequestParts, OptionalFromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum_extra::extract::cookie::{Cookie, SameSite};

use pontoon_common::secret;

use super::conn_limit::ConnectionPermit;
use super::problem::Problem;
use super::{layout, notice};
use crate::auth::hashed;
use crate::operations::Operations;
use crate::{Console, now_ms};

/// The name of the session's cookie. The prefix holds it to this host and TLS.
pub const COOKIE: &str = "__Host-pontoon";
/// The name of the cookie that the sign-in form repeats: nobody has a session then.
pub const FORM_COOKIE: &str = "__Host-pontoon-form";

/// The address that a request came from, and the place that its connection has until it ends.
#[derive(Debug, Clone)]
pub struct Peer {
    pub ip: IpAddr,
    _place: Arc<ConnectionPermit>,
}

impl Peer {
    /// Of a connection from `ip`, which has that place.
    pub fn new(ip: IpAddr, place: Arc<ConnectionPermit>) -> Peer {
        Peer { ip, _place: place }
    }
}

/// The value of the request's first cookie with this name.
///
/// This does not use `CookieJar::from_headers`, which percent-decodes names. It would accept
/// `%5F_Host-pontoon`, a name that a browser lets a sibling domain set, as the session cookie.
pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(Cookie::split_parse)
        .flatten()
        .find(|cookie| cookie.name() == name)?
        .value_raw()
}

/// A cookie that the browser returns only over TLS, and only from this host's own pages.
pub fn new_cookie(name: &'static str, value: String) -> Cookie<'static> {
    Cookie::build((name, value))
        .path("/")
        .secure(true)
        .http_only(true)
        .same_site(SameSite::Strict)
        .build()
}

/// Makes the browser delete a cookie. With the `__Host-` prefix, this needs the same attributes.
pub fn expired_cookie(name: &'static str) -> Cookie<'static> {
    let mut cookie = new_cookie(name, String::new());
    cookie.set_max_age(time::Duration::ZERO);
    cookie
}

/// What a form that is sent without a session repeats.
pub fn form_token(headers: &HeaderMap) -> String {
    match cookie(headers, FORM_COOKIE) {
        Some(known) if known.len() == 32 && known.bytes().all(|b| b.is_ascii_alphanumeric()) => {
            known.to_string()
        }
        _ => secret::make(),
    }
}

/// A person who signed in.
pub struct SessionUser {
    /// The session, as it is stored.
    pub session: String,
    /// What each of their forms carries.
    pub csrf: String,
    /// The console for them.
    pub desk: Operations,
    /// The path of the request.
    pub path: String,
    /// The result of the user's last action, if no page has shown it yet.
    pub notice: Option<String>,
    console: Arc<Console>,
}

impl SessionUser {
    /// The console, for what needs no authorization, such as the catalog.
    pub fn console(&self) -> &Arc<Console> {
        &self.console
    }

    /// Whether a form of this session sent `token`.
    pub fn sent(&self, token: &str) -> Result<(), CsrfError> {
        same(&self.csrf, token)
    }
}

/// Whether a form repeated what it was given.
pub fn same(given: &str, sent: &str) -> Result<(), CsrfError> {
    use subtle::ConstantTimeEq;
    let same = !given.is_empty() && bool::from(given.as_bytes().ct_eq(sent.as_bytes()));
    if same { Ok(()) } else { Err(CsrfError) }
}

/// A form that is not one of the session.
#[derive(Debug)]
pub struct CsrfError;

impl From<CsrfError> for Response {
    fn from(_: CsrfError) -> Response {
        let text = "Invalid or expired form. Go back, reload the page and try again.";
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
            let (who, csrf) = console.store.session(&session, now_ms()).ok()??;
            let desk = Operations::new(console.clone(), who);
            Some(SessionUser {
                session,
                csrf,
                desk,
                path: parts.uri.path().into(),
                notice: notice::pending(&parts.headers),
                console: console.clone(),
            })
        }))
    }
}

impl FromRequestParts<Arc<Console>> for SessionUser {
    type Rejection = Redirect;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Self, Self::Rejection> {
        let person =
            <Self as OptionalFromRequestParts<_>>::from_request_parts(parts, console).await;
        match person {
            Ok(Some(person)) => Ok(person),
            _ => Err(Redirect::to("/sign-in")),
        }
    }
}

/// A program that showed a valid token: the console for it.
pub struct TokenUser(pub Operations);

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
        let who = match token {
            Some((_, token)) => console.store.token(&hashed(token.trim()), now_ms())?,
            None => None,
        };
        match who {
            Some(who) => Ok(TokenUser(Operations::new(console.clone(), who))),
            None => Err(Problem::unauthorized(token.is_some())),
        }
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
