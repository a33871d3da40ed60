//! The URL and token with which Upstash's SDKs reach a service over HTTP.
//!
//! Invariant: both follow from the service's address and password alone, so they can be given to an
//! application before the setting `http` is turned on.

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The name of the setting that makes a service answer HTTP requests.
pub const SETTING: &str = "http";

/// The variable in which Node.js and Bun expect the file of a CA that they do not know.
pub const NODE_CA_VARIABLE: &str = "NODE_EXTRA_CA_CERTS";

/// The details that a client needs to send commands over HTTP, while the setting `http` is on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HttpAccess {
    /// The value of `UPSTASH_REDIS_REST_URL`.
    pub url: String,
    /// The value of `UPSTASH_REDIS_REST_TOKEN`. It contains the default user's password.
    pub token: String,
}

impl HttpAccess {
    /// Returns the details for the default user. An IPv6 `host` must have brackets.
    pub fn new(host: &str, port: impl Display, password: &str) -> HttpAccess {
        // A colon would end a user name, and HTTP drops the spaces before a token.
        let is_ambiguous = password.contains([':', ' ']);
        let user = if is_ambiguous { "default:" } else { "" };

        HttpAccess {
            url: format!("https://{host}:{port}"),
            token: format!("{user}{password}"),
        }
    }

    /// The names and values of the environment variables that the SDKs read.
    pub fn variables(&self) -> [(&'static str, &str); 2] {
        [
            ("UPSTASH_REDIS_REST_URL", self.url.as_str()),
            ("UPSTASH_REDIS_REST_TOKEN", self.token.as_str()),
        ]
    }

    /// Returns a shell command that sends PING. `ca_file` must already be quoted, if necessary.
    pub fn curl(&self, ca_file: &str) -> String {
        let token = self.token.replace('\'', r"'\''");
        let url = &self.url;
        format!("curl --cacert {ca_file} -H 'Authorization: Bearer {token}' '{url}/ping'")
    }
}

/// Whether INFO output says that the node answers HTTP requests.
pub fn is_enabled(info: &str) -> bool {
    info.lines().any(|line| line == "http_enabled:1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_never_taken_for_a_user_name() {
        let token = |password: &str| HttpAccess::new("cache.test", 1, password).token;
        assert_eq!(token("secret"), "secret");
        assert_eq!(token("ada:secret"), "default:ada:secret");
    }

    #[test]
    fn the_example_is_quoted_for_a_shell() {
        assert_eq!(
            HttpAccess::new("[::1]", 7100, "it's").curl("ca.pem"),
            r"curl --cacert ca.pem -H 'Authorization: Bearer it'\''s' 'https://[::1]:7100/ping'"
        );
    }
}
