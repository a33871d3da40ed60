//! Membership faults: members that are removed and added again, and nodes that are replaced because
//! their disk is lost or corrupt.
//!
//! Invariants: a disk is lost only while there are three voters and no membership change can be in
//! progress. A node that lost data never rejoins under its old ID.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver as _;
use rand::RngExt;
use tonic::Request;

use pontoon_proto::admin_server::Admin as _;
use pontoon_proto::{AddRequest, NodeRequest, PromoteRequest, ReplaceRequest};
use pontoon_raft::admin::Service;

use super::{Faults, leads};
use crate::node::NodeHandles;
use crate::world::World;

/// The longest time that a membership change can take.
const CHANGE_DURATION_MAX: Duration = Duration::from_secs(12);

impl Faults {
    /// Whether any earlier membership change must have finished by now.
    fn is_membership_stable(&self) -> bool {
        self.members_changed_at
            .is_none_or(|at| at.elapsed() > CHANGE_DURATION_MAX)
    }

    /// Simulates the loss of a follower's disk, or flips a bit on it that the node must detect when
    /// it restarts. The node is replaced under a new ID.
    pub(super) fn lose_disk(&mut self, world: &mut World) {
        let Some((leader_index, handles)) = self.leader(world) else {
            return;
        };

        // Proceed only if the two remaining voters form a majority. Also skip the fault while a
        // witness is the leader, because the chosen node might be the only up-to-date data node.
        let voters = voters(&handles);
        let others: Vec<usize> = (0..world.nodes.len())
            .filter(|index| *index != leader_index && !world.nodes[*index].is_lost)
            .filter(|index| voters.contains(&world.nodes[*index].id))
            .collect();
        if others.len() != 2
            || voters.len() != 3
            || !self.is_membership_stable()
            || world.nodes[leader_index].witness
        {
            return;
        }

        let index = others[self.rng.random_range(0..2)];
        let id = world.nodes[index].id;
        let witness = world.nodes[index].witness;
        world.nodes[index].crash(false);

        let dir = world.nodes[index].dir.clone();
        let random_bits = self.rng.random();
        let description = match self.rng.random_range(0..3) {
            0 => "its machine is lost",
            1 if flip_bit(store_files(&dir), random_bits) => "a bit of its store flips",
            2 if flip_bit(log_files(&dir), random_bits) => "a bit of its log flips",
            _ => return self.schedule_restart(world, index),
        };
        world
            .trace
            .record(|| format!("fault: node {id}: {description}"));

        self.members_changed_at = Some(Instant::now());
        world.nodes[index].is_lost = true;
        world.nodes[index].restart_at = None;
        let coverage = &mut world.coverage;
        coverage.replaced += 1;
        if description.ends_with("lost") {
            world.clients.observed.lock().nodes.retain(|n| *n != id);
        } else {
            coverage.corrupt_logs += u64::from(description.contains("log"));
            coverage.corrupt_stores += u64::from(description.contains("store"));
            world.nodes[index].restart_at = Some(Instant::now() + Duration::from_millis(500));
        }
        world.add_node(witness);
    }

    /// Removes a follower, and then adds it again as a learner and promotes it.
    pub(super) fn change_members(&mut self, world: &mut World) {
        let Some((index, handles)) = self.leader(world) else {
            return;
        };
        let (id, witness) = {
            let others: Vec<_> = (0..world.nodes.len())
                .filter(|other| *other != index && !world.nodes[*other].is_lost)
                .map(|other| (world.nodes[other].id, world.nodes[other].witness))
                .collect();
            others[self.rng.random_range(0..others.len())]
        };

        if world
            .nodes
            .iter()
            .any(|n| n.is_lost && voters(&handles).contains(&n.id))
        {
            return;
        }

        // Another member may be leaving too, which would leave a single voter. Stop skewing clocks,
        // because a single voter has no other clock to compare its own with.
        if voters(&handles).len() < 3 || !self.is_membership_stable() {
            self.may_have_single_voter = true;
            world.reset_clocks();
        }

        self.members_changed_at = Some(Instant::now());
        world
            .trace
            .record(|| format!("fault: node {id} is removed, and added again"));
        let completed = self.completed.clone();
        world.nodes[index].spawn(async move {
            let admin = Service(handles.group);
            if admin.remove(Request::new(NodeRequest { id })).await.is_ok() {
                completed[1].fetch_add(1, Relaxed);
                tokio::time::sleep(Duration::from_millis(200)).await;
                join(&admin, id, witness).await;
            }
        });
    }
}

pub(super) fn add_request(id: u64, witness: bool) -> AddRequest {
    let member = crate::node::member_of(id, witness);
    AddRequest {
        id,
        witness,
        peer_addr: member.peer_addr.clone(),
        client_addr: member.client_addr.clone(),
        announced: member.client_addr,
    }
}

/// Adds a node as a learner if necessary, and promotes it. Gives up after 40 attempts.
async fn join(admin: &Service, id: u64, witness: bool) {
    let add = add_request(id, witness);
    for _ in 0..40 {
        let _ = admin.add_learner(Request::new(add.clone())).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let promote = PromoteRequest { id, lag_max: 0 };
        if admin.promote(Request::new(promote)).await.is_ok() {
            return;
        }
    }
}

/// Sends the leader one request toward restoring the membership: to replace or remove a voter that
/// lost its disk, or to add a missing voter. Callers repeat this, because the leader can fail
/// before it completes the request.
pub(crate) fn repair_membership(world: &World) {
    let Some(index) = (0..world.nodes.len()).find(|index| leads(world, *index)) else {
        return;
    };
    let Some(handles) = world.nodes[index].handles() else {
        return;
    };

    let voters = voters(&handles);
    let lost = world
        .nodes
        .iter()
        .find(|n| n.is_lost && voters.contains(&n.id))
        .map(|n| (n.id, n.witness));
    // A witness is replaced by a witness, and a data node by a data node.
    let missing = world
        .nodes
        .iter()
        .filter(|n| !n.is_lost && !voters.contains(&n.id))
        .map(|n| (n.id, n.witness))
        .find(|(_, witness)| lost.is_none_or(|l| l.1 == *witness));

    world.nodes[index].spawn(async move {
        let admin = Service(handles.group);
        match (lost, missing) {
            (Some((old_id, _)), Some((id, witness))) => {
                let replace = ReplaceRequest {
                    old_id,
                    node: Some(add_request(id, witness)),
                    timeout_ms: 5000,
                };
                // This fails if an earlier attempt has already added the node as a learner.
                if admin.replace(Request::new(replace)).await.is_err() {
                    join(&admin, id, witness).await;
                }
            }
            (None, Some((id, witness))) => join(&admin, id, witness).await,
            (Some((id, _)), None) => drop(admin.remove(Request::new(NodeRequest { id })).await),
            (None, None) => {}
        }
    });
}

fn voters(handles: &NodeHandles) -> Vec<u64> {
    let metrics = handles.group.raft.server_metrics();
    let m = metrics.borrow_watched();
    m.membership_config.voter_ids().collect()
}

/// The segments of a node's log.
fn log_files(dir: &Path) -> Vec<PathBuf> {
    let mut segments: Vec<_> = std::fs::read_dir(dir.join("log"))
        .into_iter()
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        .collect();
    segments.sort();
    segments
}

/// Returns the data files in a node's current store directory, which the file `store/live` names.
fn store_files(dir: &Path) -> Vec<PathBuf> {
    let root = dir.join("store");
    let live = std::fs::read_to_string(root.join("live"));
    let rows = live.map(|name| root.join(name.trim()).join(crate::rows::FILE));
    rows.into_iter().filter(|file| file.exists()).collect()
}

/// Flips one bit in the written part of one of `files`, chosen by `random_bits`. Returns false if
/// there is no such file.
fn flip_bit(files: Vec<PathBuf>, random_bits: u64) -> bool {
    if files.is_empty() {
        return false;
    }
    let path = &files[random_bits as usize % files.len()];
    let Ok(mut bytes) = std::fs::read(path) else {
        return false;
    };

    let written = bytes.iter().rposition(|b| *b != 0).unwrap_or(0);
    let index = (random_bits >> 8) as usize % (written + 1);
    bytes[index] ^= 1 << (random_bits >> 61);
    std::fs::write(path, bytes).is_ok()
}
