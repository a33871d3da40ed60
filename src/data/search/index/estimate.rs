//! Estimates the size of a complete index, by indexing a sample of the keys.
//!
//! Clients wait meanwhile, so the sample stays small if there is room for much more than the
//! estimate, and large documents count by their length alone.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Index;
use crate::host::Scan;
use crate::limits::LOCKED_WORK_MAX;
use crate::schema::Schema;

/// The sample ends at the first of these limits.
const SAMPLE_KEYS: u32 = 2000;
const SAMPLE_DOCUMENTS: usize = 128;
const SAMPLE_BYTES: usize = 1 << 20;
const SAMPLE_TIME: Duration = Duration::from_millis(100);
/// It also ends at this many documents, if there is room for `AMPLE_ROOM` times the estimate.
const SAMPLE_DOCUMENTS_MIN: usize = 16;
const AMPLE_ROOM: usize = 4;

impl Index {
    pub(crate) fn estimate_bytes(
        schema: Arc<Schema>,
        source: &dyn Scan,
        has_room: &dyn Fn(usize) -> bool,
    ) -> usize {
        let started = Instant::now();
        let mut sample = Index::new(schema);
        let empty = sample.bytes;
        let mut visited = 0_u32;
        let mut large_bytes = 0_usize;
        let mut estimate = empty;

        let cursor = source.scan_while(0, &mut |key| {
            visited += 1;
            if sample.schema.covers(key)
                && let Err(effort) = sample.synchronize(key, source, false, LOCKED_WORK_MAX)
            {
                large_bytes += effort.growth().unsigned_abs();
            }
            let scale = source.key_count() as f64 / f64::from(visited);
            estimate = sample.extrapolate(empty, scale) + (large_bytes as f64 * scale) as usize;

            let documents = sample.documents.len();
            let is_full =
                documents >= SAMPLE_DOCUMENTS || sample.bytes + large_bytes >= empty + SAMPLE_BYTES;
            let fits_easily =
                documents >= SAMPLE_DOCUMENTS_MIN && has_room(estimate.saturating_mul(AMPLE_ROOM));
            !is_full && !fits_easily && visited < SAMPLE_KEYS && started.elapsed() < SAMPLE_TIME
        });

        if cursor == 0 {
            return sample.bytes + large_bytes;
        }
        estimate
    }

    /// The size at `scale` times the documents. `empty` is the size without any.
    fn extrapolate(&self, empty: usize, scale: f64) -> usize {
        // Most words of a small sample are new, but a vocabulary soon stops growing.
        let vocabulary: usize = self.texts().map(|(_, text)| text.vocabulary_bytes()).sum();
        let growing = self.bytes.saturating_sub(empty + vocabulary) as f64;
        empty + (growing * scale + vocabulary as f64 * scale.sqrt()) as usize
    }
}
