//! Checks each reply about a document. A write is confirmed once it has been acknowledged, or a
//! read has shown it. Each violation is reported under one of these names:
//!
//! - `linearizable`: a read or a search must find every write that was confirmed before it was
//!   sent. The final reads thereby show that no confirmed write was lost or undone.
//! - `fresh`: the same for a READONLY connection, after the staleness limit.
//! - `gate`: a write must be committed before it is confirmed. `invariants/gate.rs` checks this,
//!   which also exposes an index that still has an undone write.
//! - `whole`: a document must be exactly the result of the writes that it lists, and a search must
//!   return no other document.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use pontoon_resp::Value;

use super::requests::Probe;
use crate::clients::Observations;

/// The number of the first write. It is also a mark, so it is above those of the other workloads.
const FIRST_WRITE: u64 = 1_000_000_000;

#[derive(Default)]
pub(crate) struct History {
    pub index_created_at: Option<Instant>,
    /// When each write was first confirmed.
    pub confirmed: BTreeMap<u64, Instant>,
    /// Number of searches that had to find a write.
    pub searches: u64,
    sent: u64,
}

impl History {
    /// The numbers of all writes so far, whatever their outcome.
    pub(super) fn writes(&self) -> Range<u64> {
        FIRST_WRITE..FIRST_WRITE + self.sent
    }

    pub(super) fn next_write(&mut self) -> u64 {
        let write = self.writes().end;
        self.sent += 1;
        write
    }
}

/// Records that a reply, which `source` describes, has shown a write to a synchronous client.
pub(super) fn confirm(observed: &mut Observations, write: u64, source: &'static str) {
    let confirmed = &mut observed.documents.confirmed;
    confirmed.entry(write).or_insert_with(Instant::now);
    observed.received_marks.push((write, source));
}

/// One attempt to find a write.
pub(super) struct Read {
    pub write: u64,
    pub probe: Probe,
    pub sent_at: Instant,
    /// How old the data in the reply may be.
    pub staleness: Duration,
}

impl Read {
    /// Records what the reply shows and any violation. Returns whether the write was found.
    pub(super) fn check(&self, reply: &Value, observed: &mut Observations) -> bool {
        let write = self.write;
        let name = self.probe.name();
        let Some(found) = self.probe.finds(write, reply) else {
            let text = reply.as_bytes().map(String::from_utf8_lossy);
            let text = text.map_or_else(|| format!("{reply:?}"), String::from);
            let violation = format!("whole: {name} for write {write} returned {text}");
            observed.violations.push(violation);
            return false;
        };

        let confirmed_at = observed.documents.confirmed.get(&write);
        let is_due = confirmed_at.is_some_and(|at| *at + self.staleness < self.sent_at);
        let is_search = matches!(self.probe, Probe::Search | Probe::Count | Probe::Aggregate);
        observed.documents.searches += u64::from(is_due && is_search);

        if is_due && !found {
            let invariant = if self.staleness.is_zero() {
                "linearizable"
            } else {
                "fresh"
            };
            let violation = format!("{invariant}: {name} missed the confirmed write {write}");
            observed.violations.push(violation);
        }

        // A Bloom filter has false positives, so it confirms nothing.
        if found && self.probe != Probe::Filter {
            confirm(observed, write, name);
        }
        found
    }
}
