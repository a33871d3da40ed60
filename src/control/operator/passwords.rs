//! The passwords of a cache's default user, as they are recorded in the Secret `NAME-keys`.
//!
//! Invariants: a new password is published to clients only after the cluster accepts it. The period
//! in which the previous password stays valid (`spec.passwordOverlapSeconds`) starts at that point.
//!
//! This module only computes the changes; `configure` sends them to the primary.

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

use pontoon_common::secret;

use crate::limits::{PASSWORD_LEN_MAX, PREVIOUS_PASSWORDS_MAX};
use crate::owned::{Data, OwnSecret};

/// The key of the passwords in the Secret `NAME-keys`.
pub(crate) const KEY: &str = "passwords.json";

/// The passwords of one cache.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Passwords {
    /// The password that clients are given.
    pub published: String,
    /// A new password, which is published once the cluster accepts it.
    pending: Option<String>,
    /// Earlier passwords with their expiry in Unix seconds, oldest first.
    previous: Vec<(String, i64)>,
    /// The last value of the annotation that requests a rotation.
    rotation: String,
    /// The ID of the cluster that has been configured to accept exactly `published` and `previous`.
    applied_to: String,
    /// Whether the other region of a pair has replaced `published`, so that this password must not
    /// be accepted again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_revoked: bool,
}

/// Reads and validates the password in the Secret that `spec.passwordSecret` names.
pub(crate) fn from_secret(data: &Data) -> anyhow::Result<String> {
    let text = data.get("password").context("it has no key password")?;
    // Strip the byte order mark and the line ending that editors and `echo` add.
    let password = text
        .trim_start_matches('\u{feff}')
        .trim_end_matches(['\r', '\n']);
    let is_text = !password.contains(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER);
    ensure!(
        is_text && (1..=PASSWORD_LEN_MAX).contains(&password.len()),
        "the password must be one line of text with 1 to {PASSWORD_LEN_MAX} bytes"
    );
    Ok(password.into())
}

impl Passwords {
    pub(crate) fn read(keys: &OwnSecret) -> Passwords {
        // If the record is unreadable, a new password is generated.
        serde_json::from_str(keys.get(KEY)).unwrap_or_default()
    }

    pub(crate) fn write(&self, keys: &mut OwnSecret) {
        keys.set(KEY, serde_json::json!(self));
    }

    /// Requests a change to the password `chosen` by the user. Without one, generates a password if
    /// there is none yet, or if the rotation annotation has a new value.
    pub(crate) fn request(&mut self, chosen: Option<String>, rotation: Option<&String>) {
        let rotates = rotation.is_some_and(|rotation| *rotation != self.rotation);
        self.rotation = rotation.unwrap_or(&self.rotation).clone();
        let needs_one = rotates || self.published.is_empty();
        let Some(wanted) = chosen.or_else(|| needs_one.then(secret::make)) else {
            return;
        };
        if self.published.is_empty() {
            self.published.clone_from(&wanted);
        }
        self.pending = Some(wanted).filter(|wanted| *wanted != self.published);
    }

    /// Marks the rotation annotation as handled. Returns whether it had a new value.
    pub(crate) fn skip_rotation(&mut self, rotation: Option<&String>) -> bool {
        let new = rotation.filter(|rotation| **rotation != self.rotation);
        self.rotation = new.unwrap_or(&self.rotation).clone();
        new.is_some()
    }

    /// Updates the record of a standby region, whose source decides which passwords are accepted.
    /// If the cache is promoted, a password that this replaces is valid until `expiry`.
    pub(crate) fn follow(
        &mut self,
        cluster: &str,
        is_accepted: impl Fn(&str) -> bool,
        expiry: i64,
    ) {
        if let Some(new) = self.pending.take_if(|new| is_accepted(new)) {
            self.previous.retain(|(password, _)| *password != new);
            let old = std::mem::replace(&mut self.published, new);
            self.previous.push((old, expiry));
        }
        self.previous.retain(|(password, _)| is_accepted(password));
        self.applied_to = cluster.into();
    }

    pub(crate) fn is_applied_to(&self, cluster: &str) -> bool {
        self.applied_to == cluster
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns the passwords that `cluster` must accept now, and the state to record once it does.
    /// Returns `None` if the cluster's passwords are up to date.
    pub(crate) fn next(
        &self,
        cluster: &str,
        overlap_s: u32,
        now: i64,
    ) -> Option<(Vec<String>, Self)> {
        let mut next = self.clone();
        next.previous.retain(|(_, expiry)| now < *expiry);
        let has_expired = next.previous.len() < self.previous.len();
        let is_settled = !has_expired || self.is_revoked;
        if is_settled && !self.is_pending() && self.is_applied_to(cluster) {
            return None;
        }

        if let Some(new) = next.pending.take() {
            next.previous.retain(|(password, _)| *password != new);
            let old = std::mem::replace(&mut next.published, new);
            // Keep the old password even if `overlap_s` is 0: it must work until the next reconcile
            // pass has published the new one.
            next.previous.push((old, now + i64::from(overlap_s)));
        }

        if std::mem::take(&mut next.is_revoked) {
            next.previous.clear();
        }
        let excess = next.previous.len().saturating_sub(PREVIOUS_PASSWORDS_MAX);
        next.previous.drain(..excess);
        next.applied_to = cluster.into();

        let previous = next.previous.iter().map(|(password, _)| password);
        let accepted = previous.chain([&next.published]).cloned().collect();
        Some((accepted, next))
    }

    /// Returns the event message for the change from `self` to `next`, or `None` if no password was
    /// changed or has expired.
    pub(crate) fn change(&self, next: &Passwords, overlap_s: u32) -> Option<String> {
        if self.published != next.published {
            Some(format!(
                "password changed; the previous one stays valid for {overlap_s} s"
            ))
        } else {
            (next.previous.len() < self.previous.len()).then(|| "previous password expired".into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_accepted_before_it_is_published_and_after_it_is_replaced() {
        let mut passwords = Passwords::default();
        passwords.request(Some("old".into()), None);
        let (accepted, mut passwords) = passwords.next("c-1", 60, 0).unwrap();
        assert_eq!(accepted, ["old"]);
        assert!(passwords.next("c-1", 60, 0).is_none());

        passwords.request(Some("new".into()), None);
        assert_eq!(passwords.published, "old");
        let (accepted, passwords) = passwords.next("c-1", 60, 1000).unwrap();
        assert_eq!(accepted, ["old", "new"]);
        assert_eq!(passwords.published, "new");
        assert!(passwords.next("c-1", 60, 1059).is_none());
        assert_eq!(
            passwords.next("restored", 60, 1059).unwrap().0,
            ["old", "new"]
        );
        assert_eq!(passwords.next("c-1", 60, 1060).unwrap().0, ["new"]);
    }

    #[test]
    fn a_standby_publishes_only_what_its_source_has_set() {
        let mut passwords = Passwords::default();
        passwords.request(Some("old".into()), None);
        passwords.request(Some("new".into()), None);
        passwords.follow("c-1", |password| password == "old", 60);
        assert_eq!(passwords.published, "old");

        passwords.follow("c-1", |_| true, 60);
        assert_eq!(passwords.published, "new");
        assert!(passwords.next("c-1", 60, 59).is_none());
        assert_eq!(passwords.next("c-1", 60, 60).unwrap().0, ["new"]);
    }

    #[test]
    fn a_password_that_the_other_region_has_replaced_does_not_return() {
        let mut passwords = Passwords::default();
        passwords.request(Some("old".into()), None);
        passwords.follow("c-1", |_| false, 60);
        passwords.is_revoked = true;
        assert!(passwords.next("c-1", 60, 0).is_none());

        passwords.request(Some("current".into()), None);
        assert_eq!(passwords.next("c-1", 60, 0).unwrap().0, ["current"]);
    }

    #[test]
    fn each_new_value_of_the_annotation_rotates_once() {
        let mut passwords = Passwords::default();
        let mut rotates = |value: Option<&str>| {
            passwords.request(None, value.map(String::from).as_ref());
            passwords.pending.take().is_some()
        };
        let values = [Some("1"), Some("1"), Some("2"), None, Some("2")];
        assert_eq!(values.map(&mut rotates), [false, false, true, false, false]);
    }

    #[test]
    fn a_line_end_is_not_part_of_a_password() {
        let read = |text: &str| from_secret(&[("password".into(), text.into())].into()).ok();
        for text in ["a b", "a b\n", "\u{feff}a b\r\n"] {
            assert_eq!(read(text).as_deref(), Some("a b"));
        }
        assert_eq!([read("\n"), read("a\nb")], [None, None]);
    }
}
