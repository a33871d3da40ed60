//! Decodes an API response, which may come from a proxy instead of the console.
//!
//! **Invariant**: a proxy's page is explained and never printed.

use reqwest::{Response, StatusCode};
use serde_json::Value as Json;

use pontoon_console_controller::proxy::HEARTBEAT_HEADER;

/// A complete response.
pub(super) struct Reply {
    pub status: StatusCode,
    /// `None` if the response is not one of the console's API.
    pub body: Option<Json>,
}

impl Reply {
    /// Reads a response to its end.
    pub(super) async fn read(response: Response) -> reqwest::Result<Reply> {
        let status = response.status();
        let has_heartbeats = response.headers().contains_key(HEARTBEAT_HEADER);
        let bytes = response.bytes().await?;

        if has_heartbeats {
            // If the console stops early, a proxy may end the body as though it were complete.
            return Ok(Reply::from_envelope(&bytes).unwrap_or(Reply {
                status: StatusCode::BAD_GATEWAY,
                body: None,
            }));
        }
        let body = if bytes.is_empty() && !is_gateway_error(status) {
            Some(Json::Null)
        } else {
            serde_json::from_slice(&bytes).ok()
        };
        Ok(Reply { status, body })
    }

    /// Decodes the result that follows the heartbeats of a long request.
    fn from_envelope(bytes: &[u8]) -> Option<Reply> {
        let envelope: Json = serde_json::from_slice(bytes).ok()?;
        let status = u16::try_from(envelope["status"].as_u64()?).ok()?;
        Some(Reply {
            status: StatusCode::from_u16(status).ok()?,
            body: envelope.get("body").cloned(),
        })
    }
}

/// Whether a proxy uses this status when the server behind it does not respond.
pub(super) fn is_gateway_error(status: StatusCode) -> bool {
    (502..=504).contains(&status.as_u16())
}

/// The likely cause of a response that is not the console's, and its fix.
pub(super) fn explain(status: StatusCode) -> &'static str {
    match status.as_u16() {
        502 | 503 => {
            "a proxy cannot reach the console; check that the console is running and that the \
             proxy connects to it with HTTPS"
        }
        504 => "a proxy stopped waiting for the console; raise the proxy's read timeout",
        413 | 414 => "the request is too large for a proxy; raise the proxy's limit",
        401 | 403 | 407 => {
            "a proxy refused the request; it must pass /api/ and the Authorization header to the \
             console"
        }
        _ => "check that --url points to a console, and that no proxy requires its own sign-in",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_request_has_the_status_that_follows_its_heartbeats() {
        let reply =
            Reply::from_envelope(b"\n\n{\"status\":409,\"body\":{\"code\":\"x\"}}").unwrap();
        assert_eq!(reply.status, StatusCode::CONFLICT);
        assert_eq!(reply.body.unwrap()["code"], "x");
        assert!(Reply::from_envelope(b"\n\n").is_none());
    }
}
