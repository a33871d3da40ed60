//! Changes the plan, the release and the encryption of a shard, while its disks are lost.

use std::time::Instant;

use anyhow::ensure;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedMutRandom, IndexedRandom};

use pontoon_control::model::DesiredState;
use pontoon_control::planner::{Action, DiskStatus, NodeStatus, ServiceSpec, ServiceStatus};
use pontoon_proto::AddRequest;

use super::{Check, Fake, World, check_job, require};
use crate::repair::{self, Memory, Observed, Platform, Purpose, Reply, Request, Step};

/// The numbers of data nodes and of witnesses in each plan.
const SHAPES: [(usize, usize); 3] = [(1, 0), (2, 1), (3, 0)];
/// The last log index of every intact node, which the archive has too.
const LAST_INDEX: u64 = 100;

#[derive(Default)]
struct Node {
    status: NodeStatus,
    has_wrong_encryption: bool,
    /// Only this node has some entries that the archive lacks.
    has_unarchived_log: bool,
}

struct Shard {
    spec: ServiceSpec,
    is_standby: bool,
    has_archive: bool,
    nodes: Vec<Node>,
    primary: u64,
    last_id: u64,
    losses_left: u8,
    violation: Option<&'static str>,
}

impl Shard {
    fn add_node(&mut self, witness: bool) -> &mut Node {
        self.last_id += 1;
        let status = NodeStatus {
            id: self.last_id,
            witness,
            ..NodeStatus::default()
        };
        self.nodes.push(Node {
            status,
            ..Node::default()
        });
        self.node(self.last_id)
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.iter_mut().find(|n| n.status.id == id).unwrap()
    }

    fn voters(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().map(|n| &n.status).filter(|n| n.voter)
    }

    /// The primary that the voters have or elect, if they can.
    fn primary(&self) -> Option<u64> {
        let intact = || self.voters().filter(|node| !node.lost);
        let candidates = intact().filter(|node| !node.witness).map(|node| node.id);
        let elected = candidates.max_by_key(|id| *id == self.primary);
        elected.filter(|_| intact().count() * 2 > self.voters().count())
    }

    fn observe(&self) -> (ServiceStatus, DiskStatus) {
        let nodes = self.nodes.iter().map(|Node { status, .. }| NodeStatus {
            running: !status.lost,
            answers: !status.lost,
            last: (!status.lost).then_some(LAST_INDEX),
            ..status.clone()
        });
        let service = ServiceStatus {
            exists: true,
            supervised: true,
            planned: true,
            quiet: true,
            archived: self.has_archive,
            archived_to: self.has_archive.then_some(LAST_INDEX),
            primary: self.primary(),
            nodes: nodes.collect(),
            ..ServiceStatus::default()
        };

        let mismatched = self.nodes.iter().filter(|node| node.has_wrong_encryption);
        let disks = DiskStatus {
            mismatched: mismatched.map(|node| node.status.id).collect(),
            ..DiskStatus::default()
        };
        (service, disks)
    }

    fn answer(&mut self, request: Request, has_caught_up: bool) -> Reply {
        let had_majority = self.primary().is_some();
        let (joining, leaving) = match request {
            Request::Join(node) => (Some(node.id), None),
            Request::Replace { old, new } => (Some(new.id), Some(old)),
            Request::Remove(id) => (None, Some(id)),
            Request::SwitchOver(id) => {
                self.primary = id;
                (None, None)
            }
        };

        if let Some(id) = joining {
            let status = &mut self.node(id).status;
            status.member = true;
            status.voter = has_caught_up;
            if !has_caught_up {
                return Reply::CatchingUp {
                    snapshot_progress: None,
                };
            }
        }
        if let Some(id) = leaving {
            let status = &mut self.node(id).status;
            status.member = false;
            status.voter = false;
        }

        if had_majority && self.primary().is_none() {
            self.violation = Some("a change of the membership has broken the majority");
        }
        Reply::Done
    }

    /// Starts a new cluster with one node, which has the data from any source.
    fn start_cluster(&mut self) {
        self.nodes.clear();
        let status = &mut self.add_node(false).status;
        status.member = true;
        status.voter = true;
    }
}

impl Platform for Fake<Shard> {
    async fn create_node(&mut self, witness: bool, purpose: Purpose) -> anyhow::Result<()> {
        let name = format!("create for {purpose:?}");
        self.act(name, |shard, _| _ = shard.add_node(witness)).await;
        Ok(())
    }

    fn addresses(&mut self, id: u64) -> Option<AddRequest> {
        Some(AddRequest {
            id,
            ..AddRequest::default()
        })
    }

    async fn restart_node(&mut self, id: u64) -> anyhow::Result<()> {
        let restart = |shard: &mut Shard, _: &mut StdRng| {
            let others = shard.voters().filter(|n| !n.lost && n.id != id).count();
            if others * 2 <= shard.voters().count() {
                shard.violation = Some("a restart has broken the majority");
            }
            shard.node(id).status.outdated = false;
        };
        self.act(format!("restart {id}"), restart).await;
        Ok(())
    }

    async fn archive_log(&mut self, id: u64) -> anyhow::Result<bool> {
        let archive = |shard: &mut Shard, rng: &mut StdRng| {
            let node = shard.node(id);
            node.has_unarchived_log &= rng.random_ratio(1, 3);
            !node.has_unarchived_log
        };
        Ok(self.act(format!("archive {id}"), archive).await)
    }

    async fn delete_node(&mut self, id: u64) -> anyhow::Result<()> {
        let delete = |shard: &mut Shard, _: &mut StdRng| {
            let node = shard.node(id);
            if node.status.member {
                shard.violation = Some("a member was deleted");
            } else if node.has_unarchived_log {
                shard.violation = Some("a disk with unarchived writes was deleted");
            }
            shard.nodes.retain(|node| node.status.id != id);
        };
        self.act(format!("delete {id}"), delete).await;
        Ok(())
    }

    fn now(&self) -> Instant {
        self.0.borrow().now
    }

    async fn send(&mut self, request: Request) -> anyhow::Result<Reply> {
        let name = format!("{request:?}");
        let answer = |shard: &mut Shard, rng: &mut StdRng| {
            let reply = shard.answer(request, rng.random_ratio(2, 3));
            (reply, rng.random_ratio(7, 8))
        };

        let (reply, has_arrived) = self.act(name, answer).await;
        ensure!(has_arrived, "the reply was lost");
        Ok(reply)
    }
}

impl World for Shard {
    const SEEDS: u64 = 150;
    type Memory = Memory;

    fn new(rng: &mut StdRng) -> Shard {
        let &(data, witnesses) = SHAPES.choose(rng).unwrap();
        let mut shard = Shard {
            spec: ServiceSpec {
                wanted: DesiredState::On,
                data,
                witnesses,
                restore: false,
            },
            is_standby: rng.random_ratio(1, 3),
            has_archive: rng.random_ratio(2, 3),
            nodes: Vec::new(),
            primary: 1,
            last_id: 0,
            losses_left: rng.random_range(0..=2),
            violation: None,
        };

        let is_upgraded = rng.random();
        let changes_encryption = rng.random_ratio(1, 3);
        let &(data, witnesses) = SHAPES.choose(rng).unwrap();
        for position in 0..data + witnesses {
            let node = shard.add_node(position >= data);
            node.status.member = true;
            node.status.voter = true;
            node.status.outdated = is_upgraded;
            node.has_wrong_encryption = changes_encryption;
            node.has_unarchived_log = position == 0;
        }
        shard
    }

    async fn reconcile(fake: &mut Fake<Shard>, memory: &mut Memory) -> bool {
        let (service, disks) = fake.world().observe();
        let observed = Observed {
            service: &service,
            disks: &disks,
        };
        let step = repair::next(&fake.world().spec, observed, fake.world().is_standby);

        match step {
            None => return fake.world().losses_left == 0,
            Some(Step::Act(Action::Restore)) => {
                let restore = |shard: &mut Shard, _: &mut StdRng| {
                    if shard.is_standby {
                        shard.violation = Some("a standby was restored, and so became writable");
                    }
                    shard.start_cluster();
                };
                fake.act("restore", restore).await;
            }
            // After an alarm, the user chooses what to recover from.
            Some(Step::Act(Action::Alarm(_)) | Step::Recover { .. } | Step::Copy) => {
                fake.act(format!("{step:?}"), |shard, _| shard.start_cluster())
                    .await;
            }
            // A failed step is repeated.
            Some(Step::Act(action)) => _ = repair::perform(fake, memory, observed, &action).await,
        }
        false
    }

    fn pass_time(&mut self, rng: &mut StdRng) {
        self.primary = self.primary().unwrap_or(self.primary);
        if self.losses_left > 0 && rng.random_ratio(1, 4) {
            self.losses_left -= 1;
            let node = self.nodes.choose_mut(rng).unwrap();
            node.status.lost = true;
            node.has_unarchived_log = false;
        }
    }

    fn check(&self) -> Check {
        self.violation.map_or(Ok(()), Err)
    }

    fn check_end(&self) -> Check {
        let witnesses = self.voters().filter(|node| node.witness).count();
        let has_shape = witnesses == self.spec.witnesses
            && self.nodes.len() == self.spec.data + self.spec.witnesses;

        let is_current = |Node {
                              status,
                              has_wrong_encryption,
                              ..
                          }: &Node| {
            status.voter && !status.lost && !status.outdated && !has_wrong_encryption
        };
        require(
            has_shape && self.nodes.iter().all(is_current),
            "the nodes differ from the specification",
        )
    }
}

#[test]
fn the_nodes_converge_without_losing_a_majority_or_a_write() {
    check_job::<Shard>(&[("removes-unarchived-node", "a disk with unarchived writes")]);
}
