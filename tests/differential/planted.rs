//! Simulated Pontoon bugs, used to verify that the differential test detects such bugs.
//!
//! Each bug is simulated by altering a request to Pontoon or a reply from it. The other server's
//! requests and replies are never altered.

use super::wire::{Reply, Request};

/// A simulated bug, which alters requests to Pontoon or its replies.
pub(crate) struct Injection {
    pub name: &'static str,
    /// Changes a request before it is sent to Pontoon.
    pub request: fn(&mut Request),
    /// Changes Pontoon's reply to a request.
    pub reply: fn(&[Vec<u8>], &mut Reply),
    changes_requests: bool,
}

impl Injection {
    /// Whether this injection can affect the sequence. This lets the caller skip the many sequences
    /// that lack the request which the injection changes.
    pub(crate) fn affects(&self, sequence: &[Request]) -> bool {
        // These tokens separate the steps of a multi-step request (see `grammar.rs`).
        let is_mark = |word: &Vec<u8>| [&b"@"[..], b";", b"~", b">", b"!"].contains(&&word[..]);
        let changes = |request: &[Vec<u8>]| {
            let mut sent = request.to_vec();
            if !sent.is_empty() {
                (self.request)(&mut sent);
            }
            sent != request
        };
        !self.changes_requests || sequence.iter().any(|r| r.split(is_mark).any(changes))
    }
}

const fn in_request(name: &'static str, request: fn(&mut Request)) -> Injection {
    Injection {
        name,
        request,
        reply: |_, _| {},
        changes_requests: true,
    }
}

const fn in_reply(name: &'static str, reply: fn(&[Vec<u8>], &mut Reply)) -> Injection {
    Injection {
        name,
        request: |_| {},
        reply,
        changes_requests: false,
    }
}

fn is_command(request: &[Vec<u8>], name: &str) -> bool {
    request[0] == name.as_bytes()
}

fn remove_option(request: &mut Request, name: &str, option: &str) {
    if is_command(request, name) {
        request.retain(|w| w != option.as_bytes());
    }
}

pub(crate) const INJECTIONS: &[Injection] = &[
    in_request("SET loses NX", |r| remove_option(r, "SET", "NX")),
    in_request("SET loses KEEPTTL", |r| remove_option(r, "SET", "KEEPTTL")),
    in_request("ZADD loses CH", |r| remove_option(r, "ZADD", "CH")),
    in_request("ZADD loses GT", |r| remove_option(r, "ZADD", "GT")),
    in_request("COPY loses REPLACE", |r| {
        remove_option(r, "COPY", "REPLACE")
    }),
    in_request("ZRANGE loses REV", |r| remove_option(r, "ZRANGE", "REV")),
    in_request("PERSIST does nothing", |r| {
        if is_command(r, "PERSIST") {
            r[0] = b"EXISTS".to_vec();
        }
    }),
    in_request("RPUSH pushes left", |r| {
        if is_command(r, "RPUSH") {
            r[0] = b"LPUSH".to_vec();
        }
    }),
    in_reply("SCARD is one more", |q, r| {
        if is_command(q, "SCARD") && r.kind == b':' {
            r.text = b"99".to_vec();
        }
    }),
    in_reply("a status for a bulk string", |q, r| {
        if is_command(q, "GET") && r.kind == b'$' {
            r.kind = b'+';
        }
    }),
    in_reply("another error", |q, r| {
        if is_command(q, "INCR") && r.kind == b'-' {
            r.text = b"ERR wrong".to_vec();
        }
    }),
    in_reply("an element less", |q, r| {
        if is_command(q, "LRANGE") {
            r.items.pop();
        }
    }),
    in_reply("nil for an empty list", |q, r| {
        if is_command(q, "HGETALL") && r.kind == b'*' && r.items.is_empty() {
            r.text = b"-1".to_vec();
        }
    }),
    in_reply("the time to live is kept from an hour ago", |q, r| {
        if is_command(q, "TTL") && r.text.len() > 2 {
            r.text = b"4600".to_vec();
        }
    }),
    in_request("XCLAIM loses JUSTID", |r| {
        remove_option(r, "XCLAIM", "JUSTID")
    }),
    // The reply is unchanged, so this tests the comparison of the final data.
    in_request("XGROUP CREATE begins elsewhere", |r| {
        if is_command(r, "XGROUP") && r.len() > 4 && r[1] == b"CREATE" {
            r[4] = b"1-1".to_vec();
        }
    }),
    in_request("a waiting client is served from the wrong end", |r| {
        if is_command(r, "BLPOP") {
            r[0] = b"BRPOP".to_vec();
        }
    }),
    in_request("ACL SETUSER ignores a rule", |r| {
        remove_option(r, "ACL", "+@all")
    }),
    in_request("CONFIG SET does nothing", |r| {
        if is_command(r, "CONFIG") && r.get(1).is_some_and(|w| w == b"SET") && r.len() == 4 {
            r[3] = b"128".to_vec();
        }
    }),
    in_reply("SCAN leaves one out", |q, r| {
        if is_command(q, "SCAN")
            && let Some(keys) = r.items.get_mut(1)
        {
            keys.items.pop();
        }
    }),
    in_reply("a function's library has another name", |q, r| {
        if is_command(q, "FUNCTION") && r.text == b"lib1" {
            r.text = b"lib9".to_vec();
        }
    }),
];
