//! Members that leave and come back, nodes whose disks are lost or rot, and who takes their place.
//!
//! Always: a disk is lost while all others vote and nothing is being changed, and the next one long after; one that lost something
//! does not come back.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver as _;
use rand::Rng;
use tonic::Request;

use pontoon_proto::admin_server::Admin as _;
use pontoon_proto::{AddRequest, NodeRequest, PromoteRequest, ReplaceRequest};
use pontoon_raft::admin::Service;

use super::{Faults, leads};
use crate::node::Inside;
use crate::world::World;

/// How long a change of the membership may be under way.
const CHANGE_MAX: Duration = Duration::from_secs(12);

impl Faults {
    /// Whether no change of the membership can be under way.
    fn quiet(&self) -> bool {
        self.changed.is_none_or(|at| at.elapsed() > CHANGE_MAX)
    }

    /// A node's disk is lost, or a bit on it flips while the node is down, which the node must notice. It is replaced under a
    /// new id.
    pub(super) fn lose(&mut self, world: &mut World) {
        let Some((leading, inside)) = self.leader(world) else {
            return;
        };
        // It must not be needed for a majority: all others vote, and nothing is being changed. Nor may it be the one with all
        // data while a witness leads.
        let voters = voters(&inside);
        let others: Vec<usize> = (0..world.nodes.len())
            .filter(|at| *at != leading && !world.nodes[*at].gone)
            .filter(|at| voters.contains(&world.nodes[*at].id))
            .collect();
        if others.len() != 2 || voters.len() != 3 || !self.quiet() || world.nodes[leading].witness {
            return;
        }
        let at = others[self.rng.random_range(0..2)];
        let id = world.nodes[at].id;
        let witness = world.nodes[at].witness;
        world.nodes[at].crash(false);
        let dir = world.nodes[at].dir.clone();
        let chance = self.rng.random();
        let what = match self.rng.random_range(0..3) {
            0 => "its machine is lost",
            1 if flip(store_files(&dir), chance) => "a bit of its store flips",
            2 if flip(log_files(&dir), chance) => "a bit of its log flips",
            _ => return self.back(world, at),
        };
        world.trace.note(|| format!("fault: node {id}: {what}"));
        self.changed = Some(Instant::now());
        world.nodes[at].gone = true;
        world.nodes[at].back_at = None;
        let count = &mut world.coverage;
        count.replaced += 1;
        if what.ends_with("lost") {
            world.clients.seen.lock().nodes.retain(|n| *n != id);
        } else {
            count.rot += u64::from(what.contains("log"));
            count.rot_stores += u64::from(what.contains("store"));
            world.nodes[at].back_at = Some(Instant::now() + Duration::from_millis(500));
        }
        world.add_node(witness);
    }

    /// A member leaves, or one that left comes back as a learner and then as a voter.
    pub(super) fn change(&mut self, world: &mut World) {
        let Some((at, inside)) = self.leader(world) else {
            return;
        };
        let (id, witness) = {
            let others: Vec<_> = (0..world.nodes.len())
                .filter(|other| *other != at && !world.nodes[*other].gone)
                .map(|other| (world.nodes[other].id, world.nodes[other].witness))
                .collect();
            others[self.rng.random_range(0..others.len())]
        };
        if world
            .nodes
            .iter()
            .any(|n| n.gone && voters(&inside).contains(&n.id))
        {
            return;
        }
        // Another may be on its way out.
        if voters(&inside).len() < 3 || !self.quiet() {
            self.alone = true;
            world.set_clocks_right();
        }
        self.changed = Some(Instant::now());
        world
            .trace
            .note(|| format!("fault: node {id} is removed, and added again"));
        let done = self.done.clone();
        world.nodes[at].spawn(async move {
            let admin = Service(inside.group);
            if admin.remove(Request::new(NodeRequest { id })).await.is_ok() {
                done[1].fetch_add(1, Relaxed);
                tokio::time::sleep(Duration::from_millis(200)).await;
                join(&admin, id, witness).await;
            }
        });
    }
}

fn added(id: u64, witness: bool) -> AddRequest {
    let member = crate::node::member_of(id, witness);
    AddRequest {
        id,
        witness,
        peer_addr: member.peer_addr.clone(),
        client_addr: member.client_addr.clone(),
        announced: member.client_addr,
    }
}

/// Makes a node a voter, whatever it is now; gives up after some seconds.
async fn join(admin: &Service, id: u64, witness: bool) {
    let add = added(id, witness);
    for _ in 0..40 {
        let _ = admin.add_learner(Request::new(add.clone())).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let promote = PromoteRequest { id, lag_max: 0 };
        if admin.promote(Request::new(promote)).await.is_ok() {
            return;
        }
    }
}

/// Has the leader make voters of all nodes that are none: who asked before may have been lost with its leader.
pub fn mend_members(world: &World) {
    let Some(at) = (0..world.nodes.len()).find(|at| leads(world, *at)) else {
        return;
    };
    let Some(inside) = world.nodes[at].inside() else {
        return;
    };
    let voters = voters(&inside);
    let lost = world
        .nodes
        .iter()
        .find(|n| n.gone && voters.contains(&n.id))
        .map(|n| (n.id, n.witness));
    // In the place of one that is lost, one of its kind.
    let lacking = world
        .nodes
        .iter()
        .filter(|n| !n.gone && !voters.contains(&n.id))
        .map(|n| (n.id, n.witness))
        .find(|(_, witness)| lost.is_none_or(|l| l.1 == *witness));
    world.nodes[at].spawn(async move {
        let admin = Service(inside.group);
        match (lost, lacking) {
            (Some((old_id, _)), Some((id, witness))) => {
                let replace = ReplaceRequest {
                    old_id,
                    node: Some(added(id, witness)),
                    timeout_ms: 5000,
                };
                // One that is a learner since an earlier attempt is refused here.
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

fn voters(inside: &Inside) -> Vec<u64> {
    let metrics = inside.group.raft.server_metrics();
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

/// What a node loads its data from.
fn store_files(dir: &Path) -> Vec<PathBuf> {
    let root = dir.join("store");
    let live = std::fs::read_to_string(root.join("live"));
    let rows = live.map(|name| root.join(name.trim()).join(crate::rows::FILE));
    rows.into_iter().filter(|file| file.exists()).collect()
}

/// Flips one bit of what is written in one of some files; false where there is none.
fn flip(files: Vec<PathBuf>, chance: u64) -> bool {
    if files.is_empty() {
        return false;
    }
    let path = &files[chance as usize % files.len()];
    let Ok(mut bytes) = std::fs::read(path) else {
        return false;
    };
    let written = bytes.iter().rposition(|b| *b != 0).unwrap_or(0);
    let at = (chance >> 8) as usize % (written + 1);
    bytes[at] ^= 1 << (chance >> 61);
    std::fs::write(path, bytes).is_ok()
}
