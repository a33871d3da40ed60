//! The operator's limits.

use std::time::Duration;

/// Maximum number of caches that are reconciled concurrently.
pub(crate) const RECONCILES_MAX: u16 = 8;
/// Maximum number of queued reconcile requests. While the queue is full, the watches block.
pub(crate) const WAKES_QUEUED_MAX: usize = 1024;
/// Changes to a cache's objects within this time are combined into one reconcile pass.
pub(crate) const DEBOUNCE: Duration = Duration::from_millis(100);
/// Time limit for one reconcile pass over a cache.
pub(crate) const PASS_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum number of nodes in one cache, including those that are being replaced.
pub(crate) const NODES_MAX: usize = 6;
/// Maximum number of old volumes kept after restores. If there are more, the oldest is deleted
/// early.
pub(crate) const KEPT_VOLUMES_MAX: usize = 3;
/// Maximum length in bytes of an event's text that Kubernetes accepts.
pub(crate) const EVENT_LEN_MAX: usize = 1024;
/// Maximum number of concurrent connections to the probe and metrics endpoint.
pub(crate) const HTTP_CONNECTIONS_MAX: usize = 32;
/// Maximum length of a password, in bytes.
pub(crate) const PASSWORD_LEN_MAX: usize = 512;
/// Maximum number of previous passwords that stay valid. If there are more, the oldest expires
/// early.
pub(crate) const PREVIOUS_PASSWORDS_MAX: usize = 8;
