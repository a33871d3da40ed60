//! Watches a running node, and updates the readiness probe and the Services' EndpointSlices from
//! its state.
//!
//! Invariant: this module adds addresses to the EndpointSlices only while the node is the primary
//! and is in contact with a majority.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use pontoon_kube::launch::Restored;
use pontoon_kube::names::PROBE_PORT;
use pontoon_raft::group::Group;
use pontoon_server::shards::guests;

use crate::probes::{self, Ready};
use crate::slices::Backend;
use crate::{Shared, uri_port, volume};

/// How often the role, readiness and standbys are checked. A promotion is noticed immediately.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a standby that does not answer its probes stays in the replica Service.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that cannot reach a majority keeps the connections that came through the service
/// URI. An ordinary failover is shorter.
const OUTAGE_MIN: Duration = Duration::from_secs(5);

/// Keeps the readiness probe, the EndpointSlices and the peer connections up to date. Never
/// returns.
pub(crate) async fn run(shared: &Shared, group: &Arc<Group>, restored: Option<Restored>) {
    let keep_connections = async {
        loop {
            group.connect_to_members().await;
            sleep(CONNECT_INTERVAL).await;
        }
    };

    tokio::select! {
        () = follow_role(shared, group, restored) => {}
        () = check_readiness(shared, group) => {}
        () = keep_connections => {}
    }
}

async fn check_readiness(shared: &Shared, group: &Arc<Group>) {
    let mut outage_start = None;
    loop {
        let is_voter = group
            .members()
            .iter()
            .any(|m| m.id == group.id && m.is_voter);
        // A primary is ready even while a long script keeps it from applying entries.
        if is_voter && (group.serving_term().is_some() || group.apply_read_index().await.is_ok()) {
            shared.health.note_caught_up();
            outage_start = None;
        } else if outage_start.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_MIN
            && shared.pod.takes_guests()
            && let Some(server) = shared.guest_server.get().and_then(Weak::upgrade)
        {
            guests::close_all(&server);
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn follow_role(shared: &Shared, group: &Group, restored: Option<Restored>) {
    let mut role = group.engine.watch_role();
    let mut next_check = async || drop(timeout(CHECK_INTERVAL, role.changed()).await);
    let mut is_marked = false;
    loop {
        // Record that this node has data before it publishes itself as the primary, and thus before
        // any client writes through the Service.
        if !is_marked && (group.log.last().is_some() || group.log.vote().is_some()) {
            is_marked = true;
            if let Err(error) = volume::mark_as_run(&shared.pod) {
                tracing::warn!(%error, "cannot record in the scratch directory that the node ran");
            }
        }

        let Some(term) = group.serving_term() else {
            next_check().await;
            continue;
        };
        let claim = || {
            let port = uri_port::choose(shared);
            let own = Backend::of(&shared.pod);
            shared
                .slices
                .claim_primary(term, own, port, restored.clone());
        };
        claim();
        shared.health.note_caught_up();

        let deposed = async {
            while group.serving_term() == Some(term) {
                next_check().await;
            }
        };
        let publish_port = async {
            loop {
                // The node may start to listen for guests after it has become the primary.
                sleep(CHECK_INTERVAL).await;
                claim();
            }
        };
        tokio::select! {
            () = deposed => {}
            () = publish_port => {}
            () = publish_standbys(shared, group, term) => {}
            () = publish_offer(shared, term) => {}
        }
        shared.slices.release();
    }
}

/// Lists this primary in the Service of shard 0 while it accepts clients of the service URI.
async fn publish_offer(shared: &Shared, term: u64) {
    loop {
        let server = shared.guest_server.get().and_then(Weak::upgrade);
        let is_offering = server.is_some_and(|server| guests::is_offering(&server));
        let own = is_offering.then(|| Backend::of(&shared.pod));
        shared.slices.claim_guests(term, own);
        sleep(CHECK_INTERVAL).await;
    }
}

/// The standbys that belong in the replica Service, and when each last reported that it is ready.
#[derive(Default)]
struct Standbys(BTreeMap<u64, (Backend, Instant)>);

/// The result of probing one standby.
enum Probed {
    Ready(Backend),
    NotReady,
    NoAnswer,
}

impl Standbys {
    /// Records the probe results of all current standbys. One lost probe does not remove a standby.
    fn update(&mut self, results: Vec<(u64, Probed)>, now: Instant) {
        let mut before = std::mem::take(&mut self.0);
        let is_recent = |(_, at): &(Backend, Instant)| now - *at < STANDBY_TIMEOUT;
        for (id, probed) in results {
            let entry = match probed {
                Probed::Ready(backend) => Some((backend, now)),
                Probed::NotReady => None,
                Probed::NoAnswer => before.remove(&id).filter(is_recent),
            };
            self.0.extend(entry.map(|entry| (id, entry)));
        }
    }

    fn backends(&self, primary: Backend) -> Vec<Backend> {
        if self.0.is_empty() {
            return vec![primary];
        }
        self.0
            .values()
            .map(|(standby, _)| standby.clone())
            .collect()
    }
}

async fn publish_standbys(shared: &Shared, group: &Group, term: u64) {
    let mut standbys = Standbys::default();
    loop {
        let retiring = shared.slices.retiring();
        let members = group
            .members()
            .into_iter()
            .filter(|m| Some(m.id) != retiring);
        let ids = members.filter(|m| m.id != group.id && m.is_voter && m.has_data);
        let results = join_all(ids.map(|m| async move { (m.id, probe(shared, m.id).await) }));
        standbys.update(results.await, Instant::now());

        let backends = standbys.backends(Backend::of(&shared.pod));
        shared.slices.claim_replicas(term, backends);
        sleep(CHECK_INTERVAL).await;
    }
}

async fn probe(shared: &Shared, id: u64) -> Probed {
    let Some(ip) = shared.addresses.verified(id) else {
        return Probed::NoAnswer;
    };

    // Check which node answered: Kubernetes may have given the IP address to another pod.
    let is_expected = |ready: &Ready| ready.id == id && ready.cluster == shared.pod.launch.cluster;
    let probe = probes::probe(SocketAddr::new(ip, PROBE_PORT));
    match timeout(probes::TIMEOUT, probe).await {
        Ok(Ok(Some(ready))) if is_expected(&ready) => {
            let machine = ready.machine;
            Probed::Ready(Backend { id, ip, machine })
        }
        Ok(_) => Probed::NotReady,
        Err(_) => Probed::NoAnswer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(id: u8) -> Backend {
        Backend {
            id: id.into(),
            ip: [10, 0, 0, id].into(),
            machine: format!("m{id}"),
        }
    }

    #[test]
    fn the_replica_service_has_the_ready_standbys_or_else_the_primary() {
        use Probed::{NoAnswer, NotReady};
        let mut standbys = Standbys::default();
        let start = Instant::now();
        let mut after = |seconds, results| -> Vec<u64> {
            standbys.update(results, start + Duration::from_secs(seconds));
            let backends = standbys.backends(backend(1));
            backends.iter().map(|backend| backend.id).collect()
        };
        let ready = |id: u8| (u64::from(id), Probed::Ready(backend(id)));

        assert_eq!(after(0, vec![(2, NoAnswer), (3, NotReady)]), [1]);
        assert_eq!(after(1, vec![ready(2), ready(3)]), [2, 3]);
        assert_eq!(after(2, vec![(2, NoAnswer), (3, NotReady)]), [2]);
        assert_eq!(after(3, vec![(2, NoAnswer), ready(3)]), [3]);
        assert_eq!(after(4, vec![]), [1], "node 3 is no longer a voter");
    }
}
