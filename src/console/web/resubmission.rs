//! Keeps a form from taking effect twice, as it would if a user reloaded the page with its result.
//!
//! Each form carries the random ID of its page, so two requests are equal only if a browser repeats
//! one. In addition, `live.js` makes a reload request the page instead of sending the form again.
//!
//! Invariant: a form that was refused can be sent again.

use std::collections::VecDeque;

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;

use pontoon_console_provisioning::names::hashed;

use super::body_limit::SETTINGS_BODY_LEN;
use super::layout::{PAGE_ID_FIELD, error_page};
use super::user::SessionUser;

/// Maximum number of remembered submissions. Beyond that, the oldest is forgotten.
const SUBMISSIONS_MAX: usize = 10_000;
/// The paths that accept a form, but have no page.
const WITHOUT_PAGE: [&str; 2] = ["/organization", "/sign-out"];

/// The hashes of the submissions that are running or have succeeded, oldest first.
static SUBMISSIONS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Remembers a submission. Returns false if it is known already.
fn remember(hash: &str) -> bool {
    let mut known = SUBMISSIONS.lock();
    if known.iter().any(|other| other == hash) {
        return false;
    }

    if known.len() == SUBMISSIONS_MAX {
        known.pop_front();
    }
    known.push_back(hash.into());
    true
}

/// Middleware that refuses the repetition of a form.
pub(crate) async fn refuse(caller: Option<SessionUser>, request: Request, next: Next) -> Response {
    let Some(caller) = caller.filter(|_| !request.method().is_safe()) else {
        return next.run(request).await;
    };

    let (parts, body) = request.into_parts();
    let Ok(body) = to_bytes(body, SETTINGS_BODY_LEN).await else {
        return StatusCode::PAYLOAD_TOO_LARGE.into_response();
    };
    let target = parts.uri.path_and_query().map_or("/", |to| to.as_str());
    let has_id = url::form_urlencoded::parse(&body).any(|(name, _)| name == PAGE_ID_FIELD);
    let fields = String::from_utf8_lossy(&body);
    let hash = hashed(&format!("{} {target} {fields}", caller.session));

    if has_id && !remember(&hash) {
        let text = "This form was already submitted, so nothing was done a second time. A password \
                    or token is shown only once.";
        let has_page = !WITHOUT_PAGE.contains(&parts.uri.path());
        let back = if has_page { target } else { "/" };
        let page = error_page("Already submitted", Some(&caller), text, back);
        return (StatusCode::CONFLICT, page).into_response();
    }

    let response = next.run(Request::from_parts(parts, body.into())).await;
    if response.status() >= StatusCode::BAD_REQUEST {
        SUBMISSIONS.lock().retain(|other| *other != hash);
    }
    response
}
