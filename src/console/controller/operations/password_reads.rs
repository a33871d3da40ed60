//! Records who was given a service's password.
//!
//! Invariant: a read is left out only if the same credential has read the same password within the
//! last hour. Clients poll a service, and would otherwise flood the event log.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use pontoon_console_db::PASSWORD_READ;
use pontoon_console_provisioning::names::hashed;
use pontoon_control::model::Overview;

use super::Operations;

const INTERVAL: Duration = Duration::from_secs(3600);
/// The number of reads that are remembered. Beyond it, all are forgotten, and recorded again.
const REMEMBERED_MAX: usize = 50_000;

/// When each read was last recorded, by a hash of the credential and the password.
#[derive(Default)]
pub(crate) struct PasswordReads(Mutex<HashMap<String, Instant>>);

impl PasswordReads {
    /// Returns whether to record a read.
    fn admit(&self, read: String, now: Instant) -> bool {
        let mut reads = self.0.lock();
        if reads.get(&read).is_some_and(|at| now < *at + INTERVAL) {
            return false;
        }

        if reads.len() >= REMEMBERED_MAX {
            reads.clear();
        }
        reads.insert(read, now);
        true
    }
}

impl Operations {
    /// Records that the caller gets the password in `overview`, if it has one.
    pub fn note_password_read(&self, overview: &Overview) {
        let Some(connection) = &overview.connection else {
            return;
        };

        let id = &overview.service.id;
        let caller = format!("{} {:?}", self.who.name, self.credential);
        let read = hashed(&format!("{id} {caller} {}", connection.password));
        if self.console.password_reads.admit(read, Instant::now()) {
            self.note(Some(id), PASSWORD_READ, "the service's password was read");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_recorded_again_after_an_hour() {
        let reads = PasswordReads::default();
        let start = Instant::now();

        assert!(reads.admit("ada".into(), start));
        assert!(reads.admit("bob".into(), start));
        assert!(!reads.admit("ada".into(), start + INTERVAL / 2));
        assert!(reads.admit("ada".into(), start + INTERVAL));
    }
}
