//! Logins without a password: by a client certificate, or by a signed token in AUTH.
//!
//! Both end in an ordinary ACL user. This file keeps the policy that the service's settings
//! describe, and `documents` parses those. `certificates` and `tokens` sign clients in, `verifier`
//! checks tokens on its own thread, `keys` fetches the issuers' keys, and `expiry` closes
//! connections.
//!
//! Invariant: a session that has signed in this way is closed once its certificate or token would
//! no longer be accepted.

pub(crate) mod certificates;
pub(crate) mod documents;
mod expiry;
mod keys;
pub(crate) mod tokens;
mod verifier;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::Notify;

use pontoon_engine::command::args::is;
use pontoon_engine::command::{Args, CommandError};
use pontoon_login::certificates::Authorities;
use pontoon_settings::Setting;

use crate::Server;
use crate::stats::wall_us;
pub(crate) use expiry::end_subscriber_grace;
use keys::Fetch;
pub(crate) use keys::key_errors;

pub(crate) const AUTH_CLIENTS: &Setting = Setting::declared("tls-auth-clients");
const USER_FIELD: &Setting = Setting::declared("tls-auth-clients-user");
pub(crate) const CLIENT_CA: &Setting = Setting::declared("tls-client-ca");
const CLIENT_CRL: &Setting = Setting::declared("tls-client-crl");
pub(crate) const TOKEN_RULES: &Setting = Setting::declared("token-rules");
const SUBSCRIBER_GRACE: &Setting = Setting::declared("token-subscriber-grace");

/// The stored settings, by name.
type Settings = BTreeMap<String, String>;

/// A node's state for these logins.
#[derive(Default)]
pub(crate) struct Logins {
    pub certificates: ArcSwap<certificates::Policy>,
    sources: Mutex<certificates::Sources>,
    keys: keys::Keys,
    verifier: verifier::Queue,
    subscriber_grace_s: AtomicU64,
    /// Signals that some sessions may have become invalid.
    changed: Notify,
    /// When a refused certificate was last logged, in Unix seconds.
    refusal_logged_s: AtomicU64,
    pub unknown_names: AtomicU64,
    pub refused_certificates: AtomicU64,
    pub closed_sessions: AtomicU64,
    pub fetch_errors: AtomicU64,
}

/// What a client has signed in with.
#[derive(Default)]
pub(crate) struct Credentials {
    certificate: Mutex<Option<Box<certificates::Presented>>>,
    /// The client has connected while this node was loading, and may have had outdated settings.
    is_provisional: AtomicBool,
    validity: Mutex<tokens::Validity>,
    /// The token of the AUTH that waits to run.
    check: Mutex<Option<Arc<tokens::Check>>>,
}

impl Logins {
    /// Applies the service's settings. The caller holds the engine's lock, or the node is starting.
    pub(crate) fn adopt(&self, server: &Server, settings: &Settings) {
        let grace_s = SUBSCRIBER_GRACE.read(settings);
        self.subscriber_grace_s.store(grace_s, Relaxed);
        certificates::adopt(server, settings);
        keys::adopt(server, settings);
    }

    /// Returns why `tls-auth-clients` and `tls-client-ca` cannot have these values.
    pub(crate) fn conflict(&self, mode: &str, authorities: &str) -> Option<&'static str> {
        if mode != "no" && authorities.is_empty() {
            return Some(
                "client certificates need a CA; set tls-client-ca, or set tls-auth-clients to no",
            );
        }

        let cluster = Authorities::from_der(self.sources.lock().cluster_ca.clone()).ok()?;
        let parsed = documents::AUTHORITIES.parse(authorities);
        let is_shared = (*parsed).as_ref().ok()?.overlaps(&cluster);
        is_shared.then_some(
            "tls-client-ca contains the cluster's own CA, whose certificates belong to the nodes; \
             use a separate CA for clients",
        )
    }
}

/// Starts the background work of a node that has a TLS listener.
pub fn spawn_tasks(server: &Arc<Server>, fetch: Fetch) {
    certificates::read_cluster_ca(server);
    tokio::spawn(certificates::follow_cluster_ca(Arc::downgrade(server)));
    tokio::spawn(expiry::watch(Arc::downgrade(server)));
    tokio::spawn(keys::refresh(Arc::downgrade(server), fetch));
}

/// The node's own wall clock, as certificates and tokens carry Unix times.
fn now_s() -> u64 {
    wall_us() / 1_000_000
}

pub(crate) const TOKEN_IN_MULTI: CommandError =
    CommandError::new("ERR a token cannot be used inside a transaction; send AUTH before MULTI");

/// Returns the user name and password of a well-formed AUTH or HELLO. If HELLO has several AUTH
/// options, the last one is used.
pub(crate) fn credentials<'a>(name: &str, args: Args<'a>) -> Option<(&'a [u8], &'a [u8])> {
    match (name, args) {
        ("auth", [_, password]) => Some((b"default", password)),
        ("auth", [_, user, password]) => Some((user, password)),
        ("hello", _) => {
            // Walk through the options, because a user or a client name can itself be `auth`.
            let mut options = args.get(2..)?;
            let mut found = None;
            loop {
                options = match options {
                    [option, user, password, rest @ ..] if is(option, "auth") => {
                        found = Some((*user, *password));
                        rest
                    }
                    [option, _, rest @ ..] if is(option, "setname") => rest,
                    _ => return found,
                };
            }
        }
        _ => None,
    }
}
