//! AUTH and HELLO with a signed token in place of the password.
//!
//! The request is postponed until `verifier` has checked its token, and then runs with the result.
//!
//! Invariants: a secret that is taken for a token is never compared with a password afterwards, and
//! a result counts only under the rules and keys that have produced it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use pontoon_engine::command::acl::Users;
use pontoon_login::token::{self, Accepted, Refusal, TOKEN_LEN_MAX, Verifier};

use super::{Credentials, now_s};
use crate::{Server, Session};

/// How long a login with an unknown signing key waits for the issuer's current keys.
const KEYS_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiting login is tried again, unless it is woken earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How long a session's login lasts. It moves between nodes with the session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Validity {
    #[default]
    Unlimited,
    /// Until the Unix time `expires_s`, and while the rule with this id exists.
    Token { expires_s: u64, rule: u64 },
}

impl Credentials {
    pub(crate) fn validity(&self) -> Validity {
        *self.validity.lock()
    }

    pub(crate) fn set_validity(&self, validity: Validity) {
        *self.validity.lock() = validity;
    }

    /// Frees the token of a request that has moved to another node.
    pub(crate) fn forget_check(&self) {
        *self.check.lock() = None;
    }
}

/// One verification of a token.
pub(super) struct Check {
    pub verifier: Arc<Verifier>,
    pub name: Bytes,
    pub token: Bytes,
    pub result: OnceLock<Result<Accepted, Refusal>>,
    /// When the request first tried this token.
    started: Instant,
    /// The round of fetches that the check has requested, because it lacked a key.
    round: OnceLock<u64>,
}

impl Check {
    fn is_for(&self, name: &[u8], token: &[u8]) -> bool {
        self.name == bounded(name) && self.token == bounded(token)
    }

    /// Whether the issuer's current keys are on their way, and may make the token valid.
    fn awaits_keys(&self, server: &Server) -> bool {
        let keys = &server.live.logins.keys;
        matches!(self.result.get(), Some(Err(refusal)) if refusal.needs_keys())
            && self.started.elapsed() < KEYS_TIMEOUT
            && !keys.has_finished(*self.round.get_or_init(|| keys.request_round()))
    }
}

/// The start of an argument, which is long enough to be refused if the whole argument would be.
fn bounded(argument: &[u8]) -> &[u8] {
    let argument = argument.trim_ascii();
    &argument[..argument.len().min(TOKEN_LEN_MAX + 1)]
}

/// Whether the secret of `AUTH name secret` counts as a token.
pub(crate) fn is_token(server: &Server, users: &Users, name: &[u8], secret: &[u8]) -> bool {
    let verifier = server.live.logins.keys.verifier.load();
    // A user without a rule may have a password that only looks like a token.
    !verifier.is_empty()
        && token::is_token(secret)
        && (verifier.has_user(name) || users.login(name, secret).is_none())
}

/// Starts to verify a token if necessary. Returns when to ask again, or `None` once it is verified.
pub(crate) fn verify(
    server: &Server,
    session: &Session,
    name: &[u8],
    token: &[u8],
) -> Option<Instant> {
    let logins = &server.live.logins;
    let verifier = logins.keys.verifier.load_full();
    let now = Instant::now();

    let mut slot = session.client.credentials.check.lock();
    let earlier = slot.as_ref().filter(|check| check.is_for(name, token));
    if let Some(check) = earlier {
        let is_current = Arc::ptr_eq(&check.verifier, &verifier);
        if check.result.get().is_none() || is_current && check.awaits_keys(server) {
            return Some(now + RETRY_INTERVAL);
        }
        if is_current {
            return None;
        }
    }

    let check = Arc::new(Check {
        verifier,
        name: Bytes::copy_from_slice(bounded(name)),
        token: Bytes::copy_from_slice(bounded(token)),
        result: OnceLock::new(),
        started: earlier.map_or(now, |check| check.started),
        round: earlier.map(|check| check.round.clone()).unwrap_or_default(),
    });
    let is_renewal = session.client.credentials.validity() != Validity::Unlimited;
    logins.verifier.push(&check, &session.client, is_renewal);
    *slot = Some(check);
    Some(now + RETRY_INTERVAL)
}

/// Returns the user that a verified token signs in as, and for how long. `None` if the token has
/// not been verified.
pub(crate) fn outcome(
    session: &Session,
    users: &Users,
    name: &[u8],
    token: &[u8],
) -> Option<Result<(Bytes, Validity), Refusal>> {
    let check = session.client.credentials.check.lock().clone()?;
    let accepted = match check.result.get().filter(|_| check.is_for(name, token))? {
        Ok(accepted) => accepted,
        Err(refusal) => return Some(Err(*refusal)),
    };

    // The result may be left over from a HELLO that has failed for another reason.
    let expires_s = accepted.expires_s;
    if expires_s <= now_s() {
        return Some(Err(Refusal::Expired));
    }

    let enabled = accepted.users.iter().filter_map(|&(ref name, rule)| {
        let user = users.get(name.as_bytes()).filter(|user| user.enabled)?;
        Some((user.name.clone(), Validity::Token { expires_s, rule }))
    });
    // A renewal keeps its user, even if the token matches an earlier rule too.
    let is_renewal = session.client.credentials.validity() != Validity::Unlimited;
    let current = session.login.identity.user();
    let chosen = enabled.min_by_key(|(user, _)| !(is_renewal && user == current));
    Some(chosen.ok_or(Refusal::User))
}
