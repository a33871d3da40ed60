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
use pontoon_control::planner::ServiceStatus;

use super::Reconciler;
use crate::alerts::Kind;
use crate::provider::Deployment;

/// How long a node is silent before it is begun anew for the first time.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest that it may be, however often that was done.
const HANG_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// After so long it is as if it had never hung.
const HANG_HISTORY_TTL: Duration = Duration::from_secs(24 * 3600);
/// How long a node that lives may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often nodes were begun anew since they hung, and when last.
#[derive(Debug, Default)]
pub struct Record(BTreeMap<u64, (u32, Instant)>);

impl Record {
    /// Whether one that has been silent since then is to be begun anew.
    fn is_due(&self, node: u64, silent_since: Instant, now: Instant) -> bool {
        let (times, since) = match self.0.get(&node) {
            Some((times, last)) if now.saturating_duration_since(*last) < HANG_HISTORY_TTL => {
                (*times, silent_since.max(*last))
            }
            _ => (0, silent_since),
        };
        now.saturating_duration_since(since) >= doubling(HANG_TIMEOUT, HANG_TIMEOUT_MAX, times)
    }

    /// One is begun anew.
    fn begun(&mut self, node: u64, now: Instant) {
        self.0
            .retain(|_, (_, last)| now.saturating_duration_since(*last) < HANG_HISTORY_TTL);
        let (times, last) = self.0.entry(node).or_insert((0, now));
        (*times, *last) = (*times + 1, now);
    }
}

impl Reconciler {
    /// Marks the nodes that hang, where a primary serves that does not reach them either.
    pub(super) async fn note_hanging(
        &self,
        place: Option<&Deployment>,
        view: &Topology,
        observed: &mut ServiceStatus,
    ) {
        let primary = observed.primary.and_then(|id| view.nodes.get(&id));
        let (Some(place), Some(said)) = (place, primary.and_then(|o| o.status.as_ref())) else {
            return;
        };
        let now = Instant::now();
        for node in &mut observed.nodes {
            let since = self.diagnoses.since(node.id, Kind::Silent);
            let is_due = since.is_some_and(|since| self.hangs.is_due(node.id, since, now));
            let placed = place.nodes.iter().find(|n| n.id == node.id);
            let Some(placed) = placed.filter(|_| is_due && node.running && !node.lost) else {
                continue;
            };
            let is_reached = said.members.iter().any(|m| m.id == node.id && m.reachable);
            let has_host = placed.away_since_ms.is_none();
            node.hangs = has_host && !is_reached && is_mute(&placed.address.peer).await;
        }
    }

    /// Begins a node anew that hangs.
    pub(super) async fn revive(&mut self, node: u64) -> anyhow::Result<()> {
        let console = self.console.clone();
        let id = self.service.id.clone();
        self.restarting = console.board.restarting(&id);
        if self.restarting.is_none() {
            // Somebody has another one begun anew: the next look sees it.
            return Ok(());
        }
        // Before it is done: what fails is not tried again at once either.
        self.hangs.begun(node, Instant::now());
        console.provider.restart_node(&id, node).await?;
        let text = format!(
            "node {node} restarted: it was running but had not responded for several minutes"
        );
        self.note("restart", text);
        Ok(())
    }
}

/// Whether a node listens to the others and says nothing. One that lives hangs up on what is no handshake; one that loads its data
/// does not listen yet.
async fn is_mute(peer: &str) -> bool {
    let asked = async {
        let mut tcp = TcpStream::connect(peer).await?;
        tcp.write_all(b"PING\r\n\r\n").await?;
        tcp.read_u8().await
    };
    tokio::time::timeout(PROBE_TIMEOUT, asked).await.is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_that_hangs_again_and_again_is_waited_for_longer_each_time() {
        let start = Instant::now();
        let mut record = Record::default();
        let mut now = start;
        // It never answers.
        let mut pauses = Vec::new();
        for _ in 0..7 {
            let before = now;
            while !record.is_due(2, start, now) {
                now += Duration::from_secs(60);
            }
            record.begun(2, now);
            pauses.push((now - before).as_secs() / 60);
        }
        assert_eq!(pauses, [2, 4, 8, 16, 32, 60, 60]);
        assert!(record.is_due(3, start, now), "another one is for itself");
        // It answered until now: only what came after that counts.
        let minutes = |n: u64| now + Duration::from_secs(n * 60);
        assert!(!record.is_due(2, minutes(100), minutes(159)));
        assert!(record.is_due(2, minutes(100), minutes(160)));
        let later = now + HANG_HISTORY_TTL;
        assert!(record.is_due(2, later, later + HANG_TIMEOUT));
    }

    #[tokio::test]
    async fn silence_is_told_from_a_refusal_and_from_the_end_of_a_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.6:0").await.unwrap();
        let at = listener.local_addr().unwrap().to_string();
        // The kernel accepts for a process that hangs.
        assert!(is_mute(&at).await);
        let lives = async { while listener.accept().await.is_ok() {} };
        tokio::select! {
            mute = is_mute(&at) => assert!(!mute),
            () = lives => {}
        }
        drop(listener);
        assert!(!is_mute(&at).await, "it loads");
    }
}
