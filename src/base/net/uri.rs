//! Builds the URI with which clients connect to a service.
//!
//! Invariant: every byte of the credentials but RFC 3986's unreserved characters is escaped, so
//! that all drivers read the same user and password.

use std::fmt::Display;

/// Returns `rediss://USER:PASSWORD@HOST:PORT`. An IPv6 `host` must have brackets.
pub fn service_uri(user: &str, password: &str, host: &str, port: impl Display) -> String {
    let user = escape(user);
    let password = escape(password);
    format!("rediss://{user}:{password}@{host}:{port}")
}

fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            escaped.push(byte.into());
        } else {
            escaped += &format!("%{byte:02X}");
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_credentials_are_escaped() {
        assert_eq!(
            service_uri("a:b", "p@/ +%41é-._~", "[::1]", 1),
            "rediss://a%3Ab:p%40%2F%20%2B%2541%C3%A9-._~@[::1]:1"
        );
    }
}
