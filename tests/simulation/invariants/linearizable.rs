//! Every key's history is linearizable: there is an order of its operations that explains each
//! reply.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::linearizability::{self, Verdict};
use crate::model::Operation;

pub(crate) fn check(histories: &BTreeMap<String, Vec<Operation>>, violations: &mut Vec<String>) {
    for (key, history) in histories {
        // The deadline never passes, because simulated time does not advance here. Only the size of
        // the checker's state cache limits the search.
        match linearizability::check(history, Instant::now() + Duration::from_secs(60)) {
            Verdict::Linearizable => {}
            Verdict::Undecided => {
                violations.push(format!("linearizable: {key} could not be decided"))
            }
            Verdict::Violation(v) => {
                let mut text = format!(
                    "linearizable: {key} is not linearizable: {} of {} replies explained, then held {:?}:",
                    v.explained,
                    history.len(),
                    v.held.as_deref().map(String::from_utf8_lossy)
                );
                for operation in v.blocked.iter().take(6) {
                    text += &format!("\n    {operation}");
                }
                violations.push(text);
            }
        }
    }
}
