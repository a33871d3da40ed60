//! The terms of the lease that `pontoon import` takes with `REPLCONF IMPORT`. The importer and the
//! server (`server/replicaof/lease.rs`) must agree on them.

use std::time::Duration;

/// How long a lease lasts without a renewal.
pub const LEASE_TTL: Duration = Duration::from_secs(10);
/// The error code with which a second import is refused.
pub const BUSY: &str = "IMPORTBUSY";
