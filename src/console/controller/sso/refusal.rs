//! The reasons to refuse a single sign-on, and the limit on the events that record them.
//!
//! Invariant: a refusal's text contains no code, token or secret, and no free text from a request.

use std::collections::HashMap;
use std::net::IpAddr;

use parking_lot::Mutex;

use crate::auth;

/// The maximum length of an OAuth error code that is shown.
const ERROR_CODE_LEN_MAX: usize = 40;
/// The maximum length of a failure's cause in an event, in characters.
const CAUSE_LEN_MAX: usize = 500;
/// The number of refusals per minute that are recorded for one address.
const EVENTS_PER_ADDRESS_MAX: u32 = 5;
/// The number of addresses per minute whose refusals are recorded.
const ADDRESSES_MAX: usize = 100;

/// Why a single sign-on failed. The text is shown to a user who has not signed in.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error(
        "invalid state: this sign-in was started in another browser, without cookies, or before \
         the console restarted"
    )]
    State,
    #[error("this sign-in took too long")]
    TimedOut,
    #[error("this sign-in was already used")]
    Replayed,
    #[error("the identity provider refused the sign-in ({0})")]
    Denied(String),
    #[error("wrong issuer: the response is not from the configured identity provider")]
    Issuer,
    #[error("wrong audience: the ID token was issued for another application")]
    Audience,
    #[error("wrong nonce: the ID token belongs to another sign-in")]
    Nonce,
    #[error("invalid signature: the ID token is not signed with a key of the identity provider")]
    Signature,
    #[error("the ID token has expired, or the clock of the console or the provider is wrong")]
    Expired,
    #[error(
        "the identity provider did not send the claim {0:?} as a string, a list of strings or an object"
    )]
    Groups(String),
    #[error("the identity provider is unreachable or sent an invalid response")]
    Provider(anyhow::Error),
}

impl Refusal {
    /// Whether this answer to a refresh withdraws the user's access, as opposed to a failure of the
    /// provider or a mistake in the console's configuration.
    pub(crate) fn ends_access(&self) -> bool {
        match self {
            Refusal::Denied(code) => {
                ["invalid_grant", "access_denied", "interaction_required"].contains(&code.as_str())
            }
            Refusal::Groups(_) => true,
            _ => false,
        }
    }

    /// The refusal for an OAuth error code, such as `access_denied`.
    pub fn denied(code: &str) -> Refusal {
        let is_code = (1..=ERROR_CODE_LEN_MAX).contains(&code.len())
            && code.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        let code = if is_code { code } else { "unknown error" };
        Refusal::Denied(code.into())
    }

    /// The text for the event log, which may name internal hosts.
    pub(crate) fn with_cause(&self) -> String {
        let Refusal::Provider(cause) = self else {
            return self.to_string();
        };
        let cause = format!("{cause:#}").replace(char::is_control, " ");
        format!("{self}: {cause:.CAUSE_LEN_MAX$}")
    }
}

impl From<anyhow::Error> for Refusal {
    fn from(cause: anyhow::Error) -> Refusal {
        Refusal::Provider(cause)
    }
}

/// Keeps anonymous requests from flooding the event log. It never blocks a sign-in.
#[derive(Default)]
pub(super) struct EventThrottle(Mutex<Window>);

#[derive(Default)]
struct Window {
    minute: i64,
    counts: HashMap<IpAddr, u32>,
}

impl EventThrottle {
    /// Counts a refusal, and returns whether to record it.
    pub(super) fn admit(&self, from: IpAddr, now_ms: i64) -> bool {
        let mut window = self.0.lock();
        let minute = now_ms / 60_000;
        if window.minute != minute {
            window.minute = minute;
            window.counts.clear();
        }
        if window.counts.len() >= ADDRESSES_MAX {
            return false;
        }

        let count = window.counts.entry(auth::network(from)).or_default();
        *count += 1;
        *count <= EVENTS_PER_ADDRESS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_code_is_repeated() {
        let text = |code: &str| Refusal::denied(code).to_string();
        assert!(text("access_denied").ends_with("(access_denied)"));
        assert!(text("Call 555-0100").ends_with("(unknown error)"));
    }

    #[test]
    fn events_are_limited_by_address_and_minute() {
        let throttle = EventThrottle::default();
        let noisy = IpAddr::from([10, 0, 0, 1]);
        for _ in 0..EVENTS_PER_ADDRESS_MAX {
            assert!(throttle.admit(noisy, 0));
        }
        assert!(!throttle.admit(noisy, 0));
        assert!(throttle.admit(IpAddr::from([10, 0, 0, 2]), 0));
        assert!(throttle.admit(noisy, 60_000));
    }
}
