//! The planner's decisions in single situations, and across each change of plan.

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

fn three() -> ServiceStatus {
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

fn wish(plan: &str) -> ServiceSpec {
    let (data, witnesses) = shape_of(plan);
    ServiceSpec {
        wanted: DesiredState::On,
        data,
        witnesses,
        restore: false,
    }
}

fn premium(seen: &ServiceStatus) -> Option<Action> {
    next(&wish("premium"), seen)
}

#[test]
fn a_node_whose_host_is_given_up_or_shared_gives_its_place() {
    for mark in [
        |n: &mut NodeStatus| (n.away, n.answers) = (true, false),
        |n: &mut NodeStatus| n.crowded = true,
    ] {
        let mut seen = three();
        mark(&mut seen.nodes[1]);
        let witness = false;
        let lost = Some(2);
        assert_eq!(premium(&seen), Some(Action::AddNode { witness, lost }));
        seen.nodes.push(NodeStatus {
            id: 4,
            ..NodeStatus::default()
        });
        assert_eq!(premium(&seen), Some(Action::Replace { old: 2, new: 4 }));
        seen.primary = None;
        assert_eq!(
            premium(&seen),
            None,
            "the others elect one, or nobody decides"
        );
    }
    let mut seen = three();
    seen.nodes[0].crowded = true;
    assert_eq!(premium(&seen), Some(Action::HandOver(2)));
    seen.nodes[2].answers = false;
    assert_eq!(
        premium(&seen),
        None,
        "a voter that does not answer is waited for"
    );
}

#[test]
fn where_the_hosts_of_a_majority_are_silent_someone_is_told_what_can_be_done() {
    let told = |plan: &str, seen: &ServiceStatus| match next(&wish(plan), seen) {
        Some(Action::Alarm(text)) => text,
        other => panic!("{other:?}"),
    };
    let mut seen = three();
    (seen.primary, seen.archived) = (None, true);
    let cut = |n: &mut NodeStatus| (n.away, n.answers) = (true, false);
    cut(&mut seen.nodes[0]);
    assert_eq!(premium(&seen), None, "two of three elect a primary");
    cut(&mut seen.nodes[1]);
    let text = told("premium", &seen);
    assert!(text.contains("the host of nodes 1 and 2."), "{text}");
    assert!(text.contains("`pontoon service recover`"), "{text}");
    // A disk that is gone is none that comes back.
    (seen.nodes[0].away, seen.nodes[0].lost) = (false, true);
    assert!(told("premium", &seen).contains("the host of node 2."));
    // One node alone that is only cut off from here: it may serve, and is not doubled.
    seen = three();
    seen.nodes.truncate(1);
    (seen.primary, seen.archived) = (None, true);
    cut(&mut seen.nodes[0]);
    assert!(told("startup", &seen).contains("the host of node 1."));
}

#[test]
fn a_service_is_started_stopped_and_deleted() {
    let wanted = |wanted| ServiceSpec {
        wanted,
        ..wish("premium")
    };
    let none = ServiceStatus::default();
    assert_eq!(premium(&none), Some(Action::Start));
    assert_eq!(next(&wanted(DesiredState::Off), &none), None);
    assert_eq!(premium(&three()), None);
    let stop = Some(Action::Stop);
    assert_eq!(next(&wanted(DesiredState::Off), &three()), stop);
    assert_eq!(next(&wanted(DesiredState::Gone), &three()), stop);
    assert_eq!(
        next(&wanted(DesiredState::Gone), &none),
        Some(Action::Delete)
    );
}

#[test]
fn a_node_without_its_disk_is_replaced_step_by_step() {
    let mut seen = three();
    (seen.nodes[1].lost, seen.nodes[1].answers) = (true, false);
    let add = Action::AddNode {
        witness: false,
        lost: Some(2),
    };
    assert_eq!(premium(&seen), Some(add));
    seen.nodes.push(NodeStatus {
        id: 4,
        answers: true,
        ..NodeStatus::default()
    });
    let replace = Some(Action::Replace { old: 2, new: 4 });
    assert_eq!(premium(&seen), replace);
    // A console that was killed in the middle finds a learner.
    seen.nodes[3].member = true;
    assert_eq!(premium(&seen), replace);
    // And one that is lost itself meanwhile is not waited for.
    let mut both = seen.clone();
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
    seen.nodes[3].voter = true;
    (seen.nodes[1].member, seen.nodes[1].voter) = (false, false);
    assert_eq!(premium(&seen), Some(Action::RemoveNode(2)));
    seen.nodes.remove(1);
    assert_eq!(premium(&seen), None);
}

#[test]
fn silence_alone_replaces_nobody() {
    let mut seen = three();
    seen.nodes[2].answers = false;
    assert_eq!(premium(&seen), None);
    seen.primary = None;
    assert_eq!(premium(&seen), None);
}

#[test]
fn a_node_that_hangs_is_begun_anew_while_the_others_are_a_majority() {
    let mut seen = three();
    let hang = |n: &mut NodeStatus| (n.answers, n.silent, n.hangs) = (false, true, true);
    hang(&mut seen.nodes[1]);
    assert_eq!(premium(&seen), Some(Action::Revive(2)));
    // A third that is not heard of now, though it may be well.
    seen.nodes[2].answers = false;
    assert_eq!(premium(&seen), None);
    seen.nodes[2].answers = true;
    seen.primary = None;
    assert_eq!(premium(&seen), None, "nobody serves");
    seen.primary = Some(1);
    let mut silent = seen.clone();
    silent.nodes[1].hangs = false;
    assert_eq!(premium(&silent), None, "it may load its data");
    // Whose disk or host is gone is replaced, also by one that hangs itself.
    seen.nodes[1].lost = true;
    let witness = false;
    let lost = Some(2);
    assert_eq!(premium(&seen), Some(Action::AddNode { witness, lost }));
    seen.nodes.push(NodeStatus {
        id: 4,
        member: true,
        ..NodeStatus::default()
    });
    hang(&mut seen.nodes[3]);
    assert_eq!(premium(&seen), Some(Action::Revive(4)));
    // A witness likewise; one node alone is never ended for its silence.
    seen = three();
    seen.nodes[2].witness = true;
    hang(&mut seen.nodes[2]);
    assert_eq!(next(&wish("business"), &seen), Some(Action::Revive(3)));
    seen.nodes.truncate(1);
    hang(&mut seen.nodes[0]);
    for primary in [None, Some(1)] {
        seen.primary = primary;
        assert_eq!(next(&wish("startup"), &seen), None);
    }
}

#[test]
fn a_silent_node_is_replaced_where_the_witness_has_no_room_for_what_it_lacks() {
    let mut seen = three();
    seen.nodes[2].witness = true;
    (seen.nodes[1].answers, seen.nodes[1].silent) = (false, true);
    let business = |seen: &ServiceStatus| next(&wish("business"), seen);
    assert_eq!(business(&seen), None, "the witness keeps what it lacks");
    seen.witness_full = true;
    let witness = false;
    let lost = Some(2);
    let add = Some(Action::AddNode { witness, lost });
    assert_eq!(business(&seen), add);
    seen.nodes[1].silent = false;
    assert_eq!(business(&seen), None, "it may only be begun anew");
    seen.nodes[1].silent = true;
    seen.nodes.push(NodeStatus {
        id: 4,
        answers: true,
        ..NodeStatus::default()
    });
    let replace = Some(Action::Replace { old: 2, new: 4 });
    assert_eq!(business(&seen), replace);
    // It came back before the new one had caught up.
    (seen.nodes[1].answers, seen.nodes[1].silent) = (true, false);
    assert_eq!(business(&seen), Some(Action::RemoveNode(4)));
    seen.nodes.truncate(3);
    (seen.nodes[2].answers, seen.nodes[2].silent) = (false, true);
    assert_eq!(business(&seen), None, "a silent witness is waited for");
    seen.primary = None;
    seen.nodes[1].silent = true;
    assert_eq!(business(&seen), None, "nobody serves");
}

#[test]
fn a_primary_without_its_disk_hands_over_first() {
    let mut seen = three();
    seen.nodes[0].lost = true;
    assert_eq!(premium(&seen), Some(Action::HandOver(2)));
    seen.nodes[1].answers = false;
    assert_eq!(premium(&seen), Some(Action::HandOver(3)));
}

#[test]
fn without_a_primary_someone_is_told() {
    let mut seen = three();
    seen.primary = None;
    seen.archived = true;
    (seen.nodes[0].lost, seen.nodes[1].lost) = (true, true);
    let Some(Action::Alarm(text)) = premium(&seen) else {
        panic!("no alarm");
    };
    assert!(text.contains("nodes 1 and 2"), "{text}");
    seen.nodes[1].lost = false;
    assert_eq!(premium(&seen), None, "two of three elect a primary");
}

#[test]
fn only_where_no_disk_is_left_a_backup_takes_its_place() {
    let mut seen = three();
    seen.primary = None;
    seen.nodes.iter_mut().for_each(|n| n.lost = true);
    assert!(matches!(premium(&seen), Some(Action::Alarm(_))));
    seen.archived = true;
    assert_eq!(premium(&seen), Some(Action::Restore));
    seen.nodes[0].running = true;
    assert_eq!(premium(&seen), None, "it may serve all the same");
    seen.nodes[0].silent = true;
    assert_eq!(premium(&seen), Some(Action::Restore));
    seen.nodes[1].damaged = true;
    assert!(
        matches!(premium(&seen), Some(Action::Alarm(_))),
        "something may be saved"
    );
    seen.nodes[1].damaged = false;
    seen.nodes[2].lost = false;
    assert!(matches!(premium(&seen), Some(Action::Alarm(_))));
    // A disk that is left: only where the archive is seen to have all of it.
    for (last, archived_to, restored) in [
        (Some(8), None, false),
        (Some(8), Some(7), false),
        (None, Some(7), false),
        (Some(7), Some(7), true),
    ] {
        (seen.nodes[2].last, seen.archived_to) = (last, archived_to);
        let next = premium(&seen);
        assert_eq!(next == Some(Action::Restore), restored, "{next:?}");
    }
    // One that had only just been added does not count.
    (seen.nodes[1].lost, seen.nodes[1].voter) = (true, false);
    seen.nodes.push(node(4));
    assert_eq!(premium(&seen), None, "3 and 4 elect one of themselves");
    seen.nodes.pop();
    seen.nodes[1].voter = true;
    // It may have said that before the last was written.
    seen.quiet = false;
    assert_eq!(premium(&seen), None);
    seen.quiet = true;
    let asked = ServiceSpec {
        restore: true,
        ..wish("premium")
    };
    assert_eq!(next(&asked, &three()), Some(Action::Restore));
}

#[test]
fn a_witness_is_replaced_by_a_witness() {
    let mut seen = three();
    (seen.nodes[2].witness, seen.nodes[2].lost) = (true, true);
    let add = Some(Action::AddNode {
        witness: true,
        lost: Some(3),
    });
    assert_eq!(next(&wish("business"), &seen), add);
    seen.nodes.push(NodeStatus {
        id: 4,
        answers: true,
        ..NodeStatus::default()
    });
    assert_eq!(next(&wish("business"), &seen), add, "4 keeps data");
    seen.nodes[3].witness = true;
    let replace = Some(Action::Replace { old: 3, new: 4 });
    assert_eq!(next(&wish("business"), &seen), replace);
}

/// A service that does what it is told at once, and checks that no step takes a majority away.
struct World {
    seen: ServiceStatus,
    next_id: u64,
}

impl World {
    fn of(plan: &str) -> World {
        let (data, witnesses) = shape_of(plan);
        let mut seen = three();
        let count = u64::try_from(data + witnesses).unwrap();
        seen.nodes = (1..=count).map(node).collect();
        seen.nodes
            .iter_mut()
            .skip(data)
            .for_each(|n| n.witness = true);
        World {
            seen,
            next_id: count + 1,
        }
    }

    fn node(&mut self, id: u64) -> &mut NodeStatus {
        self.seen.nodes.iter_mut().find(|n| n.id == id).unwrap()
    }

    fn act(&mut self, action: &Action) {
        let voters = self.seen.nodes.iter().filter(|n| n.voter).count();
        match *action {
            Action::SetPlan => self.seen.planned = true,
            Action::AddNode { witness, .. } => {
                let id = self.next_id;
                self.next_id += 1;
                self.seen.nodes.push(NodeStatus {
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
                let heir = self.node(id);
                assert!(heir.voter && !heir.witness);
                self.seen.primary = Some(id);
            }
            Action::Restart(id) => {
                assert_ne!(self.seen.primary, Some(id), "the primary hands over first");
                assert!(voters > 2, "the others are no majority meanwhile");
                self.node(id).outdated = false;
            }
            Action::Leave(id) => {
                assert_ne!(self.seen.primary, Some(id), "the primary hands over first");
                self.seen.nodes.retain(|n| n.id != id);
            }
            ref other => panic!("{other:?} changes no plan"),
        }
    }
}

#[test]
fn each_plan_becomes_each_other_with_and_without_another_memory() {
    let plans = ["hobbyist", "startup", "business", "premium"];
    for from in plans {
        for to in plans {
            for outdated in [false, true] {
                let mut world = World::of(from);
                world.seen.planned = false;
                let all = world.seen.nodes.iter_mut();
                all.for_each(|n| n.outdated = outdated);
                let mut steps = Vec::new();
                while let Some(action) = next(&wish(to), &world.seen) {
                    world.act(&action);
                    steps.push(action);
                    assert!(steps.len() < 20, "{from} to {to} has no end: {steps:?}");
                }
                let (data, witnesses) = shape_of(to);
                let nodes = &world.seen.nodes;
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
fn nothing_is_taken_away_while_a_voter_is_silent_or_behind() {
    for wrong in [
        |n: &mut NodeStatus| n.answers = false,
        |n: &mut NodeStatus| n.lag = LAG_MAX + 1,
    ] {
        let mut seen = three();
        seen.nodes[1].outdated = true;
        assert_eq!(premium(&seen), Some(Action::Restart(2)));
        wrong(&mut seen.nodes[2]);
        assert_eq!(premium(&seen), None);
        assert_eq!(next(&wish("startup"), &seen), None);
    }
}

#[test]
fn a_node_that_a_release_keeps_from_answering_gets_the_one_that_is_wanted_instead() {
    let mut seen = three();
    (seen.nodes[2].answers, seen.nodes[2].silent) = (false, true);
    assert_eq!(premium(&seen), None, "it has what is wanted");
    seen.nodes[2].outdated = true;
    assert_eq!(premium(&seen), Some(Action::Restart(3)));
    seen.nodes[2].silent = false;
    assert_eq!(premium(&seen), None, "it may only be begun anew");
}
