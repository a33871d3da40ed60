//! Exponential backoff.

use std::time::Duration;

/// Returns the delay before the next retry: `first`, doubled once for each of the earlier
/// `failures`, and capped at `max`.
pub fn doubling(first: Duration, max: Duration, failures: u32) -> Duration {
    first.saturating_mul(2u32.saturating_pow(failures)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit() {
        let first = Duration::from_secs(1);
        let max = Duration::from_secs(10);
        let delays = [0, 1, 3, 4, u32::MAX].map(|n| doubling(first, max, n).as_secs());
        assert_eq!(delays, [1, 2, 8, 10, 10]);
    }
}
