//! Tracks which services answer HTTP requests.
//!
//! Invariant: a service without a primary keeps its last known state, so that its connection
//! details do not change during a failover.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::changes::Changes;

/// The services whose setting `http` is known to be on.
pub struct HttpServices {
    changes: Changes,
    ids: Mutex<BTreeSet<String>>,
}

impl HttpServices {
    pub(crate) fn new(changes: Changes) -> HttpServices {
        HttpServices {
            changes,
            ids: Mutex::default(),
        }
    }

    pub fn is_enabled(&self, id: &str) -> bool {
        self.ids.lock().contains(id)
    }

    pub fn set(&self, id: &str, is_enabled: bool) {
        let has_changed = if is_enabled {
            self.ids.lock().insert(id.into())
        } else {
            self.ids.lock().remove(id)
        };
        if has_changed {
            self.changes.notify();
        }
    }
}
