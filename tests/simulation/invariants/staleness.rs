//! Bounded staleness: a read at a standby reflects every write that was acknowledged at least the
//! staleness limit before the read was sent.

use crate::multi_key::{MultiKeyHistory, STALENESS_LIMIT};

pub(super) fn check(multi_key: &MultiKeyHistory, violations: &mut Vec<String>) {
    let bound = STALENESS_LIMIT.as_nanos() as u64;
    for (call, value) in &multi_key.standby_reads {
        let due = |(end, _): &&(u64, i64)| *end + bound <= *call;
        let least = multi_key.increments.iter().filter(due).map(|c| c.1).max();
        if least.is_some_and(|least| *value < least) {
            violations.push(format!(
                "fresh: a standby read {value}, and {} was acknowledged more than {STALENESS_LIMIT:?} before",
                least.unwrap_or_default()
            ));
        }
    }
}
