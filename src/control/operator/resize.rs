//! Decides when a change of `spec.memory` is applied to the nodes.
//!
//! Invariants: the memory limit is never reduced below what the data needed when last measured. An
//! increase that Kubernetes cannot schedule can be reverted even while there is no primary.

use pontoon_config::{MAXMEMORY_PERCENT, maxmemory};

use crate::pods::MEMORY;
use crate::reconcile::Pass;

/// `State::needed_mib` is rounded up to a multiple of 1/`STEPS` of the node's memory, so that small
/// changes in the data size do not rewrite the state ConfigMap.
const STEPS: u64 = 16;

fn fits(memory_mib: u64, bytes: u64) -> bool {
    bytes <= maxmemory(memory_mib, MAXMEMORY_PERCENT)
}

impl Pass<'_> {
    /// Adopts the memory size in the spec, unless it is less than the data needs.
    pub(crate) fn adopt_memory(&mut self) {
        self.note_needed_memory();
        let wanted = self.cache.spec.size(self.plan).memory_mib;
        let has_data = self.state.nodes.iter().any(|node| node.has_data());
        if wanted >= self.state.memory_mib || !has_data {
            self.state.memory_mib = wanted;
            return;
        }

        let needed = self.state.needed_mib;
        let is_blocked = self
            .observed
            .objects
            .values()
            .any(|objects| self.is_blocked(objects));
        self.state.memory_mib = match self.observed.primary() {
            Some(primary) if wanted >= needed || fits(wanted, primary.used_memory) => wanted,
            Some(_) => self.state.memory_mib,
            None if is_blocked => wanted.max(needed).min(self.state.memory_mib),
            // Wait for a primary before shrinking: the data may have grown since it was measured.
            None => return,
        };

        if self.state.memory_mib != wanted {
            // The amount in use is left out, so that the text does not change with each write.
            self.problems.push(format!(
                "the data does not fit into {wanted} MiB of memory, which holds {} MiB of data; \
                 the nodes keep {} MiB until you delete data or raise spec.memory",
                maxmemory(wanted, MAXMEMORY_PERCENT) >> 20,
                self.state.memory_mib
            ));
        }
    }

    fn note_needed_memory(&mut self) {
        let Some(primary) = self.observed.primary() else {
            return;
        };
        let annotated = self.observed.objects[&primary.id].annotation(MEMORY);
        let current = annotated
            .and_then(|mib| mib.parse().ok())
            .unwrap_or(self.state.memory_mib);

        // If no smaller size fits, use the current one, even if a full cache is slightly over its
        // limit.
        let mut sizes = (1..STEPS).map(|step| current * step / STEPS);
        self.state.needed_mib = sizes
            .find(|size| fits(*size, primary.used_memory))
            .unwrap_or(current);
    }
}
