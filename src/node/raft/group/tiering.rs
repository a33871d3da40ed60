//! The background tasks of a tiered service, which run on every data node.

use std::sync::Arc;

use pontoon_common::background;
use pontoon_engine::tiering;

use super::Group;
use super::sweep::ticks;
use crate::cold_values;

impl Group {
    pub(super) async fn maintain_tiering(self: Arc<Self>) {
        tokio::join!(
            tiering::background::maintain(&self.engine),
            tiering::background::sweep_dead_rows(&self.engine),
            self.tune_store(),
        );
    }

    /// Tunes the store for point reads as soon as the service becomes tiered.
    async fn tune_store(&self) {
        let mut interval = ticks();
        loop {
            interval.tick().await;
            let plan_bytes = {
                let core = self.engine.locked().await;
                tiering::may_have_cold_keys(&core).then(|| tiering::options(&core).plan_bytes)
            };
            let Some(plan_bytes) = plan_bytes else {
                continue;
            };

            // After a failure the store has stopped, and reports that by itself.
            let store = self.store.clone();
            let tuned = background::blocking(move || cold_values::tune(&store, plan_bytes)).await;
            if !matches!(tuned, Ok(Ok(false))) {
                return;
            }
        }
    }
}
