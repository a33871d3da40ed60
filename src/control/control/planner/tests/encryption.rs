//! The planner's decisions while disk encryption is turned on or off.

use super::*;

fn mismatched(ids: &[u64]) -> DiskStatus {
    DiskStatus {
        mismatched: ids.iter().copied().collect(),
        ..DiskStatus::default()
    }
}

/// The steps that replace all nodes of a plan.
fn steps_of(plan: &str) -> Vec<Action> {
    let mut world = World::of(plan);
    let disks = mismatched(&(1..world.next_id).collect::<Vec<_>>());

    let mut steps = Vec::new();
    while let Some(action) = next_with_disks(&spec(plan), &world.status, &disks) {
        if let Action::Replace { old, new } = action {
            world.apply(&Action::Join(new));
            world.apply(&Action::Leave(old));
        } else {
            world.apply(&action);
        }
        steps.push(action);
        assert!(steps.len() < 20, "{steps:?}");
    }
    steps
}

#[test]
fn nodes_are_replaced_one_at_a_time_and_the_primary_last() {
    let add = |witness, lost| Action::AddNode { witness, lost };
    assert_eq!(
        steps_of("business"),
        [
            add(false, Some(2)),
            Action::Replace { old: 2, new: 4 },
            add(true, Some(3)),
            Action::Replace { old: 3, new: 5 },
            Action::HandOver(4),
            add(false, Some(1)),
            Action::Replace { old: 1, new: 6 },
        ]
    );
    assert_eq!(
        steps_of("startup"),
        [
            add(false, None),
            Action::Join(2),
            Action::HandOver(2),
            Action::Leave(1),
        ]
    );
}

#[test]
fn a_replacement_waits_for_the_plan_and_for_healthy_voters() {
    let disks = mismatched(&[1, 2, 3]);
    let step = |status: &ServiceStatus| next_with_disks(&spec("premium"), status, &disks);

    let mut status = three_nodes();
    status.planned = false;
    assert_eq!(step(&status), Some(Action::SetPlan));

    status.planned = true;
    status.nodes.push(NodeStatus {
        id: 4,
        ..NodeStatus::default()
    });
    status.nodes[2].answers = false;
    assert_eq!(step(&status), None, "the new node is kept meanwhile");
}

#[test]
fn a_voter_without_its_key_is_not_replaced() {
    let mut status = three_nodes();
    status.nodes[2].witness = true;
    status.witness_full = true;
    status.nodes[1].answers = false;
    status.nodes[1].silent = true;
    status.nodes[1].away = true;
    assert!(next(&spec("business"), &status).is_some());

    for mut disks in [mismatched(&[]), mismatched(&[1, 2, 3])] {
        disks.locked.insert(2);
        assert_eq!(next_with_disks(&spec("business"), &status, &disks), None);
    }
}
