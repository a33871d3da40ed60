//! No acknowledged write is lost: at the end, each list has every acknowledged element, and each
//! counter is at least the sum of its acknowledged increments. Linearizability implies this, but
//! this check reports the lost write directly.

use std::collections::BTreeMap;

use crate::model::{Op, Operation, Reply};

pub(super) fn check(histories: &BTreeMap<String, Vec<Operation>>, violations: &mut Vec<String>) {
    for (key, history) in histories {
        let last_read = history
            .iter()
            .filter_map(|o| match &o.reply {
                Some(Reply::Read(value)) => Some((o.call, value)),
                _ => None,
            })
            .max_by_key(|(call, _)| *call);
        let Some((call, value)) = last_read else {
            continue;
        };

        let text = String::from_utf8_lossy(value.as_deref().unwrap_or_default()).into_owned();
        let acknowledged = history.iter().filter(|o| o.reply.is_some() && o.end < call);
        let mut sum = 0;
        for operation in acknowledged {
            match &operation.op {
                Op::Push(element) => {
                    let element = String::from_utf8_lossy(element);
                    let count = text.split_inclusive(' ').filter(|e| *e == element).count();
                    if count != 1 {
                        violations.push(format!(
                            "acknowledged: {key} has {count} times what was acknowledged once: {operation}"
                        ));
                    }
                }
                Op::Add(by) => sum += by,
                _ => {}
            }
        }

        if sum > 0 && text.parse::<i64>().unwrap_or(0) < sum {
            violations.push(format!(
                "acknowledged: {key} is {text} at the end, and {sum} was acknowledged"
            ));
        }
    }
}
