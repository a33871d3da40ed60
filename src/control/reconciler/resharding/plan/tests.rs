//! Single decisions of the resharding planner.

use super::*;

fn change(count: usize, goal: u16) -> Change {
    Change {
        goal,
        may_evict: false,
        has_archive: true,
        established: vec![true; count],
        has_added: true,
        has_moved: false,
        wording: Wording {
            evict: "pass --evict",
            ..Wording::default()
        },
    }
}

fn plan(change: &Change, completed: &Completed, statuses: &[Option<Status>]) -> Step {
    Observed {
        change,
        completed,
        statuses,
    }
    .next_step()
}

fn set_goal(may_evict: bool) -> Step {
    Step::Shards(ShardStep::SetGoal {
        holder: 0,
        may_evict,
    })
}

fn shards(count: u16, goal: u16) -> Vec<Status> {
    let runs = slot::runs(slot::layout(count)).map(|(range, owner)| (range.len() as u16, owner));
    let map = MapSummary {
        epoch: 5,
        goal,
        holder: 0,
        runs: runs.collect(),
    };
    let status = Status {
        listed: count,
        map: Some(map),
        ..Status::default()
    };
    vec![status; count.into()]
}

#[test]
fn a_standby_region_gets_a_shard_before_its_slots_and_loses_it_after_them() {
    let step = |count: u16, map_goal: u16, goal: u16, standby: Standby| {
        let mut statuses = shards(map_goal, map_goal);
        statuses.resize(count.into(), statuses[0].clone());
        statuses.iter_mut().for_each(|status| status.listed = count);
        statuses[0].standby = Some(standby);

        let statuses: Vec<_> = statuses.into_iter().map(Some).collect();
        plan(
            &change(count.into(), goal),
            &Completed::default(),
            &statuses,
        )
    };
    let standby = |followed, map_epoch| Standby {
        awaits_copy: false,
        followed,
        listed: 3,
        map_epoch,
    };
    let waits = |step: Step| step.to_string().contains("standby region");

    assert!(waits(step(3, 2, 3, standby(2, 5))));
    assert_eq!(step(3, 2, 3, standby(3, 5)), set_goal(false));
    assert!(waits(step(3, 2, 2, standby(3, 4))));
    assert_eq!(step(3, 2, 2, standby(3, 5)), Step::MarkMoved);
}

#[test]
fn a_stalled_change_is_retried_once_and_reported_until_eviction_is_accepted() {
    let mut statuses = shards(3, 2);
    statuses[0].evicts_all_keys = true;
    statuses[0].stall = Some("shard 1 is full".into());
    let statuses: Vec<_> = statuses.into_iter().map(Some).collect();
    let mut change = change(3, 2);
    let mut completed = Completed::default();
    assert_eq!(plan(&change, &completed, &statuses), set_goal(false));

    completed.has_sent_goal = true;
    let step = plan(&change, &completed, &statuses);
    assert!(matches!(step, Step::Stalled(reason) if reason.contains("pass --evict")));

    change.may_evict = true;
    assert_eq!(plan(&change, &completed, &statuses), set_goal(true));
}

#[test]
fn only_the_growth_of_a_full_cache_implies_eviction() {
    let implies = |goal: u16, used_bytes: u64, wanted: u16| {
        let status = Status {
            used_bytes,
            maxmemory: 1000,
            evicts_all_keys: true,
            ..shards(3, goal).remove(0)
        };
        admission::grows_full_cache(&[Some(status)], wanted)
    };
    assert!(implies(3, 999, 4));
    assert!(!implies(3, 900, 4));
    assert!(!implies(3, 999, 2));
    assert!(!implies(2, 999, 3), "going back is not a growth");
}

#[test]
fn progress_counts_the_slots_that_have_moved() {
    let mut status = shards(2, 1).remove(0);
    assert_eq!(percent_done(&[Some(status.clone())], 1), None);
    status.slots_planned = slot::misplaced(slot::layout(4), 1);
    assert_eq!(percent_done(&[Some(status)], 1), Some(33));
}

#[test]
fn no_shard_is_removed_until_all_others_have_the_last_map() {
    let completed = Completed::default();
    let mut statuses: Vec<_> = shards(2, 2).into_iter().map(Some).collect();
    statuses.push(None);
    assert_eq!(plan(&change(3, 2), &completed, &statuses), Step::MarkMoved);
    assert_eq!(plan(&change(3, 1), &completed, &statuses), set_goal(false));

    statuses[1].as_mut().unwrap().map.as_mut().unwrap().epoch -= 1;
    assert_eq!(
        plan(&change(3, 2), &completed, &statuses),
        wait("waiting for shard 1".into())
    );
}

#[test]
fn an_unreachable_shard_delays_its_removal_only_if_it_may_have_had_slots() {
    let completed = Completed {
        has_drained: true,
        ..Completed::default()
    };
    let statuses = [shards(1, 1).pop(), None, None];
    let mut change = change(3, 1);
    change.has_moved = true;
    change.established[1] = false;
    assert_eq!(
        plan(&change, &completed, &statuses),
        Step::Archive(Occasion::Removal, vec![2, 0])
    );

    change.has_archive = false;
    assert_eq!(plan(&change, &completed, &statuses), Step::Unlist);
}
