//! The CONFIG parameters that concern security.
//!
//! No security parameter is accepted and then ignored. Each one is either enforced, or is read-only
//! and reports the node's actual behavior. `acl-pubsub-default`, `masterauth`, `tls-replication`
//! and `tls-ca-cert-file` are not listed here, because the code that uses them reads their stored
//! text directly.

use pontoon_engine::command::table::by_full_name;
use pontoon_net::tls::client::SESSION_CACHE_LEN;

use super::live::{ReadContext, Row, fixed, row, yes_no};
use crate::dispatch::is_restricted;
use crate::tls_policy::{Listener, Versions};

pub(super) static ROWS: &[Row] = &[
    row(
        "tls-protocols",
        |ctx| ctx.server.live.tls.versions().text().into(),
        // Release 0.1.0 stored this value without validating it, so fall back to the default if it
        // is invalid.
        |ctx, value| {
            let versions = value.parse::<Versions>().unwrap_or_default();
            ctx.server.live.tls.set_versions(versions);
        },
    ),
    fixed("port", |_| "0".into()),
    fixed("tls-port", |ctx| ctx.server.options.port.to_string()),
    fixed("bind", |ctx| {
        of_listener(ctx, |listener| listener.address.to_string())
    }),
    fixed("bind-source-addr", unset),
    fixed("protected-mode", no),
    fixed("requirepass", |ctx| {
        String::from_utf8_lossy(&ctx.server.options.password).into_owned()
    }),
    fixed("enable-debug-command", |ctx| {
        let debug = by_full_name(b"debug");
        yes_no(debug.is_some_and(|debug| !is_restricted(ctx.server, debug)))
    }),
    fixed("tls-auth-clients", no),
    fixed("tls-cluster", yes),
    fixed("tls-cert-file", |ctx| {
        of_listener(ctx, |listener| listener.files.cert.display().to_string())
    }),
    fixed("tls-key-file", |ctx| {
        of_listener(ctx, |listener| listener.files.key.display().to_string())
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
    fixed("tls-session-cache-timeout", |ctx| {
        let listener = ctx.server.live.tls.listener();
        listener
            .map_or(0, |listener| listener.ticket_lifetime_s)
            .to_string()
    }),
];

/// Returns the reason that CONFIG SET gives for refusing to change a parameter that has no setter.
pub(super) fn refusal(name: &str) -> &'static str {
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

fn of_listener(ctx: &ReadContext<'_>, get: fn(&Listener) -> String) -> String {
    ctx.server.live.tls.listener().map(get).unwrap_or_default()
}

fn unset(_: &ReadContext<'_>) -> String {
    String::new()
}

fn yes(_: &ReadContext<'_>) -> String {
    yes_no(true)
}

fn no(_: &ReadContext<'_>) -> String {
    yes_no(false)
}
