//! Carries the result of an action across the redirect that follows it, in a short-lived cookie.
//!
//! Invariants:
//! - A message is shown once: the first page that is served removes the cookie.
//! - The message is not passed in the URL, so a crafted link cannot put text on a page.

use axum::extract::Request;
use axum::http::{HeaderMap, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use axum_extra::extract::CookieJar;

use super::user::{cookie, expired_cookie, new_cookie};

const COOKIE: &str = "__Host-pontoon-notice";
/// Maximum length of a notice in bytes. A longer one is truncated, because it is hex-encoded and
/// browsers drop cookies above 4 KiB.
const MESSAGE_LEN_MAX: usize = 1500;
/// The lifetime of the notice cookie. A notice that is not shown within this time is discarded.
const LIFETIME: time::Duration = time::Duration::minutes(1);

/// Redirects to the page `to`, which shows `message`.
pub(crate) fn redirect_with_notice(to: &str, message: &str) -> Response {
    let kept = &message.as_bytes()[..message.len().min(MESSAGE_LEN_MAX)];
    let mut cookie = new_cookie(COOKIE, hex::encode(kept));
    cookie.set_max_age(LIFETIME);
    (CookieJar::new().add(cookie), Redirect::to(to)).into_response()
}

/// Returns the message in the request's notice cookie, if there is one.
pub(crate) fn pending(headers: &HeaderMap) -> Option<String> {
    let message = hex::decode(cookie(headers, COOKIE)?).ok()?;
    (!message.is_empty()).then(|| String::from_utf8_lossy(&message).into_owned())
}

/// Middleware that removes the cookie once a page has shown its message.
pub(crate) async fn remove_shown(request: Request, next: Next) -> Response {
    let is_pending = cookie(request.headers(), COOKIE).is_some();
    let response = next.run(request).await;
    let kind = response.headers().get(header::CONTENT_TYPE);
    if is_pending && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
        return (CookieJar::new().add(expired_cookie(COOKIE)), response).into_response();
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_redirect(message: &str) -> Option<String> {
        let response = redirect_with_notice("/", message);
        let set = response.headers()[header::SET_COOKIE].to_str().unwrap();
        assert!(set.len() < 4096);
        let mut headers = HeaderMap::new();
        let sent = set.split(';').next().unwrap();
        headers.insert(header::COOKIE, sent.parse().unwrap());
        pending(&headers)
    }

    #[test]
    fn any_message_survives_the_redirect() {
        let message = "Renamed to \"ä; Path=/\r\n<b>\".";
        assert_eq!(after_redirect(message).as_deref(), Some(message));
        let long = after_redirect(&"x".repeat(10_000)).unwrap();
        assert_eq!(long.len(), MESSAGE_LEN_MAX);
    }
}
