//! The planner's decisions in single situations, and across each change of plan.

mod convergence;
mod encryption;

use super::*;

fn node(id: u64) -> NodeStatus {
    NodeStatus {
        id,
        member: true,
        voter: true,
        answers: true,
        ..NodeStatus::default()
    }
}

fn three_nodes() -> ServiceStatus {
    ServiceStatus {
        exists: true,
        supervised: true,
        planned: true,
        archived: false,
        quiet: true,
        archived_to: None,
        witness_full: false,
        primary: Some(1),
        nodes: vec![node(1), node(2), node(3)],
    }
}

fn spec(plan: &str) -> ServiceSpec {
    let (data, witnesses) = shape_of(plan);
    ServiceSpec {
        wanted: DesiredState::On,
        data,
        witnesses,
        restore: false,
    }
}

fn premium(status: &ServiceStatus) -> Option<Action> {
    next(&spec("premium"), status)
}

#[test]
fn a_node_on_a_failed_or_shared_host_is_replaced() {
    for mark in [
        |n: &mut NodeStatus| (n.away, n.answers) = (true, false),
        |n: &mut NodeStatus| n.crowded = true,
    ] {
        let mut status = three_nodes();
        mark(&mut status.nodes[1]);
        let witness = false;
        let lost = Some(2);
        assert_eq!(premium(&status), Some(Action::AddNode { witness, lost }));

        status.nodes.push(NodeStatus {
            id: 4,
            ..NodeStatus::default()
        });
        assert_eq!(premium(&status), Some(Action::Replace { old: 2, new: 4 }));

        status.primary = None;
        assert_eq!(premium(&status), None, "a replacement needs a primary");
    }

    let mut status = three_nodes();
    status.nodes[0].crowded = true;
    assert_eq!(premium(&status), Some(Action::HandOver(2)));
    status.nodes[2].answers = false;
    assert_eq!(
        premium(&status),
        None,
        "a voter that does not answer is waited for"
    );
}

#[test]
fn an_unreachable_majority_raises_an_alarm() {
    let alarm = |plan: &str, status: &ServiceStatus| match next(&spec(plan), status) {
        Some(Action::Alarm(text)) => text,
        other => panic!("{other:?}"),
    };

    let mut status = three_nodes();
    (status.primary, status.archived) = (None, true);
    let cut = |n: &mut NodeStatus| (n.away, n.answers) = (true, false);
    cut(&mut status.nodes[0]);
    assert_eq!(premium(&status), None, "two of three elect a primary");
    cut(&mut status.nodes[1]);
    let text = alarm("premium", &status);
    assert!(text.contains("the host of nodes 1 and 2."), "{text}");
    assert!(text.contains("`pontoon service recover`"), "{text}");

    // A node whose disk is lost is not listed as unreachable.
    (status.nodes[0].away, status.nodes[0].lost) = (false, true);
    assert!(alarm("premium", &status).contains("the host of node 2."));

    // An unreachable single node may still be serving, so it must not be restored elsewhere.
    status = three_nodes();
    status.nodes.truncate(1);
    (status.primary, status.archived) = (None, true);
    cut(&mut status.nodes[0]);
    assert!(alarm("startup", &status).contains("the host of node 1."));
}

#[test]
fn a_service_is_started_stopped_and_deleted() {
    let wanted = |wanted| ServiceSpec {
        wanted,
        ..spec("premium")
    };

    let none = ServiceStatus::default();
    assert_eq!(premium(&none), Some(Action::Start));
    assert_eq!(next(&wanted(DesiredState::Off), &none), None);
    assert_eq!(premium(&three_nodes()), None);

    let stop = Some(Action::Stop);
    assert_eq!(next(&wanted(DesiredState::Off), &three_nodes()), stop);
    assert_eq!(next(&wanted(DesiredState::Gone), &three_nodes()), stop);
    assert_eq!(
        next(&wanted(DesiredState::Gone), &none),
        Some(Action::Delete)
    );
}

#[test]
fn a_node_without_its_disk_is_replaced_step_by_step() {
    let mut status = three_nodes();
    (status.nodes[1].lost, status.nodes[1].answers) = (true, false);
    let add = Action::AddNode {
        witness: false,
        lost: Some(2),
    };
    assert_eq!(premium(&status), Some(add));

    status.nodes.push(NodeStatus {
        id: 4,
        answers: true,
        ..NodeStatus::default()
    });
    let replace = Some(Action::Replace { old: 2, new: 4 });
    assert_eq!(premium(&status), replace);

    // A console that was killed during the replacement finds the new node as a learner.
    status.nodes[3].member = true;
    assert_eq!(premium(&status), replace);

    // If the learner loses its disk too, another node is added.
    let mut both = status.clone();
    both.nodes[3].lost = true;
    assert_eq!(
        premium(&both),
        Some(Action::AddNode {
            witness: false,
            lost: Some(2)
        })
    );
    both.nodes.remove(1);
    assert_eq!(premium(&both), Some(Action::Leave(4)));

    status.nodes[3].voter = true;
    (status.nodes[1].member, status.nodes[1].voter) = (false, false);
    assert_eq!(premium(&status), Some(Action::RemoveNode(2)));
    status.nodes.remove(1);
    assert_eq!(premium(&status), None);
}

#[test]
fn a_node_is_not_replaced_for_being_unreachable() {
    let mut status = three_nodes();
    status.nodes[2].answers = false;
    assert_eq!(premium(&status), None);
    status.primary = None;
    assert_eq!(premium(&status), None);
}

#[test]
fn a_hung_node_is_restarted_if_the_others_are_a_majority() {
    let mut status = three_nodes();
    let hang = |n: &mut NodeStatus| (n.answers, n.silent, n.hangs) = (false, true, true);
    hang(&mut status.nodes[1]);
    assert_eq!(premium(&status), Some(Action::Revive(2)));

    // With a second node unresponsive, a restart could cost the majority.
    status.nodes[2].answers = false;
    assert_eq!(premium(&status), None);
    status.nodes[2].answers = true;
    status.primary = None;
    assert_eq!(premium(&status), None, "there is no primary");
    status.primary = Some(1);

    let mut silent = status.clone();
    silent.nodes[1].hangs = false;
    assert_eq!(premium(&silent), None, "the node may be loading");

    // A hung node that lost its disk is replaced, and a hung replacement is restarted.
    status.nodes[1].lost = true;
    let witness = false;
    let lost = Some(2);
    assert_eq!(premium(&status), Some(Action::AddNode { witness, lost }));
    status.nodes.push(NodeStatus {
        id: 4,
        member: true,
        ..NodeStatus::default()
    });
    hang(&mut status.nodes[3]);
    assert_eq!(premium(&status), Some(Action::Revive(4)));

    // A hung witness is restarted too, but a service's only node never is.
    status = three_nodes();
    status.nodes[2].witness = true;
    hang(&mut status.nodes[2]);
    assert_eq!(next(&spec("business"), &status), Some(Action::Revive(3)));
    status.nodes.truncate(1);
    hang(&mut status.nodes[0]);
    for primary in [None, Some(1)] {
        status.primary = primary;
        assert_eq!(next(&spec("startup"), &status), None);
    }
}

#[test]
fn an_unreachable_node_is_replaced_when_the_witness_is_full() {
    let mut status = three_nodes();
    status.nodes[2].witness = true;
    (status.nodes[1].answers, status.nodes[1].silent) = (false, true);
    let business = |status: &ServiceStatus| next(&spec("business"), status);
    assert_eq!(business(&status), None, "the witness retains the log");

    status.witness_full = true;
    let witness = false;
    let lost = Some(2);
    let add = Some(Action::AddNode { witness, lost });
    assert_eq!(business(&status), add);
    status.nodes[1].silent = false;
    assert_eq!(business(&status), None, "the node may be restarting");
    status.nodes[1].silent = true;

    status.nodes.push(NodeStatus {
        id: 4,
        answers: true,
        ..NodeStatus::default()
    });
    let replace = Some(Action::Replace { old: 2, new: 4 });
    assert_eq!(business(&status), replace);

    // The old node returns before its replacement has caught up.
    (status.nodes[1].answers, status.nodes[1].silent) = (true, false);
    assert_eq!(business(&status), Some(Action::RemoveNode(4)));

    status.nodes.truncate(3);
    (status.nodes[2].answers, status.nodes[2].silent) = (false, true);
    assert_eq!(business(&status), None, "a silent witness is waited for");
    status.primary = None;
    status.nodes[1].silent = true;
    assert_eq!(business(&status), None, "there is no primary");
}

#[test]
fn a_primary_without_its_disk_switches_over_first() {
    let mut status = three_nodes();
    status.nodes[0].lost = true;
    assert_eq!(premium(&status), Some(Action::HandOver(2)));
    status.nodes[1].answers = false;
    assert_eq!(premium(&status), Some(Action::HandOver(3)));
}

#[test]
fn a_lost_majority_raises_an_alarm() {
    let mut status = three_nodes();
    status.primary = None;
    status.archived = true;
    (status.nodes[0].lost, status.nodes[1].lost) = (true, true);
    let Some(Action::Alarm(text)) = premium(&status) else {
        panic!("no alarm");
    };
    assert!(text.contains("nodes 1 and 2"), "{text}");
    status.nodes[1].lost = false;
    assert_eq!(premium(&status), None, "two of three elect a primary");
}

#[test]
fn a_restore_is_automatic_only_if_no_disk_has_newer_data() {
    let mut status = three_nodes();
    status.primary = None;
    status.nodes.iter_mut().for_each(|n| n.lost = true);
    assert!(matches!(premium(&status), Some(Action::Alarm(_))));
    status.archived = true;
    assert_eq!(premium(&status), Some(Action::Restore));

    status.nodes[0].running = true;
    assert_eq!(premium(&status), None, "the node may still be serving");
    status.nodes[0].silent = true;
    assert_eq!(premium(&status), Some(Action::Restore));

    status.nodes[1].damaged = true;
    assert!(
        matches!(premium(&status), Some(Action::Alarm(_))),
        "a corrupt disk may be recoverable"
    );
    status.nodes[1].damaged = false;
    status.nodes[2].lost = false;
    assert!(matches!(premium(&status), Some(Action::Alarm(_))));

    // With a surviving disk, a restore is automatic only if the archive covers that disk's log.
    for (last, archived_to, restored) in [
        (Some(8), None, false),
        (Some(8), Some(7), false),
        (None, Some(7), false),
        (Some(7), Some(7), true),
    ] {
        (status.nodes[2].last, status.archived_to) = (last, archived_to);
        let next = premium(&status);
        assert_eq!(next == Some(Action::Restore), restored, "{next:?}");
    }

    // A lost non-voter does not count against the majority.
    (status.nodes[1].lost, status.nodes[1].voter) = (true, false);
    status.nodes.push(node(4));
    assert_eq!(premium(&status), None, "3 and 4 elect one of themselves");
    status.nodes.pop();
    status.nodes[1].voter = true;

    // Until `quiet` is set, the nodes' reported log indexes may be stale, so the planner waits.
    status.quiet = false;
    assert_eq!(premium(&status), None);
    status.quiet = true;

    let requested = ServiceSpec {
        restore: true,
        ..spec("premium")
    };
    assert_eq!(next(&requested, &three_nodes()), Some(Action::Restore));
}

#[test]
fn a_witness_is_replaced_by_a_witness() {
    let mut status = three_nodes();
    (status.nodes[2].witness, status.nodes[2].lost) = (true, true);
    let add = Some(Action::AddNode {
        witness: true,
        lost: Some(3),
    });
    assert_eq!(next(&spec("business"), &status), add);

    status.nodes.push(NodeStatus {
        id: 4,
        answers: true,
        ..NodeStatus::default()
    });
    assert_eq!(
        next(&spec("business"), &status),
        add,
        "node 4 is a data node"
    );
    status.nodes[3].witness = true;
    let replace = Some(Action::Replace { old: 3, new: 4 });
    assert_eq!(next(&spec("business"), &status), replace);
}

/// A simulated service that applies each action immediately and checks that it keeps its majority.
struct World {
    status: ServiceStatus,
    next_id: u64,
}

impl World {
    fn of(plan: &str) -> World {
        let (data, witnesses) = shape_of(plan);
        let mut status = three_nodes();
        let count = u64::try_from(data + witnesses).unwrap();
        status.nodes = (1..=count).map(node).collect();
        status
            .nodes
            .iter_mut()
            .skip(data)
            .for_each(|n| n.witness = true);
        World {
            status,
            next_id: count + 1,
        }
    }

    fn node(&mut self, id: u64) -> &mut NodeStatus {
        self.status.nodes.iter_mut().find(|n| n.id == id).unwrap()
    }

    fn apply(&mut self, action: &Action) {
        let voters = self.status.nodes.iter().filter(|n| n.voter).count();
        match *action {
            Action::SetPlan => self.status.planned = true,
            Action::AddNode { witness, .. } => {
                let id = self.next_id;
                self.next_id += 1;
                self.status.nodes.push(NodeStatus {
                    id,
                    witness,
                    answers: true,
                    ..NodeStatus::default()
                });
            }
            Action::Join(id) => {
                let n = self.node(id);
                (n.member, n.voter) = (true, true);
            }
            Action::HandOver(id) => {
                let successor = self.node(id);
                assert!(successor.voter && !successor.witness);
                self.status.primary = Some(id);
            }
            Action::Restart(id) => {
                assert_ne!(
                    self.status.primary,
                    Some(id),
                    "the primary hands over first"
                );
                assert!(voters > 2, "the others are no majority meanwhile");
                self.node(id).outdated = false;
            }
            Action::Leave(id) => {
                assert_ne!(
                    self.status.primary,
                    Some(id),
                    "the primary hands over first"
                );
                self.status.nodes.retain(|n| n.id != id);
            }
            ref other => panic!("{other:?} changes no plan"),
        }
    }
}

#[test]
fn every_plan_change_converges() {
    let plans = ["hobbyist", "startup", "business", "premium"];
    for from in plans {
        for to in plans {
            for outdated in [false, true] {
                let mut world = World::of(from);
                world.status.planned = false;
                let all = world.status.nodes.iter_mut();
                all.for_each(|n| n.outdated = outdated);

                let mut steps = Vec::new();
                while let Some(action) = next(&spec(to), &world.status) {
                    world.apply(&action);
                    steps.push(action);
                    assert!(steps.len() < 20, "{from} to {to} has no end: {steps:?}");
                }

                let (data, witnesses) = shape_of(to);
                let nodes = &world.status.nodes;
                let count = |witness| nodes.iter().filter(|n| n.witness == witness).count();
                assert_eq!(
                    (count(false), count(true)),
                    (data, witnesses),
                    "{from} to {to}"
                );
                assert!(
                    nodes.iter().all(|n| !n.outdated && n.voter),
                    "{from} to {to}"
                );
                if from == to && !outdated {
                    assert_eq!(steps, [Action::SetPlan]);
                }
            }
        }
    }
}

#[test]
fn no_node_is_stopped_while_a_voter_is_unreachable_or_lagging() {
    for inject_fault in [
        |n: &mut NodeStatus| n.answers = false,
        |n: &mut NodeStatus| n.lag = LAG_MAX + 1,
    ] {
        let mut status = three_nodes();
        status.nodes[1].outdated = true;
        assert_eq!(premium(&status), Some(Action::Restart(2)));
        inject_fault(&mut status.nodes[2]);
        assert_eq!(premium(&status), None);
        assert_eq!(next(&spec("startup"), &status), None);
    }
}

#[test]
fn an_unreachable_outdated_node_is_restarted() {
    let mut status = three_nodes();
    (status.nodes[2].answers, status.nodes[2].silent) = (false, true);
    assert_eq!(premium(&status), None, "the node is up to date");
    status.nodes[2].outdated = true;
    assert_eq!(premium(&status), Some(Action::Restart(3)));
    status.nodes[2].silent = false;
    assert_eq!(premium(&status), None, "the node may be restarting");
}
