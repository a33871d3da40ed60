//! Backups of the console's services: takes them on schedule and on request, verifies them, keeps
//! them for the plan's retention period, and restores from them.
//!
//! A service has one backup in progress at a time, taken from a standby if one is healthy. Client
//! requests never wait for a backup. Each cluster ID that a service has had is a timeline with its
//! own archive. A restore starts a new timeline; an old one is never continued.

mod backups;
mod choice;
mod copies;
mod damage;
mod database;
pub mod deletion;
mod interruptions;
mod job;
mod listing;
mod master_key;
mod ownership;
pub mod pending_forks;
mod platform;
pub mod quorum_loss;
mod replaced;
mod restore;
mod retention;
pub mod schedule;
mod shards;
mod stopped;
#[doc(hidden)]
pub mod testing;
mod timelines;
mod turns;
mod window;

pub use backups::{
    Archives, Backups, GRACE_DAYS, GRACE_MS, MASTER_KEY, Read, adopt_archive, database_key,
    verify_in,
};
pub use choice::{Resolved, RestoreOption};
pub use listing::{Listing, UnreadableTimeline};
pub use master_key::{
    accept_master_key, ensure_database_has_no_key, ensure_store_has_no_key, is_key_in_use,
};
pub use window::{FullBackup, RecoveryWindow, Verification};
