//! Tests of replacing the users and settings in a restored keyspace.

use super::*;
use crate::types::Seed;

const END: LogId = LogId { term: 2, index: 50 };

fn entries(pairs: &[(&str, &str)]) -> Entries {
    let pair = |(name, value): &(&str, &str)| (name.as_bytes().into(), value.as_bytes().into());
    pairs.iter().map(pair).collect()
}

fn rules(users: &[(&str, &str)], settings: &[(&str, &str)]) -> Rules {
    Rules {
        users: entries(users),
        settings: entries(settings),
        partial: false,
    }
}

/// Returns a keyspace with the given users and settings, and one key in database `db`.
fn keyspace_with(rules: &Rules, db: u32) -> Keyspace {
    let mut keyspace = crate::Keyspace::new(16, Seed::default());
    let mut effects = Effects::default();
    rules.write(&mut keyspace, &mut effects).unwrap();
    let set = Mutation::StrSet {
        db,
        key: b"key",
        value: b"value",
        expire_at: 0,
    };
    keyspace.mutate(&set, &mut effects).unwrap();
    keyspace
}

fn install(keyspace: &mut Keyspace, current: &Rules, read_at: Option<LogId>) -> Installed {
    let replacement = Replacement {
        current: Some(current.clone()),
        read_at,
        new_password: false,
    };
    let installed = replacement.install(keyspace, &mut Effects::default(), END);
    let installed = installed.unwrap();
    assert!(Rules::in_keyspace(keyspace) == installed.rules);
    installed
}

#[test]
fn the_newer_of_two_sets_of_rules_wins() {
    let old = rules(&[("removed", "on")], &[("timeout", "1")]);
    let current = rules(&[("added", "on")], &[("allow-list", "10.0.0.0/8")]);
    let at = |term, index| Some(LogId { term, index });
    for (read_at, wins) in [
        (None, true),
        (at(2, 50), true),
        (at(3, 40), true),
        (at(2, 49), false),
    ] {
        let installed = install(&mut keyspace_with(&old, 0), &current, read_at);
        assert_eq!(installed.is_current, wins, "{read_at:?}");
        assert!(installed.rules == *if wins { &current } else { &old });
    }
    assert!(install(&mut keyspace_with(&old, 0), &old, at(2, 49)).is_current);
}

#[test]
fn a_partial_copy_keeps_the_settings_that_it_does_not_list() {
    let old = rules(&[], &[("hz", "20"), ("timeout", "1"), ("replicaof", "a 1")]);
    let current = Rules {
        partial: true,
        ..rules(&[], &[("timeout", "2"), ("replicaof", "")])
    };
    let installed = install(&mut keyspace_with(&old, 0), &current, None);
    assert!(installed.rules == rules(&[], &[("hz", "20"), ("timeout", "2")]));
    assert_eq!(installed.notes.len(), 1);
}

#[test]
fn restored_keys_stay_reachable() {
    let mut keyspace = keyspace_with(&Rules::default(), 9);
    let installed = install(&mut keyspace, &rules(&[], &[("databases", "2")]), None);
    assert_eq!(keyspace.selectable(), 10);
    assert!(installed.notes[0].contains("raised to 10"));
}

#[test]
fn a_service_that_stopped_replicating_forgets_its_source() {
    for (mark, keys) in [("place", 1), ("copying", 0)] {
        let mut keyspace = keyspace_with(&rules(&[], &[("replicaof", "a 1")]), 0);
        let source = entries(&[(mark, "x")]);
        write_table(
            &mut keyspace,
            &mut Effects::default(),
            Table::Source,
            &source,
        )
        .unwrap();
        install(&mut keyspace, &Rules::default(), None);
        assert_eq!(
            (
                keyspace.len(),
                keyspace.system.table(Table::Source).size().0
            ),
            (keys, 0)
        );
    }
}

#[test]
fn a_new_password_replaces_those_of_the_default_user_only() {
    let mut fork = rules(
        &[("default", "on #ab nopass ~a* +get"), ("app", "on #cd")],
        &[],
    );
    fork.reset_default_password();
    let default = ("default", "operator-password on ~a* +get");
    assert!(fork == rules(&[default, ("app", "on #cd")], &[]));
}
