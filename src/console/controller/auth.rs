//! Authentication: members sign in with passwords, and API clients present tokens.
//!
//! Invariants:
//! - Secrets are stored only as hashes: Argon2 for passwords, SHA-256 for random tokens.
//! - A sign-in attempt is counted against its address before the password is checked. After too
//!   many failures, that address is blocked for a while.
//! - An address that many users may share, such as a proxy's, is first blocked only for the name
//!   that failed.
//! - An attempt is also counted against the member name, whatever its address. After too many
//!   failures, only addresses from which the member signed in before are accepted, so a distributed
//!   attack cannot lock members out of their usual location.
//! - One password is hashed at a time and the queue is short, so guessing costs at most one core.

mod attempts;
mod external;
mod recheck;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Argon2, PasswordHash};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use pontoon_common::{input, secret};
use pontoon_console_db::Store;
use pontoon_console_db::accounts::tokens::Credential;
use pontoon_console_provisioning::names::{MAIN, hashed};
use pontoon_console_provisioning::{limits, now_ms};
use pontoon_console_service_state::EventLog;
use pontoon_control::model::{Member, Principal, Role, Token};

use crate::proxy::ClientAddress;

/// How long a browser's session lasts.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Number of failed sign-ins within [`ADDRESS_WINDOW`] after which an IP address is blocked.
const ADDRESS_FAILURES_MAX: u32 = 5;
const ADDRESS_WINDOW: Duration = Duration::from_secs(60);
/// Number of failed sign-ins for one member name within [`NAME_WINDOW`] after which only loopback
/// and the addresses that the member has used before may sign in under that name.
const NAME_FAILURES_MAX: u32 = 50;
const NAME_WINDOW: Duration = Duration::from_secs(3600);
/// The name of the administrator account that is created when the console first starts.
pub const OPERATOR: &str = "operator";
/// The name of the file that holds the initial password of the [`OPERATOR`] account.
pub const PASSWORD: &str = "operator-password";
/// The name of the file that holds an administrator's API token.
pub const TOKEN: &str = "token";
/// The minimum length of a password, in characters.
pub const PASSWORD_MIN: usize = 12;
/// The maximum length of a password, which bounds the cost of hashing.
const PASSWORD_MAX: usize = 256;

/// Why a sign-in was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// The name or the password is wrong.
    Wrong,
    /// Too many attempts failed. Holds the seconds until the next attempt is accepted.
    TooMany(u64),
}

/// Limits failed sign-ins and concurrent password checks.
pub(crate) struct LoginThrottle {
    by_address_and_name: attempts::Attempts,
    by_address: Mutex<HashMap<IpAddr, (Instant, u32)>>,
    /// The window start and attempt count for each member name. The key is a hash of the name,
    /// because a submitted name can be arbitrarily long.
    by_name: Mutex<HashMap<u64, (Instant, u32)>>,
    hashing: Semaphore,
    waiting: Semaphore,
    /// The hash that the password is checked against when the member does not exist, so that
    /// response times do not reveal which names exist.
    dummy_hash: String,
}

impl LoginThrottle {
    /// Creates a throttle with no recorded attempts.
    ///
    /// # Errors
    /// Fails if the dummy password hash cannot be computed.
    fn new() -> anyhow::Result<LoginThrottle> {
        Ok(LoginThrottle {
            by_address_and_name: attempts::Attempts::default(),
            by_address: Mutex::default(),
            by_name: Mutex::default(),
            hashing: Semaphore::new(1),
            waiting: Semaphore::new(limits::SIGN_INS_WAITING_MAX),
            dummy_hash: hash(&secret::make())?,
        })
    }

    /// Counts a sign-in attempt against the limits of the client's address.
    fn count_client(&self, client: ClientAddress, name: &str, now: Instant) -> Result<(), Refused> {
        if !client.may_be_shared {
            self.count_address(client.ip, now)?;
        }
        self.by_address_and_name.count(client, name, now)
    }

    /// Subtracts one sign-in attempt from all counters of the client and the member name.
    fn refund_client(&self, client: ClientAddress, name: &str) {
        self.by_address_and_name.refund(client, name);
        self.refund(client.ip, name);
    }

    /// Counts a sign-in attempt against the client's IP address. [`Self::refund`] undoes this if
    /// the sign-in succeeds.
    fn count_address(&self, from: IpAddr, now: Instant) -> Result<(), Refused> {
        let bounds = (
            limits::SIGN_IN_ADDRESSES_MAX,
            ADDRESS_FAILURES_MAX,
            ADDRESS_WINDOW,
        );
        count(&mut self.by_address.lock(), network(from), now, bounds)
    }

    /// Counts a sign-in attempt against the member `name`. If `is_known`, the attempt comes from an
    /// address that is trusted for this member, and is never refused.
    fn count_name(&self, name: &str, is_known: bool, now: Instant) -> Result<(), Refused> {
        let bounds = (limits::SIGN_IN_NAMES_MAX, NAME_FAILURES_MAX, NAME_WINDOW);
        let counted = count(&mut self.by_name.lock(), hash_of(name), now, bounds);
        if is_known { Ok(()) } else { counted }
    }

    /// Clears the failed sign-ins of a member whose password has been reset, so that the member is
    /// no longer blocked.
    pub(crate) fn unblock(&self, name: &str) {
        self.by_name
            .lock()
            .remove(&hash_of(&name.to_ascii_lowercase()));
    }

    /// Subtracts one sign-in attempt from the counters of the IP address and the member name.
    fn refund(&self, from: IpAddr, name: &str) {
        // Resetting the count would let an attacker gain guesses by signing in to their own
        // account.
        if let Some((_, count)) = self.by_address.lock().get_mut(&network(from)) {
            *count = count.saturating_sub(1);
        }
        if let Some((_, count)) = self.by_name.lock().get_mut(&hash_of(name)) {
            *count = count.saturating_sub(1);
        }
    }
}

/// The address to rate-limit by. An IPv6 client controls a whole /64, so only that prefix counts.
pub fn network(from: IpAddr) -> IpAddr {
    match from {
        IpAddr::V4(_) => from,
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) >> 64 << 64).into(),
    }
}

fn hash_of(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes())
}

/// Counts a sign-in attempt for `key`. Refuses the attempt if `key` has reached `attempts_max`
/// within `window`, or if `keys_max` other keys are being tracked.
fn count<K: Eq + std::hash::Hash>(
    attempts: &mut HashMap<K, (Instant, u32)>,
    key: K,
    now: Instant,
    (keys_max, attempts_max, window): (usize, u32, Duration),
) -> Result<(), Refused> {
    if attempts.len() >= keys_max && !attempts.contains_key(&key) {
        attempts.retain(|_, (since, _)| now.duration_since(*since) < window);
        if attempts.len() >= keys_max {
            return Err(Refused::TooMany(window.as_secs()));
        }
    }

    let (since, count) = attempts.entry(key).or_insert((now, 0));
    match window.checked_sub(now.duration_since(*since)) {
        None => (*since, *count) = (now, 0),
        Some(left) if *count >= attempts_max => return Err(Refused::TooMany(left.as_secs() + 1)),
        Some(_) => {}
    }
    *count += 1;
    Ok(())
}

/// Creates the first member and an API token if they are missing, and writes their secrets to
/// owner-only files in `dir`.
///
/// # Errors
/// Fails if a file or the database cannot be written.
pub(crate) fn prepare(store: &Store, dir: &Path) -> anyhow::Result<()> {
    // If the database was lost but the files survived, reuse their secrets.
    let read_secret = |name: &str| {
        let secret = input::read_token(dir.join(name)).ok();
        secret.filter(|secret| !secret.is_empty())
    };
    let write = |name: &str, secret: &str| {
        let path = dir.join(name);
        secret::write(&path, secret).with_context(|| path.display().to_string())
    };

    let is_new = !store.has_accounts()?;
    if is_new {
        let password = match read_secret(PASSWORD) {
            Some(password) => password,
            None => {
                let password = secret::make();
                write(PASSWORD, &password)?;
                password
            }
        };

        let operator = Member {
            name: OPERATOR.into(),
            role: Role::Admin,
        };
        let added = store.add_member(MAIN, &operator, &hash(&password)?, now_ms())?;
        added.map_err(|why| anyhow!(why.0))?;
    }

    if is_new || read_secret(TOKEN).is_none() {
        let existing = read_secret(TOKEN);
        let secret = existing.clone().unwrap_or_else(secret::make);
        let token = Token {
            id: new_token_id(),
            name: "token file".into(),
            role: Role::Admin,
            by: OPERATOR.into(),
            expires_ms: None,
        };
        let hash = hashed(&secret);
        match store.add_token_with(&Credential::TokenFile, MAIN, &token, &hash, now_ms())? {
            Ok(()) if existing.is_none() => write(TOKEN, &secret)?,
            Ok(()) => {}
            // The token limit is reached. Start anyway, because tokens are revoked through the
            // console.
            Err(why) => tracing::error!("cannot create the API token file {TOKEN:?}: {}", why.0),
        }
    }

    store.mark_token_file(&hashed(&read_secret(TOKEN).unwrap_or_default()))
}

/// Generates a token ID.
pub(crate) fn new_token_id() -> String {
    format!("t-{:010x}", rand::random::<u64>() >> 24)
}

/// Hashes a password for storage, with Argon2. This is CPU-intensive.
///
/// # Errors
/// Fails if Argon2 reports an error.
pub(crate) fn hash(password: &str) -> anyhow::Result<String> {
    let hash = Argon2::default().hash_password(password.as_bytes());
    Ok(hash
        .map_err(|e| anyhow!("cannot hash the password: {e}"))?
        .to_string())
}

/// Checks the length of a new password.
///
/// # Errors
/// Fails if the password is too short or too long, with a message that states the allowed length.
pub fn fits(password: &str) -> Result<(), String> {
    let length = password.chars().count();
    if (PASSWORD_MIN..=PASSWORD_MAX).contains(&length) {
        return Ok(());
    }
    Err(format!(
        "a password must have {PASSWORD_MIN} to {PASSWORD_MAX} characters; this one has {length}"
    ))
}

/// Signs users in.
pub struct Authenticator {
    store: Arc<Store>,
    events: Arc<EventLog>,
    pub(crate) throttle: LoginThrottle,
}

impl Authenticator {
    pub(crate) fn new(store: Arc<Store>, events: Arc<EventLog>) -> anyhow::Result<Authenticator> {
        Ok(Authenticator {
            store,
            events,
            throttle: LoginThrottle::new()?,
        })
    }

    /// The member whom a name in the sign-in form stands for. Phone keyboards capitalize a name and
    /// append a space.
    pub fn find_member(&self, name: &str) -> anyhow::Result<Option<Principal>> {
        let typed = input::trim(name);
        let in_lower_case = self.store.member(&typed.to_ascii_lowercase())?;
        let found = self.store.member(typed)?.or(in_lower_case);
        Ok(found.map(|(principal, _)| principal))
    }

    /// Authenticates a sign-in attempt. A refused sign-in is the inner error.
    pub async fn check_client(
        &self,
        client: ClientAddress,
        name: &str,
        password: &str,
    ) -> anyhow::Result<Result<Principal, Refused>> {
        let throttle = &self.throttle;
        // Normalize the name, so that all its spellings share one count of attempts.
        let typed = input::trim(name);
        let name = &typed.to_ascii_lowercase();
        let found = self.find_member(typed)?;
        let member = found
            .as_ref()
            .map_or(typed, |principal| principal.name.as_str());

        // Identify an IPv6 client by its /64 prefix, because it rotates addresses within that prefix.
        let address = network(client.ip).to_string();
        // Loopback is trusted, because the initial password is stored on this machine.
        let is_known =
            !client.is_shared && (client.ip.is_loopback() || self.store.knows(member, &address)?);
        let now = Instant::now();
        let counted = throttle.count_client(client, name, now);
        if let Err(refused) = counted.and_then(|()| throttle.count_name(name, is_known, now)) {
            return Ok(Err(refused));
        }

        let Ok(_queue_slot) = throttle.waiting.try_acquire() else {
            // The password was not checked, so this is not a failed attempt.
            throttle.refund_client(client, name);
            return Ok(Err(Refused::TooMany(1)));
        };
        let _hash_permit = throttle.hashing.acquire().await?;

        // Read the member again: the password may have changed while waiting for the hashing permit.
        let found = self.store.member(member)?;
        let stored = found
            .as_ref()
            .map_or(&throttle.dummy_hash, |(_, hash)| hash);
        let stored = stored.clone();
        let password = password.to_string();
        let verify = tokio::task::spawn_blocking(move || {
            let hash =
                PasswordHash::new(&stored).map_err(|e| anyhow!("corrupt password hash: {e}"))?;
            let matches = password.chars().count() <= PASSWORD_MAX
                && Argon2::default()
                    .verify_password(password.as_bytes(), &hash)
                    .is_ok();
            anyhow::Ok(matches)
        });

        let matches = verify.await??;
        // A password that was replaced during the verification must not start a session.
        match (found, self.store.member(member)?) {
            (Some((_, verified)), Some((principal, current))) if matches && verified == current => {
                throttle.refund_client(client, name);
                self.store.signed_in(&principal.name, &address, now_ms())?;
                Ok(Ok(principal))
            }
            _ => Ok(Err(Refused::Wrong)),
        }
    }
}

/// Creates a browser session and returns the value of its cookie.
///
/// # Errors
/// Fails on a database error.
pub fn begin(store: &Store, principal: &Principal) -> anyhow::Result<String> {
    start_session(store, &principal.name)
}

fn start_session(store: &Store, account: &str) -> anyhow::Result<String> {
    let cookie = secret::make();
    let now = now_ms();
    let until = now + i64::try_from(SESSION_LIFETIME.as_millis())?;
    store.add_session(&hashed(&cookie), &secret::make(), account, now, until)?;
    Ok(cookie)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_member_and_a_token_are_made_once() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("db")).unwrap();
        prepare(&store, dir.path()).unwrap();
        let password = std::fs::read_to_string(dir.path().join(PASSWORD)).unwrap();
        prepare(&store, dir.path()).unwrap();

        let token = std::fs::read_to_string(dir.path().join(TOKEN)).unwrap();
        let principal = store.token(&hashed(token.trim()), 0).unwrap().unwrap();
        assert_eq!(
            (principal.role, principal.org.as_str()),
            (Role::Admin, MAIN)
        );

        let (_, stored) = store.member(OPERATOR).unwrap().unwrap();
        let stored = PasswordHash::new(&stored).unwrap();
        let matches = |p: &str| Argon2::default().verify_password(p.as_bytes(), &stored);
        assert!(matches(password.trim()).is_ok());
        assert!(matches("guess").is_err());

        // Simulate a lost database. The secrets in the surviving files are reused.
        let store = Store::open(&dir.path().join("another")).unwrap();
        prepare(&store, dir.path()).unwrap();
        assert!(store.token(&hashed(token.trim()), 0).unwrap().is_some());
        let again = std::fs::read_to_string(dir.path().join(PASSWORD)).unwrap();
        assert_eq!(again, password);
    }

    #[test]
    fn wrong_passwords_are_counted_by_address() {
        let throttle = LoginThrottle::new().unwrap();
        let (one, other): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let now = Instant::now();
        for _ in 0..ADDRESS_FAILURES_MAX {
            throttle.count_address(one, now).unwrap();
        }
        assert!(matches!(
            throttle.count_address(one, now),
            Err(Refused::TooMany(1..=61))
        ));
        throttle.count_address(other, now).unwrap();
        throttle
            .count_address(one, now + ADDRESS_WINDOW + Duration::from_secs(1))
            .unwrap();

        // A successful sign-in refunds only its own attempt.
        let later = now + ADDRESS_WINDOW * 3;
        for _ in 0..ADDRESS_FAILURES_MAX - 1 {
            throttle.count_address(one, later).unwrap();
        }
        for _ in 0..5 {
            throttle.count_address(one, later).unwrap();
            throttle.refund(one, "ada");
        }
        throttle.count_address(one, later).unwrap();
        assert!(throttle.count_address(one, later).is_err());

        // An IPv6 network counts as one address.
        let host = |n: u16| IpAddr::from([0x2001, 0xdb8, 0, 1, 0, 0, 0, n]);
        for n in 0..ADDRESS_FAILURES_MAX {
            throttle.count_address(host(n as u16), now).unwrap();
        }
        assert!(throttle.count_address(host(99), now).is_err());
    }

    #[test]
    fn wrong_passwords_from_many_addresses_are_counted_together() {
        let throttle = LoginThrottle::new().unwrap();
        let now = Instant::now();
        for _ in 0..NAME_FAILURES_MAX {
            throttle.count_name("ada", false, now).unwrap();
        }
        let refused = throttle.count_name("ada", false, now);
        assert!(matches!(refused, Err(Refused::TooMany(1..=3601))));
        throttle.count_name("ada", true, now).unwrap();
        throttle.count_name("bob", false, now).unwrap();

        throttle.refund(IpAddr::from([10, 0, 0, 1]), "ada");
        throttle.count_name("ada", false, now).unwrap();
        assert!(throttle.count_name("ada", false, now).is_err());
        let later = now + NAME_WINDOW + Duration::from_secs(1);
        throttle.count_name("ada", false, later).unwrap();

        // Only a member's most recent addresses are remembered.
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("db")).unwrap();
        for n in 0..=limits::MEMBER_ADDRESSES_MAX {
            store
                .signed_in("ada", &format!("10.0.0.{n}"), n.into())
                .unwrap();
        }
        let knows = |name: &str, from: &str| store.knows(name, from).unwrap();
        assert!(knows("ada", "10.0.0.1") && !knows("ada", "10.0.0.0") && !knows("bob", "10.0.0.1"));
    }

    #[test]
    fn the_addresses_that_are_counted_are_bounded() {
        let throttle = LoginThrottle::new().unwrap();
        let now = Instant::now();
        let address = |n: usize| IpAddr::from(u32::try_from(n).unwrap().to_be_bytes());
        for n in 0..limits::SIGN_IN_ADDRESSES_MAX {
            throttle.count_address(address(n), now).unwrap();
        }
        let next = address(limits::SIGN_IN_ADDRESSES_MAX);
        assert!(throttle.count_address(next, now).is_err());
        throttle.count_address(address(0), now).unwrap();
        throttle.count_address(next, now + ADDRESS_WINDOW).unwrap();
        assert_eq!(throttle.by_address.lock().len(), 1);
    }
}
