//! A standby's answer holds everything that was acknowledged longer ago than the bound when it was asked for.

use crate::multi_key::{STALE, Together};

pub fn look(together: &Together, wrong: &mut Vec<String>) {
    let bound = STALE.as_nanos() as u64;
    for (call, value) in &together.looks {
        let due = |(end, _): &&(u64, i64)| *end + bound <= *call;
        let least = together.counted.iter().filter(due).map(|c| c.1).max();
        if least.is_some_and(|least| *value < least) {
            wrong.push(format!(
                "fresh: a standby read {value}, and {} was acknowledged more than {STALE:?} before",
                least.unwrap_or_default()
            ));
        }
    }
}
