//! Authentication: members sign in with passwords, and API clients present tokens.
//!
//! Invariants:
//! - Secrets are stored only as hashes: Argon2 for passwords, SHA-256 for random tokens.
//! - A sign-in attempt is counted against its address before the password is checked. After too
//!   many failures, that address is blocked for a while.
//! - An attempt is also counted against the member name, whatever its address. After too many
//!   failures, only addresses from which the member signed in before are accepted, so a distributed
//!   attack cannot lock members out of their usual location.
//! - One password is hashed at a time and the queue is short, so guessing costs at most one core.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Argon2, PasswordHash};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use pontoon_common::{input, secret};
use pontoon_control::model::{Member, Principal, Role, Token};

use super::db::Store;
use super::{Console, now_ms};
use crate::limits;

/// How long a browser's session lasts.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Failed sign-ins from one address within [`ADDRESS_WINDOW`] that block the address.
const ADDRESS_FAILURES_MAX: u32 = 5;
const ADDRESS_WINDOW: Duration = Duration::from_secs(60);
/// Failed sign-ins for one name within [`NAME_WINDOW`] that block addresses new to that name.
const NAME_FAILURES_MAX: u32 = 50;
const NAME_WINDOW: Duration = Duration::from_secs(3600);
/// The first member's name.
pub const OPERATOR: &str = "operator";
/// The file of their password, as it was made.
pub const PASSWORD: &str = "operator-password";
/// The file of an administrator's API token.
pub const TOKEN: &str = "token";
/// The first organization.
pub const MAIN: &str = "main";
/// The least characters of a password that a member chooses.
pub const PASSWORD_MIN: usize = 12;
/// The most, so that hashing is bounded.
const PASSWORD_MAX: usize = 256;

/// Why nobody was let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// The name or the password is wrong.
    Wrong,
    /// Too many were wrong; seconds until the next is looked at.
    TooMany(u64),
}

/// Counts wrong passwords and bounds how many are looked at.
pub struct LoginThrottle {
    wrong: Mutex<HashMap<IpAddr, (Instant, u32)>>,
    /// By the name's hash: anything can be typed there.
    names: Mutex<HashMap<u64, (Instant, u32)>>,
    one: Semaphore,
    waiting: Semaphore,
    /// What is verified where there is no such member, so that both take as long.
    nobody: String,
}

impl LoginThrottle {
    /// A guard that has seen nobody.
    ///
    /// # Errors
    /// When nothing can be hashed.
    pub fn new() -> anyhow::Result<LoginThrottle> {
        Ok(LoginThrottle {
            wrong: Mutex::default(),
            names: Mutex::default(),
            one: Semaphore::new(1),
            waiting: Semaphore::new(limits::SIGN_INS_WAITING_MAX),
            nobody: hash(&secret::make())?,
        })
    }

    /// Counts an attempt from `from`, which is taken back where it was right.
    fn attempt(&self, from: IpAddr, now: Instant) -> Result<(), Refused> {
        let bounds = (
            limits::SIGN_IN_ADDRESSES_MAX,
            ADDRESS_FAILURES_MAX,
            ADDRESS_WINDOW,
        );
        count(&mut self.wrong.lock(), network(from), now, bounds)
    }

    /// Counts an attempt for `name`, likewise. Whom `is_known` says to be where they signed in before is let through.
    fn attempt_for(&self, name: &str, is_known: bool, now: Instant) -> Result<(), Refused> {
        let bounds = (limits::SIGN_IN_NAMES_MAX, NAME_FAILURES_MAX, NAME_WINDOW);
        let counted = count(&mut self.names.lock(), hash_of(name), now, bounds);
        if is_known { Ok(()) } else { counted }
    }

    /// The attempt is taken back, where the address and where the name are counted.
    fn right(&self, from: IpAddr, name: &str) {
        // Whoever has an account of their own does not get others' guesses back by it.
        if let Some((_, count)) = self.wrong.lock().get_mut(&network(from)) {
            *count = count.saturating_sub(1);
        }
        if let Some((_, count)) = self.names.lock().get_mut(&hash_of(name)) {
            *count = count.saturating_sub(1);
        }
    }
}

/// Whoever has one IPv6 address has all of its /64.
pub fn network(from: IpAddr) -> IpAddr {
    match from {
        IpAddr::V4(_) => from,
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) >> 64 << 64).into(),
    }
}

fn hash_of(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes())
}

/// Counts one more for `key`, unless it has `most` within `window`, or `keys` others are counted.
fn count<K: Eq + std::hash::Hash>(
    all: &mut HashMap<K, (Instant, u32)>,
    key: K,
    now: Instant,
    (keys, most, window): (usize, u32, Duration),
) -> Result<(), Refused> {
    if all.len() >= keys && !all.contains_key(&key) {
        all.retain(|_, (since, _)| now.duration_since(*since) < window);
        if all.len() >= keys {
            return Err(Refused::TooMany(window.as_secs()));
        }
    }
    let (since, count) = all.entry(key).or_insert((now, 0));
    match window.checked_sub(now.duration_since(*since)) {
        None => (*since, *count) = (now, 0),
        Some(left) if *count >= most => return Err(Refused::TooMany(left.as_secs() + 1)),
        Some(_) => {}
    }
    *count += 1;
    Ok(())
}

/// Makes the first member's password and a token where there are none yet, in files of `dir` that only its owner reads.
///
/// # Errors
/// When a file or the store cannot be written.
pub fn prepare(store: &Store, dir: &Path) -> anyhow::Result<()> {
    // A database that is new while the files are not was lost: what they say holds again.
    let kept = |name: &str| {
        let secret = input::read_token(dir.join(name)).ok();
        secret.filter(|secret| !secret.is_empty())
    };
    let write = |name: &str, secret: &str| {
        let path = dir.join(name);
        secret::write(&path, secret).with_context(|| path.display().to_string())
    };
    let new = store.members(MAIN)?.is_empty();
    if new {
        let password = match kept(PASSWORD) {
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
        let made = store.add_member(MAIN, &operator, &hash(&password)?, now_ms())?;
        made.map_err(|why| anyhow!(why.0))?;
    }
    if new || kept(TOKEN).is_none() {
        let known = kept(TOKEN);
        let secret = known.clone().unwrap_or_else(secret::make);
        let token = Token {
            id: new_token_id(),
            name: "token file".into(),
            role: Role::Admin,
            by: OPERATOR.into(),
            expires_ms: None,
        };
        match store.add_token(MAIN, &token, &hashed(&secret), now_ms())? {
            Ok(()) if known.is_none() => write(TOKEN, &secret)?,
            Ok(()) => {}
            // Others are removed by a console that runs.
            Err(why) => tracing::error!("cannot create the API token file {TOKEN:?}: {}", why.0),
        }
    }
    Ok(())
}

/// An id for a new token.
pub fn new_token_id() -> String {
    format!("t-{:010x}", rand::random::<u64>() >> 24)
}

/// A random secret as it is stored.
pub fn hashed(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

/// A password as it is stored. Takes a core for a while.
///
/// # Errors
/// When it cannot be hashed.
pub fn hash(password: &str) -> anyhow::Result<String> {
    let hash = Argon2::default().hash_password(password.as_bytes());
    Ok(hash
        .map_err(|e| anyhow!("cannot hash the password: {e}"))?
        .to_string())
}

/// Whether a member may have that password; what would be right where not.
///
/// # Errors
/// For people.
pub fn fits(password: &str) -> Result<(), String> {
    let length = password.chars().count();
    if (PASSWORD_MIN..=PASSWORD_MAX).contains(&length) {
        return Ok(());
    }
    Err(format!(
        "a password must have {PASSWORD_MIN} to {PASSWORD_MAX} characters; this one has {length}"
    ))
}

/// Checks a member's password, which came from `from`.
///
/// # Errors
/// When the store fails.
pub async fn check(
    console: &Arc<Console>,
    from: IpAddr,
    name: &str,
    password: &str,
) -> anyhow::Result<Result<Principal, Refused>> {
    let guard = &console.guard;
    // Phones capitalize a name and add a space. All spellings share one count of attempts.
    let typed = input::trim(name);
    let name = &typed.to_ascii_lowercase();
    let found = console.store.member(typed)?.or(console.store.member(name)?);
    let member = found.as_ref().map_or(typed, |(who, _)| who.name.as_str());
    // Addresses within an IPv6 network change by themselves.
    let at = network(from).to_string();
    // This machine is where the first password is.
    let is_known = from.is_loopback() || console.store.knows(member, &at)?;
    let now = Instant::now();
    let counted = guard.attempt(from, now);
    if let Err(refused) = counted.and_then(|()| guard.attempt_for(name, is_known, now)) {
        return Ok(Err(refused));
    }
    let Ok(_place) = guard.waiting.try_acquire() else {
        // It was not looked at, so it was not wrong.
        guard.right(from, name);
        return Ok(Err(Refused::TooMany(1)));
    };
    let _one = guard.one.acquire().await?;
    // Read again, because the password may have changed during the wait.
    let found = console.store.member(member)?;
    let stored = found.as_ref().map_or(&guard.nobody, |(_, hash)| hash);
    let stored = stored.clone();
    let password = password.to_string();
    let verify = tokio::task::spawn_blocking(move || {
        let hash = PasswordHash::new(&stored).map_err(|e| anyhow!("corrupt password hash: {e}"))?;
        let right = password.chars().count() <= PASSWORD_MAX
            && Argon2::default()
                .verify_password(password.as_bytes(), &hash)
                .is_ok();
        anyhow::Ok(right)
    });
    match (found, verify.await??) {
        (Some((who, _)), true) => {
            guard.right(from, name);
            console.store.signed_in(&who.name, &at, now_ms())?;
            Ok(Ok(who))
        }
        _ => Ok(Err(Refused::Wrong)),
    }
}

/// Begins a browser's session: the cookie's value.
///
/// # Errors
/// When the store fails.
pub fn begin(store: &Store, who: &Principal) -> anyhow::Result<String> {
    let cookie = secret::make();
    let now = now_ms();
    let until = now + i64::try_from(SESSION_LIFETIME.as_millis())?;
    store.add_session(&hashed(&cookie), &secret::make(), &who.name, now, until)?;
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
        let who = store.token(&hashed(token.trim()), 0).unwrap().unwrap();
        assert_eq!((who.role, who.org.as_str()), (Role::Admin, MAIN));
        let (_, stored) = store.member(OPERATOR).unwrap().unwrap();
        let stored = PasswordHash::new(&stored).unwrap();
        let right = |p: &str| Argon2::default().verify_password(p.as_bytes(), &stored);
        assert!(right(password.trim()).is_ok());
        assert!(right("guess").is_err());
        // The database is lost, and the files are not.
        let store = Store::open(&dir.path().join("another")).unwrap();
        prepare(&store, dir.path()).unwrap();
        assert!(store.token(&hashed(token.trim()), 0).unwrap().is_some());
        let again = std::fs::read_to_string(dir.path().join(PASSWORD)).unwrap();
        assert_eq!(again, password);
    }

    #[test]
    fn wrong_passwords_are_counted_by_address() {
        let guard = LoginThrottle::new().unwrap();
        let (one, other): (IpAddr, IpAddr) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let now = Instant::now();
        for _ in 0..ADDRESS_FAILURES_MAX {
            guard.attempt(one, now).unwrap();
        }
        assert!(matches!(
            guard.attempt(one, now),
            Err(Refused::TooMany(1..=61))
        ));
        guard.attempt(other, now).unwrap();
        guard
            .attempt(one, now + ADDRESS_WINDOW + Duration::from_secs(1))
            .unwrap();
        // One who is right takes back that attempt, and nobody else's.
        let later = now + ADDRESS_WINDOW * 3;
        for _ in 0..ADDRESS_FAILURES_MAX - 1 {
            guard.attempt(one, later).unwrap();
        }
        for _ in 0..5 {
            guard.attempt(one, later).unwrap();
            guard.right(one, "ada");
        }
        guard.attempt(one, later).unwrap();
        assert!(guard.attempt(one, later).is_err());
        // An IPv6 network counts as one address.
        let host = |n: u16| IpAddr::from([0x2001, 0xdb8, 0, 1, 0, 0, 0, n]);
        for n in 0..ADDRESS_FAILURES_MAX {
            guard.attempt(host(n as u16), now).unwrap();
        }
        assert!(guard.attempt(host(99), now).is_err());
    }

    #[test]
    fn wrong_passwords_from_many_addresses_are_counted_together() {
        let guard = LoginThrottle::new().unwrap();
        let now = Instant::now();
        for _ in 0..NAME_FAILURES_MAX {
            guard.attempt_for("ada", false, now).unwrap();
        }
        let refused = guard.attempt_for("ada", false, now);
        assert!(matches!(refused, Err(Refused::TooMany(1..=3601))));
        guard.attempt_for("ada", true, now).unwrap();
        guard.attempt_for("bob", false, now).unwrap();
        guard.right(IpAddr::from([10, 0, 0, 1]), "ada");
        guard.attempt_for("ada", false, now).unwrap();
        assert!(guard.attempt_for("ada", false, now).is_err());
        let later = now + NAME_WINDOW + Duration::from_secs(1);
        guard.attempt_for("ada", false, later).unwrap();
        // Where a member was is remembered, of the newest few addresses.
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
        let guard = LoginThrottle::new().unwrap();
        let now = Instant::now();
        let address = |n: usize| IpAddr::from(u32::try_from(n).unwrap().to_be_bytes());
        for n in 0..limits::SIGN_IN_ADDRESSES_MAX {
            guard.attempt(address(n), now).unwrap();
        }
        let next = address(limits::SIGN_IN_ADDRESSES_MAX);
        assert!(guard.attempt(next, now).is_err());
        guard.attempt(address(0), now).unwrap();
        guard.attempt(next, now + ADDRESS_WINDOW).unwrap();
        assert_eq!(guard.wrong.lock().len(), 1);
    }
}
