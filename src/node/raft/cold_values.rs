//! Lets the keyspace of a tiered service read its cold values from the store.
//!
//! Invariants: the keyspace does not keep the store open. A node that cannot read a value stops,
//! and does not start on the same disk again if that is corrupt.

use std::sync::{Arc, Weak};
use std::time::Duration;

use pontoon_common::{data_dir, memory};
use pontoon_keyspace::rows;
use pontoon_keyspace::tiering::{OnRow, ReadError, ValueStore};
use pontoon_store::point_reads::Tuning;
use pontoon_store::{Error, Store};

/// The memory that the store is tuned for if the node's is unknown, as in a restore.
const DEFAULT_MEMORY_BYTES: u64 = 256 << 20;

pub(crate) fn of(store: &Arc<Store>) -> Arc<dyn ValueStore> {
    Arc::new(ColdValues(Arc::downgrade(store)))
}

/// See [`Store::tune`]. `plan_bytes` is the node's memory, or 0 if that is unknown.
pub(crate) fn tune(store: &Store, plan_bytes: u64) -> Result<bool, Error> {
    let tuning = Tuning {
        memory_bytes: match plan_bytes {
            0 => DEFAULT_MEMORY_BYTES,
            bytes => bytes,
        },
        prefix: rows::lookup_prefix,
    };
    store.tune(tuning)
}

struct ColdValues(Weak<Store>);

impl ColdValues {
    fn read<T>(&self, read: impl FnOnce(&Store) -> Result<T, Error>) -> Result<T, ReadError> {
        let store = self.0.upgrade().ok_or(ReadError::Closed)?;
        read(&store).map_err(|error| match error {
            Error::Stopped(_) => ReadError::Closed,
            Error::Damage { what, .. } => ReadError::Corrupt(what),
            other => ReadError::Io(other.to_string()),
        })
    }
}

impl ValueStore for ColdValues {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        self.read(|store| store.row(row))
    }

    fn scan(&self, first: &[u8], last: &[u8], on_row: &mut OnRow<'_>) -> Result<(), ReadError> {
        self.read(|store| store.scan_prefixes(first, last, on_row))
    }

    fn durable_index(&self) -> u64 {
        let store = self.0.upgrade();
        store.map_or(0, |store| store.durable_index())
    }

    fn request_flush(&self) {
        if let Some(store) = self.0.upgrade() {
            store.request_flush();
        }
    }

    fn fail(&self, error: &ReadError) -> ! {
        // Only a node's own process has a memory plan. Any other caller gets to report the failure.
        assert!(memory::is_planned(), "cold value: cannot read it: {error}");

        // Exit at once, because the caller holds the engine's lock, which an orderly stop needs.
        let advice = "replace the node or restore a backup";
        tracing::error!("cannot read a value from the store: {error}; {advice}");
        if let (ReadError::Corrupt(what), Some(store)) = (error, self.0.upgrade())
            && let Some(dir) = store.root().parent()
        {
            data_dir::mark_corrupt(dir, what);
        }
        std::process::exit(1)
    }

    fn simulated_latency(&self) -> Option<Duration> {
        self.0.upgrade()?.simulated_latency()
    }
}
