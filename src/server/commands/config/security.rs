//! The CONFIG parameters that concern security.
//!
//! Each one is enforced, or reports what is true of this node and refuses any other value. None is
//! merely stored. Those that are read where they apply (`acl-pubsub-default`, `masterauth`,
//! `tls-replication`, `tls-ca-cert-file`) need no row.

use pontoon_engine::command::table::by_full_name;
use pontoon_net::tls::client::SESSION_CACHE_LEN;

use super::live::{Row, See, fixed, row, yes_no};
use crate::dispatch::is_restricted;
use crate::tls_policy::{Listener, Versions};

pub static ROWS: &[Row] = &[
    row(
        "tls-protocols",
        |x| x.server.live.tls.versions().text().into(),
        // Release 382cf59 stored any text. One that is not valid leaves the default in force.
        |x, v| {
            let versions = Versions::parse(v).unwrap_or_default();
            x.server.live.tls.set_versions(versions);
        },
    ),
    fixed("port", |_| "0".into()),
    fixed("tls-port", |x| x.server.options.port.to_string()),
    fixed("bind", |x| of_listener(x, |l| l.address.to_string())),
    fixed("bind-source-addr", unset),
    fixed("protected-mode", no),
    fixed("requirepass", |x| {
        String::from_utf8_lossy(&x.server.options.password).into_owned()
    }),
    fixed("enable-debug-command", |x| {
        let debug = by_full_name(b"debug");
        yes_no(debug.is_some_and(|debug| !is_restricted(x.server, debug)))
    }),
    fixed("tls-auth-clients", no),
    fixed("tls-cluster", yes),
    fixed("tls-cert-file", |x| {
        of_listener(x, |l| l.files.cert.display().to_string())
    }),
    fixed("tls-key-file", |x| {
        of_listener(x, |l| l.files.key.display().to_string())
    }),
    fixed("tls-key-file-pass", unset),
    fixed("tls-ca-cert-dir", unset),
    fixed("tls-client-cert-file", unset),
    fixed("tls-client-key-file", unset),
    fixed("tls-client-key-file-pass", unset),
    fixed("tls-ciphers", unset),
    fixed("tls-ciphersuites", unset),
    fixed("tls-dh-params-file", unset),
    fixed("tls-prefer-server-ciphers", no),
    fixed("tls-session-caching", yes),
    fixed("tls-session-cache-size", |_| SESSION_CACHE_LEN.to_string()),
    fixed("tls-session-cache-timeout", |x| {
        let listener = x.server.live.tls.listener();
        listener.map_or(0, |l| l.ticket_lifetime_s).to_string()
    }),
];

/// Why CONFIG SET refuses to change a parameter that has no setter.
pub fn refusal(name: &str) -> &'static str {
    match name {
        "port" | "tls-port" => {
            "Unable to listen on this port: the port is set in the node's configuration"
        }
        "tls-cert-file" | "tls-key-file" => {
            "Unable to update TLS configuration: the files are set in the node's configuration"
        }
        "tls-auth-clients" => {
            "client certificates are not supported; use passwords and the allow-list setting"
        }
        "protected-mode" => "protected mode is not supported; use the allow-list setting",
        "bind-source-addr" => "choosing a source address is not supported",
        _ if name.starts_with("tls-") => {
            "Unable to update TLS configuration: Pontoon supports only the current value"
        }
        _ => "this parameter is set in the node's configuration",
    }
}

fn of_listener(x: &See<'_>, get: fn(&Listener) -> String) -> String {
    x.server.live.tls.listener().map(get).unwrap_or_default()
}

fn unset(_: &See<'_>) -> String {
    String::new()
}

fn yes(_: &See<'_>) -> String {
    yes_no(true)
}

fn no(_: &See<'_>) -> String {
    yes_no(false)
}
