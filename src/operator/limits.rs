//! The operator's limits.

use std::time::Duration;

/// The most caches that are reconciled at the same time.
pub(crate) const RECONCILES_MAX: u16 = 8;
/// The requests to reconcile that wait for the controller. Beyond this, watches wait.
pub(crate) const WAKES_QUEUED_MAX: usize = 1024;
/// Changes to a cache's objects within this time cause one pass.
pub(crate) const DEBOUNCE: Duration = Duration::from_millis(100);
/// The longest that one pass over a cache may take.
pub(crate) const PASS_TIMEOUT: Duration = Duration::from_secs(180);
/// The most nodes of one cache, including those that are being replaced.
pub(crate) const NODES_MAX: usize = 6;
/// The volumes that are kept after restores. Beyond this, the oldest is deleted early.
pub(crate) const KEPT_VOLUMES_MAX: usize = 3;
/// The longest text of an event that Kubernetes accepts, in bytes.
pub(crate) const EVENT_LEN_MAX: usize = 1024;
/// The most connections to the probes and metrics.
pub(crate) const HTTP_CONNECTIONS_MAX: usize = 32;
/// The longest password, in bytes.
pub(crate) const PASSWORD_LEN_MAX: usize = 512;
/// The previous passwords that are still valid. Beyond this, the oldest one expires early.
pub(crate) const PREVIOUS_PASSWORDS_MAX: usize = 8;
