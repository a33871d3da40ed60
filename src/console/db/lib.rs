//! The console's persistent state, in one SQLite file.
//!
//! Invariants:
//! - Desired state is on disk (`synchronous=FULL`) before a request is acknowledged, so a console
//!   that was killed resumes the work.
//! - Observed state, such as the nodes' statuses, is not stored.
//! - Migrations are append-only, and each runs in one transaction.

pub mod accounts;
mod destinations;
mod erasure;
mod events;
pub mod forks;
mod kubernetes;
mod primary_changes;
pub mod resharding;
mod secrets;
pub mod shards;
mod store;
mod timelines;
mod tombstones;

pub use accounts::Denied;
pub use destinations::{DeliveryRecord, DeliveryStatus, DestinationRow};
pub use events::{Delivery, DetailedEvent, EventFilter};
pub use pontoon_backup::key::DatabaseKey;
pub use primary_changes::Marker;
pub use secrets::{IMPORT_SOURCE, STANDBY_INVITATION};
pub use store::{ALERT, ARCHIVED, COMMAND, NewEvent, PASSWORD_READ, SIGN_IN, Store, automatic};
pub use tombstones::{ALERT_RULES, ENCRYPTED_DISKS, JOBS, Tombstone};
