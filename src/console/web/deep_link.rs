//! Takes a user who follows an alert's link to its service, by way of the sign-in page.
//!
//! Invariant: the target is a service's overview or Alerts tab, so another site can neither redirect
//! the user elsewhere nor open any other page with the user's session.

use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum_extra::extract::CookieJar;
use axum_extra::extract::cookie::SameSite;
use maud::html;

use super::layout::page;
use super::user::{cookie, expired_cookie, new_cookie};

const COOKIE: &str = "__Host-pontoon-target";
const LIFETIME: time::Duration = time::Duration::minutes(10);
const ID_LEN_MAX: usize = 64;

/// Answers a request that has no session, and remembers the page that a link asked for.
pub(crate) fn to_sign_in(request: &Parts) -> Response {
    let path = request.uri.path();
    let site = request.headers.get("sec-fetch-site");
    let is_link = request.method.is_safe() && site.is_some_and(|site| site != "same-origin");
    if !is_link || !is_target(path) {
        return Redirect::to("/sign-in").into_response();
    }

    // The cookie must also arrive when an identity provider sends the browser back.
    let mut target = new_cookie(COOKIE, path.into());
    target.set_same_site(SameSite::Lax);
    target.set_max_age(LIFETIME);

    // After a link from another site, a redirect would still lack the session cookie.
    let refresh = [(header::REFRESH, "0; url=/sign-in")];
    let body = html! { p { a href="/sign-in" { "Continue" } } };
    let set_cookie = [(header::SET_COOKIE, target.to_string())];
    (set_cookie, refresh, page("Redirecting", None, &body)).into_response()
}

/// Returns the page to show after a sign-in, and the cookies that make the browser forget it.
pub(crate) fn take_target(headers: &HeaderMap) -> (&str, CookieJar) {
    match cookie(headers, COOKIE).filter(|path| is_target(path)) {
        Some(path) => (path, CookieJar::new().add(expired_cookie(COOKIE))),
        None => ("/", CookieJar::new()),
    }
}

fn is_target(path: &str) -> bool {
    let overview = path.strip_suffix("/alerts").unwrap_or(path);
    overview.strip_prefix("/services/").is_some_and(|id| {
        id.len() <= ID_LEN_MAX && id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pages_that_alerts_link_to_are_targets() {
        assert!(is_target("/services/s-01") && is_target("/services/s-01/alerts"));
        for path in [
            "//a.test",
            "/alerts",
            "/services/s-01/data",
            "/services/a;b",
        ] {
            assert!(!is_target(path), "{path}");
        }
    }
}
