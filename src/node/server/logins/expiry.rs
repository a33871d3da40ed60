//! Closes the connections whose certificate or token is no longer valid, whatever they are doing.
//!
//! Invariant: a certificate is watched by the node that has the TLS connection. A token is watched
//! by the node that runs the session, because only that node sees its renewals.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pontoon_common::background;

use super::certificates::{Policy, Presented};
use super::now_s;
use super::tokens::Validity;
use crate::clients::Client;
use crate::{Server, Session};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The seconds for which a session outlives its token, so that a renewal under way still counts.
const GRACE_S: u64 = 1;

pub(super) async fn watch(server: Weak<Server>) {
    while let Some(server) = server.upgrade() {
        let logins = &server.live.logins;
        let _ = tokio::time::timeout(CHECK_INTERVAL, logins.changed.notified()).await;
        close_invalid_tokens(&server);

        let policy = logins.certificates.load_full();
        let due = due_certificates(&server, &policy);
        if !due.is_empty() {
            let server = server.clone();
            let _ = background::blocking(move || verify_again(&server, &policy, due)).await;
        }
    }
}

fn close(server: &Server, client: &Client, reason: &dyn std::fmt::Display) {
    tracing::debug!(addr = client.addr, "connection closed: {reason}");
    server.live.logins.closed_sessions.fetch_add(1, Relaxed);
    server.clients.disconnect(client);
}

/// Closes a session that has outlived its token as a subscriber, once it no longer is one. The next
/// check would come too late for the commands that follow in the same pipeline.
pub(crate) fn end_subscriber_grace(server: &Server, session: &mut Session) {
    if let Validity::Token { expires_s, .. } = session.client.credentials.validity()
        && session.subscriptions.count() == 0
        && now_s() >= expires_s.saturating_add(GRACE_S)
    {
        server.live.logins.closed_sessions.fetch_add(1, Relaxed);
        session.closing = true;
    }
}

fn close_invalid_tokens(server: &Server) {
    let logins = &server.live.logins;
    let subscriber_grace_s = logins.subscriber_grace_s.load(Relaxed);
    let now_s = now_s();

    let has_token = |client: &Client| client.credentials.validity() != Validity::Unlimited;
    for client in server.clients.select(has_token) {
        // A session that returns from the primary brings its validity before it counts as local.
        let about = client.about.lock();
        let is_local = !about.relayed;
        let is_subscriber = about.all_subscriptions() > 0 && !client.resp3() && !client.is_http();
        drop(about);
        let Validity::Token { expires_s, rule } = client.credentials.validity() else {
            continue;
        };

        let grace_s = GRACE_S + if is_subscriber { subscriber_grace_s } else { 0 };
        if is_local && now_s >= expires_s.saturating_add(grace_s) {
            close(server, &client, &"its token has expired");
        } else if is_local && !logins.keys.verifier.load().has_rule(rule) {
            close(server, &client, &"its token rule was removed");
        }
    }
}

/// The clients whose certificate has expired, or was verified under an earlier policy.
fn due_certificates(server: &Server, policy: &Policy) -> Vec<(Arc<Client>, Presented)> {
    let now_s = now_s();
    let is_due = |client: &Client| {
        let presented = client.credentials.certificate.lock();
        let presented = presented.as_deref();
        presented.is_some_and(|own| own.version < policy.version || own.expires_s < now_s)
    };

    let with_certificate = |client: Arc<Client>| {
        let presented = client.credentials.certificate.lock().as_deref()?.clone();
        Some((client, presented))
    };
    let due = server.clients.select(is_due).into_iter();
    due.filter_map(with_certificate).collect()
}

fn verify_again(server: &Server, policy: &Policy, mut due: Vec<(Arc<Client>, Presented)>) {
    // Revocations come first, because checking thousands of signatures takes a while.
    due.retain(|(client, presented)| {
        let is_revoked = policy.trust.is_revoked(&presented.chain);
        if is_revoked {
            close(server, client, &"its certificate has been revoked");
        }
        !is_revoked
    });

    let mut results = HashMap::new();
    for (client, Presented { chain, .. }) in due {
        // The next pass starts at once, and may have newer revocations.
        if server.live.logins.certificates.load().version != policy.version {
            return;
        }

        let result = results.entry(chain);
        match result.or_insert_with_key(|chain| policy.trust.verify(chain, now_s())) {
            Ok(expires_s) => {
                if let Some(presented) = &mut *client.credentials.certificate.lock() {
                    presented.version = policy.version;
                    presented.expires_s = *expires_s;
                }
            }
            Err(refusal) => close(server, &client, refusal),
        }
    }
}
