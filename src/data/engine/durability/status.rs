//! Statistics on asynchronous writes, for INFO and the metrics. They do not affect behaviour.

use super::Durability;
use crate::EngineState;
use crate::state::InFlight;

/// The length of a sampling period. The reported peak lag covers the last two periods.
const PEAK_PERIOD_US: u64 = 10_000_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Status {
    /// The service's durability mode. It is reported as `Sync` until every node supports `Async`.
    pub mode: Durability,
    pub lag_limit_ms: u64,
    /// The age of the oldest uncommitted batch; 0 if all acknowledged writes are committed.
    pub lag_ms: u64,
    /// The highest lag of the last 10 to 20 seconds.
    pub lag_peak_ms: u64,
    /// The size of the uncommitted batches; 0 if all acknowledged writes are committed.
    pub lag_bytes: u64,
    /// The number of replies that were sent before their batch committed.
    pub replies: u64,
    /// The number of replies on asynchronous connections that had to wait for their commit.
    pub waits: u64,
    /// The number of connections that were closed because they saw writes that were rolled back.
    pub closed_clients: u64,
    /// The last Raft term in which this node took over from a primary that may have lost
    /// acknowledged writes; 0 if none.
    pub loss_term: u64,
    /// The cluster time of the last commit before `loss_term`. Later writes of the previous primary
    /// may be lost.
    pub loss_after_ms: u64,
}

#[derive(Default)]
pub(super) struct Statistics {
    pub replies: u64,
    pub waits: u64,
    closed_clients: u64,
    loss_term: u64,
    loss_after_ms: u64,
    /// The peak lag of the last two sampling periods, indexed by the period's number modulo 2.
    peaks: [Peak; 2],
}

#[derive(Default)]
struct Peak {
    period: u64,
    lag_us: u64,
}

impl Statistics {
    pub(crate) fn record_loss(&mut self, term: u64, after_ms: u64) {
        self.loss_term = term;
        self.loss_after_ms = after_ms;
    }

    fn record_lag(&mut self, now_us: u64, lag_us: u64) {
        let period = now_us / PEAK_PERIOD_US;
        let peak = &mut self.peaks[period as usize % 2];
        if peak.period != period || peak.lag_us < lag_us {
            *peak = Peak { period, lag_us };
        }
    }

    fn peak_us(&self, now_us: u64) -> u64 {
        let period = now_us / PEAK_PERIOD_US;
        let recent = self.peaks.iter().filter(|peak| peak.period + 1 >= period);
        recent.map(|peak| peak.lag_us).max().unwrap_or(0)
    }
}

impl EngineState {
    /// Records the age of a batch at its commit, if a reply that depends on it was already sent.
    pub(crate) fn record_async_lag(&mut self, committed: &InFlight) {
        if self.async_writes.has_acknowledged(committed.batch) {
            let now_us = self.boottime_us();
            let lag_us = now_us.saturating_sub(committed.started_us);
            self.async_writes.statistics.record_lag(now_us, lag_us);
        }
    }
}

pub fn count_closed_client(state: &mut EngineState) {
    state.async_writes.statistics.closed_clients += 1;
}

pub fn status(state: &EngineState) -> Status {
    let async_writes = &state.async_writes;
    let statistics = &async_writes.statistics;
    let mut status = Status {
        lag_limit_ms: async_writes.lag_limit_ms,
        lag_peak_ms: statistics.peak_us(state.boottime_us()).div_ceil(1000),
        replies: statistics.replies,
        waits: statistics.waits,
        closed_clients: statistics.closed_clients,
        loss_term: statistics.loss_term,
        loss_after_ms: statistics.loss_after_ms,
        ..Status::default()
    };

    if super::is_supported(state) {
        status.mode = async_writes.mode;
    }
    if async_writes.has_acknowledged(state.commits.last + 1) {
        status.lag_ms = state.uncommitted_age_us().div_ceil(1000);
        status.lag_bytes = state.uncommitted_bytes() as u64;
        status.lag_peak_ms = status.lag_peak_ms.max(status.lag_ms);
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_is_shown_until_the_end_of_the_next_period() {
        let mut statistics = Statistics::default();
        statistics.record_lag(1, 900);
        statistics.record_lag(2, 100);
        statistics.record_lag(PEAK_PERIOD_US, 200);

        let peaks = [1, 2, 3].map(|period| statistics.peak_us(period * PEAK_PERIOD_US));
        assert_eq!(peaks, [900, 200, 0]);
    }
}
