//! Restarts hung nodes: those whose process runs but responds to no one, although disk and host are
//! healthy.
//!
//! A node that is loading its data or receiving a snapshot never counts as hung. Each time the same
//! node hangs again, the wait before its restart doubles.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use pontoon_admin_client::Topology;
use pontoon_common::backoff::doubling;
use pontoon_console_monitoring::alerts::Kind;
use pontoon_console_provisioning::provider::Deployment;
use pontoon_control::planner::ServiceStatus;

use super::Reconciler;

/// How long a node must be unresponsive before its first restart.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// The upper limit for the hang timeout, which doubles with each restart of the same node.
const HANG_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// How long after a node's last restart its hang timeout is reset to `HANG_TIMEOUT`.
const HANG_HISTORY_TTL: Duration = Duration::from_secs(24 * 3600);
/// How long a live node may take to react to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// For each node that has hung, the number of restarts and the time of the last.
#[derive(Debug, Default)]
pub(super) struct Record(BTreeMap<u64, (u32, Instant)>);

impl Record {
    /// Whether a node that has been unresponsive since `silent_since` is due for a restart.
    fn is_due(&self, node: u64, silent_since: Instant, now: Instant) -> bool {
        let (restarts, since) = match self.0.get(&node) {
            Some((restarts, last)) if now.saturating_duration_since(*last) < HANG_HISTORY_TTL => {
                (*restarts, silent_since.max(*last))
            }
            _ => (0, silent_since),
        };
        now.saturating_duration_since(since) >= doubling(HANG_TIMEOUT, HANG_TIMEOUT_MAX, restarts)
    }

    fn record_restart(&mut self, node: u64, now: Instant) {
        self.0
            .retain(|_, (_, last)| now.saturating_duration_since(*last) < HANG_HISTORY_TTL);
        let (restarts, last) = self.0.entry(node).or_insert((0, now));
        (*restarts, *last) = (*restarts + 1, now);
    }
}

impl Reconciler {
    /// Sets `hangs` on each node that is running on a reachable host, but has not responded to the
    /// console for its hang timeout, is unreachable from the primary, and ignores a TCP probe.
    pub(super) async fn mark_hung_nodes(
        &self,
        deployment: Option<&Deployment>,
        view: &Topology,
        observed: &mut ServiceStatus,
    ) {
        let primary = observed.primary.and_then(|id| view.nodes.get(&id));
        let (Some(deployment), Some(primary_status)) =
            (deployment, primary.and_then(|o| o.status.as_ref()))
        else {
            return;
        };

        let now = Instant::now();
        for node in &mut observed.nodes {
            let since = self.alerts.since(node.id, Kind::Silent);
            let is_due = since.is_some_and(|since| self.hangs.is_due(node.id, since, now));
            let deployed = deployment.nodes.iter().find(|n| n.id == node.id);
            let Some(deployed) = deployed.filter(|_| is_due && node.running && !node.lost) else {
                continue;
            };

            let is_reached = primary_status
                .members
                .iter()
                .any(|m| m.id == node.id && m.reachable);
            let has_host = deployed.away_since_ms.is_none();
            node.hangs = has_host && !is_reached && probe_times_out(&deployed.address.peer).await;
        }
    }

    /// Restarts a hung node.
    pub(super) async fn restart_hung_node(&mut self, node: u64) -> anyhow::Result<()> {
        let context = self.context.clone();
        let id = self.service.id.clone();
        self.restarting = context.services.status_cache.restarting(&id);
        if self.restarting.is_none() {
            // Another node is restarting. Try again in the next pass.
            return Ok(());
        }

        // Record the restart first, so that a failed attempt also backs off.
        self.hangs.record_restart(node, Instant::now());
        context.services.provider.restart_node(&id, node).await?;
        let text = format!(
            "node {node} restarted: it was running but had not responded for several minutes"
        );
        self.note("restart", text);
        Ok(())
    }
}

/// Whether a probe of the peer port times out. A live node closes a connection that does not start
/// with a TLS handshake, and a node that is loading its data refuses it.
async fn probe_times_out(peer: &str) -> bool {
    let probe = async {
        let mut tcp = TcpStream::connect(peer).await?;
        tcp.write_all(b"PING\r\n\r\n").await?;
        tcp.read_u8().await
    };
    tokio::time::timeout(PROBE_TIMEOUT, probe).await.is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_doubles_with_each_restart() {
        let start = Instant::now();
        let mut record = Record::default();
        let mut now = start;

        // Node 2 stays unresponsive through all restarts.
        let mut pauses = Vec::new();
        for _ in 0..7 {
            let before = now;
            while !record.is_due(2, start, now) {
                now += Duration::from_secs(60);
            }
            record.record_restart(2, now);
            pauses.push((now - before).as_secs() / 60);
        }
        assert_eq!(pauses, [2, 4, 8, 16, 32, 60, 60]);
        assert!(
            record.is_due(3, start, now),
            "each node has its own timeout"
        );

        // If the node responded after its last restart, the timeout starts when it hangs again.
        let minutes = |n: u64| now + Duration::from_secs(n * 60);
        assert!(!record.is_due(2, minutes(100), minutes(159)));
        assert!(record.is_due(2, minutes(100), minutes(160)));
        let later = now + HANG_HISTORY_TTL;
        assert!(record.is_due(2, later, later + HANG_TIMEOUT));
    }

    #[tokio::test]
    async fn a_refused_or_closed_connection_is_not_a_hang() {
        let listener = tokio::net::TcpListener::bind("127.0.0.6:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        // The kernel accepts connections on behalf of a hung process.
        assert!(probe_times_out(&addr).await);

        let accept_and_close = async { while listener.accept().await.is_ok() {} };
        tokio::select! {
            timed_out = probe_times_out(&addr) => assert!(!timed_out),
            () = accept_and_close => {}
        }
        drop(listener);
        assert!(!probe_times_out(&addr).await, "a loading node is not hung");
    }
}
