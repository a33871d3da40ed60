//! Keeps a task that fails in the same way again and again from reporting each failure.

use std::collections::HashMap;

use pontoon_backup::events::LastFailure;

use crate::error::Error;

/// The last failure of each periodic task, kept so that a recurring failure is reported only once.
#[derive(Default)]
pub struct TaskFailures(HashMap<&'static str, LastFailure>);

impl TaskFailures {
    /// Records a task's result, and returns the text to report if it is a new failure.
    pub fn record(&mut self, context: &'static str, result: Result<(), Error>) -> Option<String> {
        let Err(error) = result else {
            self.0.remove(context);
            return None;
        };
        let last = self.0.entry(context).or_default();
        last.record(format!("{context}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recurring_failure_is_reported_once() {
        let mut failures = TaskFailures::default();
        let full = |at: u32| Err(Error::Conflict(format!("no room at {at}")));
        let message = failures.record("it cannot be kept", full(7)).unwrap();
        assert_eq!(message, "it cannot be kept: no room at 7");
        assert_eq!(failures.record("it cannot be kept", full(8)), None);
        assert!(failures.record("another cannot", full(8)).is_some());
        assert_eq!(failures.record("it cannot be kept", Ok(())), None);
        assert!(failures.record("it cannot be kept", full(9)).is_some());
    }
}
