//! Acquires and renews the import lease (`REPLCONF IMPORT`), which keeps other imports out of the
//! service and can suspend its key expiry.
//!
//! **Invariant**: dropping a [`Lease`] releases it. If the importer dies or hangs, the lease
//! expires at the service.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

use pontoon_psync::Conn;
use pontoon_psync::import_lease::{BUSY, LEASE_TTL};
use pontoon_resp::Value;

use super::heartbeat::Heartbeat;
use crate::import::loader::is_fatal;

const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The time between attempts while an earlier import's lease runs out.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// An import's exclusive lease on the service. It has no effect if the service grants no leases.
pub(crate) struct Lease {
    id: String,
    heartbeat: Mutex<Option<Heartbeat>>,
    suspends_expiry: bool,
    unapplied: AtomicU64,
}

impl Lease {
    /// Acquires the lease over a connection that is used for nothing else.
    pub(crate) fn acquire(mut conn: Conn, suspend_expiry: bool) -> anyhow::Result<Lease> {
        let mut lease = Lease {
            id: rand::random::<u32>().to_string(),
            heartbeat: Mutex::new(None),
            suspends_expiry: false,
            unapplied: AtomicU64::new(0),
        };

        let deadline = Instant::now() + LEASE_TTL + RENEW_INTERVAL;
        let id = lease.id.as_bytes();
        let suspend = [b'0' + u8::from(suspend_expiry)];
        loop {
            conn.queue(&[b"REPLCONF", b"IMPORT", b"BEGIN", id, &suspend]);
            conn.send()?;
            let Value::Error(error) = conn.reply()? else {
                break;
            };

            if is_fatal(&error) {
                bail!("the service refuses the import: {error}");
            }
            if !error.starts_with(BUSY) {
                if suspend_expiry {
                    eprintln!(
                        "warning: the service cannot suspend key expiry ({error}); a key whose \
                         life is extended at the last moment may be lost"
                    );
                }
                return Ok(lease);
            }

            ensure!(
                Instant::now() < deadline,
                "another import into this service is running; stop it first"
            );
            std::thread::sleep(RETRY_INTERVAL);
        }

        let renew = ["REPLCONF", "IMPORT", "RENEW", &lease.id, "0"].map(String::from);
        *lease.heartbeat() = Some(Heartbeat::start(conn, renew.into(), RENEW_INTERVAL));
        lease.suspends_expiry = suspend_expiry;
        Ok(lease)
    }

    fn heartbeat(&self) -> MutexGuard<'_, Option<Heartbeat>> {
        self.heartbeat
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_granted(&self) -> bool {
        self.heartbeat().is_some()
    }

    pub(crate) fn suspends_expiry(&self) -> bool {
        self.suspends_expiry
    }

    /// Renews the lease, and fails if it has lapsed. Also sends `unapplied`, the number of keys and
    /// changes that were not imported, which the service shows in INFO.
    pub(crate) fn confirm(&self, service: &mut Conn, unapplied: u64) -> anyhow::Result<()> {
        self.unapplied.store(unapplied, Relaxed);
        if self.is_granted() {
            let id = self.id.as_bytes();
            let count = unapplied.to_string();
            service.ask(&[b"REPLCONF", b"IMPORT", b"RENEW", id, count.as_bytes()])?;
        }
        Ok(())
    }

    pub(crate) fn release(&self) {
        if let Some(heartbeat) = self.heartbeat().take() {
            let id = self.id.as_bytes();
            let count = self.unapplied.load(Relaxed).to_string();
            heartbeat.finish(&[b"REPLCONF", b"IMPORT", b"END", id, count.as_bytes()]);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.release();
    }
}
