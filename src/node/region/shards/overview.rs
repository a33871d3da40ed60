//! Sends an order from shard 0 to all other shards, and combines their reports.
//!
//! Invariant: the time of a cut is never earlier than one that was returned before, because every
//! shard had committed its batches up to that one.

use std::time::Duration;

use futures_util::future::{join, join_all};

use pontoon_proto::{RegionOrder, RegionReport, RegionStatus};

use super::{Service, orders, step};
use crate::Region;
use crate::primary::Primary;
use crate::standby::AWAITS_SHARD;
use crate::wire::{Body, Connection, Error};

/// The connections to the shards from 1 on.
#[derive(Default)]
pub(super) struct Links(Vec<Option<Connection>>);

/// The report of each listed shard, or why there is none.
pub(super) struct Overview(Vec<Result<RegionReport, Error>>);

impl Links {
    /// Gives each other shard `timeout` to obey. Fails unless this node is still the primary after
    /// that, so that a former one decides nothing.
    pub(super) async fn order(
        &mut self,
        region: &Region,
        primary: Primary<'_>,
        order: &RegionOrder,
        timeout: Duration,
    ) -> Result<Overview, Error> {
        let service = &*region.shards.service;
        let others = service.listed_shards() - 1;
        self.0.resize_with(others.into(), || None);

        let requests = (1..).zip(&mut self.0).map(|(number, link)| async move {
            let reply = tokio::time::timeout(timeout, ask(service, number, link, order)).await;
            let reply = reply.unwrap_or_else(|_| Err(Error::interrupted("it does not answer")));
            reply.map_err(|error| {
                Error::Interrupted(format!("shard {number} is unavailable: {error}"))
            })
        });
        let (mut reports, obeyed) =
            join(join_all(requests), step::obey(region, primary, order)).await;
        obeyed?;

        let own = primary.commit(|core| orders::report(primary, core, order));
        reports.insert(0, Ok(own.await?));
        if !primary.engine().lease_valid() {
            return Err(Error::interrupted("the primary of shard 0 has no majority"));
        }
        Ok(Overview(reports))
    }
}

async fn ask(
    service: &dyn Service,
    number: u16,
    link: &mut Option<Connection>,
    order: &RegionOrder,
) -> Result<RegionReport, Error> {
    let mut known = link.take();
    loop {
        // The shard closes a connection that has been idle.
        let is_new = known.is_none();
        let mut connection = match known.take() {
            Some(connection) => connection,
            None => Connection::new(service.connect(number).await.map_err(Error::interrupted)?),
        };

        match exchange(&mut connection, order.clone()).await {
            Ok(report) => {
                *link = Some(connection);
                return Ok(report);
            }
            Err(error) if is_new => return Err(error),
            Err(_) => {}
        }
    }
}

async fn exchange(connection: &mut Connection, order: RegionOrder) -> Result<RegionReport, Error> {
    connection.writer.send(Body::Order(order)).await?;
    match connection.reader.receive().await? {
        Body::Report(report) => Ok(report),
        _ => Err(Error::unexpected()),
    }
}

pub(super) fn is_standby(report: &RegionReport) -> bool {
    let status = report.status.as_ref();
    status.is_some_and(|status| status.role == "standby")
}

pub(super) fn is_following(report: &RegionReport) -> bool {
    let status = report.status.as_ref();
    is_standby(report) && status.is_some_and(|status| status.link_up)
}

/// The latest time at which the shards of these reports can be cut.
pub(super) fn cut_ms(reports: &[&RegionReport]) -> u64 {
    // A new primary has forgotten the heartbeats that took its shard as far as the others.
    let received_ms = reports.iter().map(|report| report.received_ms).min();
    let released_ms = reports.iter().map(|report| report.released_ms).max();
    received_ms.max(released_ms).unwrap_or(0)
}

impl Overview {
    pub(super) fn listed(&self) -> u16 {
        self.0.len() as u16
    }

    /// The reports of the first `count` shards.
    pub(super) fn first(&self, count: u16) -> Result<Vec<&RegionReport>, Error> {
        let report_of = |number: u16| match self.0.get(usize::from(number)) {
            Some(report) => report.as_ref().map_err(Error::interrupted),
            None => Err(Error::interrupted(format!("shard {number} is missing"))),
        };
        (0..count.max(1)).map(report_of).collect()
    }

    pub(super) fn all(&self) -> Result<Vec<&RegionReport>, Error> {
        self.first(self.listed())
    }

    /// The reports of the shards that have answered.
    pub(super) fn reports(&self) -> impl Iterator<Item = &RegionReport> {
        self.0.iter().flatten()
    }

    /// Whether all shards from 1 on have reported, and meet the condition.
    pub(super) fn others_are(&self, is_met: impl Fn(&RegionReport) -> bool) -> bool {
        let mut others = self.0.iter().skip(1);
        others.all(|report| report.as_ref().is_ok_and(&is_met))
    }

    /// Extends the `status` of shard 0 to the first `count` shards.
    pub(super) fn summarize(&self, status: &mut RegionStatus, count: u16) {
        for (number, report) in self.0.iter().enumerate().take(count.into()).skip(1) {
            let problem = match report.as_ref().map(|report| report.status.as_ref()) {
                Ok(Some(other)) => {
                    status.lag_bytes += other.lag_bytes;
                    status.lag_ms = status.lag_ms.max(other.lag_ms);
                    status.is_lag_unknown |= other.is_lag_unknown;
                    status.is_standby_unencrypted |= other.is_standby_unencrypted;
                    status.is_standby_smaller |= other.is_standby_smaller;
                    status.is_suspended |= other.is_suspended;
                    (!other.link_up).then(|| match other.problem.as_str() {
                        "" => format!("shard {number} is connecting"),
                        problem => format!("shard {number}: {problem}"),
                    })
                }
                Ok(None) => None,
                Err(error) => Some(error.to_string()),
            };

            // A shard that only waits for another must not hide the cause.
            let is_explained = !status.link_up && !status.problem.contains(AWAITS_SHARD);
            if let Some(problem) = problem.filter(|_| !is_explained) {
                status.link_up = false;
                status.problem = problem;
            }
        }

        if status.is_lag_unknown {
            status.current_ms = 0;
        }
        // A log index means nothing without its shard.
        status.index = 0;
        // The archive of unreplicated writes must include the last write of every shard.
        if status.superseded && !self.others_are(is_standby) {
            status.needs_copy = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(received_ms: u64, released_ms: u64) -> RegionReport {
        RegionReport {
            received_ms,
            released_ms,
            ..RegionReport::default()
        }
    }

    #[test]
    fn a_cut_includes_whatever_any_shard_has_applied() {
        assert_eq!(cut_ms(&[&report(30, 10), &report(20, 5)]), 20);
        assert_eq!(cut_ms(&[&report(30, 25), &report(20, 5)]), 25);
        assert_eq!(cut_ms(&[&report(u64::MAX, 10), &report(40, 5)]), 40);
    }

    #[test]
    fn a_missing_report_prevents_a_decision_only_if_its_shard_counts() {
        let overview = Overview(vec![
            Ok(report(1, 1)),
            Ok(report(1, 1)),
            Err(Error::unexpected()),
        ]);
        assert_eq!(overview.first(2).unwrap().len(), 2);
        assert!(overview.all().is_err() && overview.first(4).is_err());
    }
}
