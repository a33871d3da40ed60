//! A lenient parser for the URI of a Redis or Valkey server.
//!
//! Invariant: errors never quote the URI, which may contain a password, and no part of a password
//! is mistaken for the host.

use std::net::Ipv6Addr;

use anyhow::{Context, bail, ensure};
use percent_encoding::percent_decode_str;

const FORM: &str = "expected redis://[user:password@]host[:port]";
const DEFAULT_PORT: u16 = 6379;

/// A server's address and credentials: `redis://[user:password@]host[:port]`, or `rediss://` for
/// TLS. `valkey://` and `valkeys://` mean the same.
#[derive(Clone, PartialEq, Eq)]
pub struct Uri {
    pub tls: bool,
    pub user: String,
    pub password: String,
    pub host: String,
    pub port: u16,
}

impl std::fmt::Debug for Uri {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.shown())
    }
}

impl Uri {
    /// Parses a URI. The credentials end at the last `@`, so a password may contain any character.
    /// It is percent-decoded if every `%` in it starts a valid escape.
    ///
    /// The `url` crate is not used because it rejects or misreads URIs that are accepted here: an
    /// unescaped `#` in a password, an IPv6 zone, and `user:@host` as opposed to `password@host`.
    ///
    /// # Errors
    /// Fails if the text is not a valid Redis URI.
    pub fn parse(text: &str) -> anyhow::Result<Uri> {
        Self::parse_with_password(text, None)
    }

    /// Parses a URI whose password may be given separately. In that case `name@host` names a user.
    /// A password in the URI takes precedence.
    ///
    /// # Errors
    /// Fails in the same cases as [`Uri::parse`].
    pub fn parse_with_password(text: &str, separate: Option<&str>) -> anyhow::Result<Uri> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let tls = match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => bail!(
                "unsupported URI scheme; use redis:// or valkey://, or rediss:// or valkeys:// \
                 for TLS"
            ),
        };

        let (credentials, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        ensure!(
            !has_query(credentials),
            "ambiguous URI; write ? in a password as %3F, and @ in a parameter as %40"
        );
        let (host, port) = address(location)?;

        let (user, password) = match (credentials.split_once(':'), separate) {
            (Some(pair), _) => pair,
            (None, Some(_)) => (credentials, ""),
            (None, None) => ("", credentials),
        };
        let separate = separate.filter(|_| password.is_empty());
        Ok(Uri {
            tls,
            user: percent_decode(user),
            password: separate.map_or_else(|| percent_decode(password), str::to_string),
            host,
            port: port.unwrap_or(DEFAULT_PORT),
        })
    }

    /// Whether the URI's query turns certificate verification off, with `insecure=true`, redis-py's
    /// `ssl_cert_reqs=none` or go-redis's `skip_verify=true`.
    pub fn is_insecure(text: &str) -> bool {
        let location = text.rsplit('@').next().unwrap_or_default();
        let query = location.split_once('?').unwrap_or_default().1;
        query.to_ascii_lowercase().split(['&', '#']).any(|pair| {
            matches!(
                pair.split_once('='),
                Some(("insecure" | "skip_verify", "true" | "yes" | "1"))
                    | Some(("ssl_cert_reqs", "none" | "cert_none"))
            )
        })
    }

    /// Adds `insecure=true` to the query of a URI.
    pub fn made_insecure(text: &str) -> String {
        let location = text.rsplit('@').next().unwrap_or_default();
        let separator = if location.contains('?') { '&' } else { '?' };
        format!("{text}{separator}insecure=true")
    }

    /// The URI without its credentials, for messages.
    pub fn shown(&self) -> String {
        let scheme = if self.tls { "rediss" } else { "redis" };
        let host = if self.host.contains(':') {
            format!("[{}]", self.host)
        } else {
            self.host.clone()
        };
        format!("{scheme}://{host}:{}", self.port)
    }
}

/// Parses the host and optional port at the start of `location`, the URI after its credentials.
fn address(location: &str) -> anyhow::Result<(String, Option<u16>)> {
    let address = location.split(['/', '?', '#']).next().unwrap_or_default();
    let (host, port) = match address.rsplit_once(':') {
        // The colons of an IPv6 address are within brackets.
        Some((host, port)) if !port.contains(']') => {
            let invalid = || format!("invalid port in the URI; {FORM}");
            (host, Some(port.parse().ok().with_context(invalid)?))
        }
        _ => (address, None),
    };

    let host = host.trim_matches(['[', ']']);
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let without_zone = host.split('%').next().unwrap_or_default();
    let is_ipv6 = without_zone.parse::<Ipv6Addr>().is_ok();
    ensure!(
        is_ipv6 || !host.is_empty() && host.chars().all(is_name),
        "invalid host in the URI; {FORM}"
    );
    Ok((host.to_string(), port))
}

/// Whether the text before the last `@` is itself an address with a query, as in
/// `host:6379?password=a@b`, where `b` is not a host.
fn has_query(credentials: &str) -> bool {
    credentials.match_indices('?').any(|(at, _)| {
        let (before, query) = credentials.split_at(at);
        let location = before.rsplit('@').next().unwrap_or_default();
        address(location).is_ok_and(|(_, port)| {
            query.contains("password=") || port.is_some() && query.contains('=')
        })
    })
}

/// The percent-decoded text, or the text itself if it is not validly encoded.
fn percent_decode(text: &str) -> String {
    let bytes: Vec<u8> = percent_decode_str(text).collect();
    // The decoder keeps an invalid escape, whereas a valid one shortens the text by two bytes.
    let is_valid = bytes.len() + 2 * text.matches('%').count() == text.len();
    let decoded = String::from_utf8(bytes).ok().filter(|_| is_valid);
    decoded.unwrap_or_else(|| text.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(uri: Uri) -> [String; 3] {
        [uri.user, uri.password, uri.host]
    }

    #[test]
    fn uris_that_a_general_url_parser_would_misread() {
        for (text, expected) in [
            ("redis://:a#b@h", ["", "a#b", "h"]),
            ("redis://secret@h", ["", "secret", "h"]),
            ("redis://pass/word@h", ["", "pass/word", "h"]),
            ("redis://user:@h", ["user", "", "h"]),
            ("redis://u:@:/ #?%@[::1]:1/0", ["u", "@:/ #?%", "::1"]),
            ("redis://u:a?b=c@h?timeout=1", ["u", "a?b=c", "h"]),
            ("redis://u:100%41%@h", ["u", "100%41%", "h"]),
            ("redis://u:%2541@h", ["u", "%41", "h"]),
            ("redis://u:%ff@h", ["u", "%ff", "h"]),
            ("redis://[fe80::1%eth0]:1", ["", "", "fe80::1%eth0"]),
        ] {
            assert_eq!(parts(Uri::parse(text).unwrap()), expected, "{text}");
        }
    }

    #[test]
    fn uris_are_read() {
        let uri = Uri::parse("rediss://default:p%40ss%3a@db.example:7000/0").unwrap();
        assert_eq!((uri.tls, uri.port), (true, 7000));
        assert_eq!((&*uri.user, &*uri.password), ("default", "p@ss:"));
        assert_eq!(uri.shown(), "rediss://db.example:7000");

        let uri = Uri::parse("Valkey://[::1]").unwrap();
        assert_eq!((&*uri.host, uri.port, uri.tls), ("::1", 6379, false));
        assert!(Uri::parse("VALKEYS://h").unwrap().tls);
        assert!(!format!("{:?}", Uri::parse("redis://:pw@h")).contains("pw"));

        let misread = ["redis://h?password=a@b", "redis://user:password:h:1"];
        let malformed = ["h:1", "redis://", "redis://h:port", "http://h"];
        for wrong in malformed.into_iter().chain(misread) {
            assert!(Uri::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_separate_password_is_taken_literally() {
        for (text, expected) in [
            ("redis://h", ["", "%41", "h"]),
            ("redis://user@h", ["user", "%41", "h"]),
            ("redis://user:@h", ["user", "%41", "h"]),
            ("redis://user:own@h", ["user", "own", "h"]),
        ] {
            let uri = Uri::parse_with_password(text, Some("%41")).unwrap();
            assert_eq!(parts(uri), expected, "{text}");
        }
    }

    #[test]
    fn only_the_query_turns_verification_off() {
        assert!(Uri::is_insecure("rediss://h/0?a=b&ssl_cert_reqs=CERT_NONE"));
        assert!(!Uri::is_insecure("rediss://h?insecure=false"));
        assert!(!Uri::is_insecure("rediss://:?insecure=true&@h"));
        for text in ["rediss://:a?b@h", "rediss://h?a=b"] {
            assert!(Uri::is_insecure(&Uri::made_insecure(text)), "{text}");
        }
    }
}
