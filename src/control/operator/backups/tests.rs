//! Tests of the decisions about backups: what is due, restored, reported and deleted.

mod releases;

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Secret};
use serde_json::{Value, json};

use pontoon_backup::manifest::{Kind, LogPosition, Manifest, Part};
use pontoon_backup::rules::{FILE, Rules, SavedRules};
use pontoon_backup::schedule::DAY_MS;
use pontoon_kube::launch::Target::{self, Index, Newest, Time};
use pontoon_kube::launch::{ArchiveSource, Verified};
use pontoon_kube::names::request;

use super::choose::{choose, needs_log};
use super::collect::{Step, needs_shard, step};
use super::ledger::{secret_name, value_of};
use super::record::{FILES_MAX, RestorePoint, VERSION, canonical};
use super::*;

const START: u64 = 20_000 * DAY_MS;

/// The time at which the log entry `index` is written.
fn time_of(index: u64) -> u64 {
    START + index * 1000
}

/// Builds a manifest chain from ranges of log indexes. A range `(n, n)` becomes a full backup, and
/// any other range a log file.
fn chain(ranges: &[(u64, u64)]) -> Vec<Manifest> {
    let position = |index| LogPosition { term: 1, index };
    let manifest = |(number, &(first, last))| Manifest {
        number,
        cluster: String::new(),
        timeline: 1,
        previous: String::new(),
        part: Part {
            name: String::new(),
            kind: if first == last { Kind::Base } else { Kind::Log },
            first: position(first),
            last: position(last),
            last_time_ms: time_of(last),
            digest: None,
            len: 10,
            sha256: String::new(),
        },
    };
    (1..).zip(ranges).map(manifest).collect()
}

fn cache(extra: Value) -> Cache {
    let backup = json!({ "store": "s3://bucket/", "credentialsSecret": "store" });
    let mut spec = json!({ "plan": "startup", "backup": backup });
    let fields = extra.as_object().cloned().unwrap_or_default();
    spec.as_object_mut().unwrap().extend(fields);
    let mut cache = Cache::new("orders", serde_json::from_value(spec).unwrap());
    cache.metadata.uid = Some("0123456789".into());
    cache
}

fn source(cluster: &str) -> ArchiveSource {
    destination(&cache(Value::Null), cluster).unwrap()
}

/// Makes `cluster` the cache's cluster, with verified backups.
fn back_up(record: &mut Record, cluster: &str, ranges: &[(u64, u64)]) {
    record.follow(&cache(Value::Null).spec, Some(cluster));
    record.begin(&source(cluster));
    record.change(&source(cluster), |timeline| {
        timeline.update_from(&chain(ranges), START);
        timeline.unverified = None;
    });
}

/// Returns a backup record for cluster `a`, with a full backup at index 10 and the log up to 50.
fn record() -> Record {
    let mut record = Record {
        version: VERSION,
        cache: "orders".into(),
        uid: "0123456789".into(),
        ..Record::default()
    };
    back_up(&mut record, "a", &[(10, 10), (11, 30), (31, 50)]);
    record
}

fn stored(record: Record) -> Stored {
    let mut secret = Secret::default();
    secret.metadata.name = Some(secret_name(&record.cache, &record.uid));
    Stored { secret, record }
}

fn chosen(record: &Record, target: Target) -> Result<(String, Target), String> {
    choose(record, target, false).map(|restore| (restore.source.timeline, restore.target))
}

fn prepare(record: &mut Record, target: Target) {
    let (cluster, target) = chosen(record, target).unwrap();
    record.prepared = Some(RestorePoint {
        cluster,
        target,
        shift_expiry: false,
    });
}

#[test]
fn the_progress_of_the_controller_is_kept_in_the_record() {
    let mut record = record();
    record.timelines[0].unverified = Some(7);
    let mut progress = record.progress(record.timelines.last());
    assert_eq!(progress.last.map(|last| last.base_ms), Some(START));
    assert_eq!(progress.unverified.as_deref(), Some("7"));

    progress.is_prune_due = true;
    record.set_progress(&progress);
    assert!(record.is_prune_due);
    assert_eq!(record.timelines[0].unverified, Some(7));

    progress.unverified = None;
    progress.verified_ms = 9;
    record.set_progress(&progress);
    assert_eq!(record.timelines[0].unverified, None);
    assert_eq!(record.verified_ms, 9);
}

#[test]
fn a_request_is_answered_once() {
    let mut cache = cache(Value::Null);
    let mut record = record();
    let mut annotate = |value: &str| {
        let annotations = cache.annotations_mut();
        annotations.insert(request::BACKUP.into(), value.into());
        let requests = Requests::pending(&cache, &record);
        requests.fail(&mut record, "failed");
        (requests.backup, requests.archive)
    };

    assert_eq!(annotate("1"), (Some("1".into()), None));
    assert_eq!(annotate("1"), (None, None));
    let long = "é".repeat(1000);
    assert!(annotate(&long).0.is_some());
    assert_eq!(annotate(&long), (None, None));
}

#[test]
fn a_point_is_restored_from_the_newest_timeline_that_covers_it() {
    let mut record = record();
    record.timelines[0].archived_ms = time_of(60);
    back_up(&mut record, "b", &[(70, 70), (71, 90)]);

    for (target, cluster) in [
        (Newest, "b"),
        (Index(50), "a"),
        (Index(70), "b"),
        (Time(time_of(60)), "a"),
        (Time(time_of(80)), "b"),
    ] {
        assert_eq!(chosen(&record, target), Ok((cluster.into(), target)));
    }

    let times = [9, 61, 91].map(|index| Time(time_of(index)));
    for target in times.into_iter().chain([Index(9), Index(91)]) {
        let error = chosen(&record, target).unwrap_err();
        assert!(error.contains("cover log index 70"), "{error}");
    }

    record.timelines[1].archived_ms = time_of(80);
    let targets = [Newest, Index(91), Time(time_of(81)), Time(time_of(80))];
    let needed = targets.map(|target| needs_log(&record, target));
    assert_eq!(needed, [true, true, true, false]);
}

#[test]
fn without_retention_the_error_names_the_plans() {
    let mut record = record();
    record.follow(&cache(json!({ "plan": "hobbyist" })).spec, None);
    assert!(chosen(&record, Newest).is_ok());
    let error = chosen(&record, Index(20)).unwrap_err();
    assert!(
        error.contains("plans startup, business, premium,"),
        "{error}"
    );
}

#[test]
fn a_restored_cluster_without_a_backup_repeats_its_restore() {
    let mut record = record();
    let spec = cache(Value::Null).spec;
    prepare(&mut record, Index(20));
    // The restore failed, and the cache returned to its cluster.
    record.follow(&spec, Some("a"));
    assert_eq!(chosen(&record, Newest), Ok(("a".into(), Newest)));

    for cluster in ["b", "c"] {
        record.follow(&spec, Some(cluster));
        assert_eq!(chosen(&record, Newest), Ok(("a".into(), Index(20))));
        record.expire(START + 9 * DAY_MS, Some(&source("a")));
        assert!(record.has_backups());
        prepare(&mut record, Newest);
    }

    back_up(&mut record, "c", &[(22, 22)]);
    assert_eq!(chosen(&record, Newest), Ok(("c".into(), Newest)));
}

#[test]
fn a_recovered_cluster_without_a_backup_is_not_restored_from_its_predecessor() {
    let mut record = record();
    prepare(&mut record, Index(20));
    let recovery = json!({ "restoreInPlace": { "clusterId": "a", "node": 2 } });
    record.follow(&cache(recovery).spec, Some("b"));
    let error = chosen(&record, Newest).unwrap_err();
    assert!(error.contains("no full backup yet"), "{error}");
    assert!(chosen(&record, Index(50)).is_ok());
}

#[test]
fn a_change_of_store_or_key_keeps_the_backups_and_makes_a_full_one_due() {
    let mut record = record();
    let mut moved = source("a");
    moved.store = "s3://other".into();
    record.begin(&moved);
    assert_eq!(choose(&record, Newest, false).unwrap().source.seen, 3);

    let mut back = source("a");
    back.master_key_secret = "new".into();
    record.begin(&back);
    let current = record.current(&back).unwrap();
    assert_eq!((current.source.seen, current.base_ms), (3, 0));
    assert_eq!(record.timelines.len(), 2);
    assert_eq!(canonical("s3://bucket/./a/"), canonical("s3://bucket/a"));
}

#[test]
fn an_old_timeline_expires_after_the_retention_period_and_a_verification() {
    let expired = |days, unverified, is_intact: bool, now| {
        let mut record = record();
        back_up(&mut record, "b", &[(70, 70)]);
        record.retention_days = days;
        record.timelines[1].unverified = unverified;
        record.expire(now, is_intact.then(|| source("b")).as_ref());
        assert!(!record.timelines[1].is_expired);
        record.timelines[0].is_expired
    };

    let end = time_of(50);
    assert!(!expired(1, None, true, end + DAY_MS));
    assert!(expired(1, None, true, end + DAY_MS + 1));
    assert!(!expired(1, Some(1), true, end + DAY_MS + 1));
    assert!(!expired(1, None, false, end + DAY_MS + 1));
    assert!(!expired(0, Some(1), true, end + 1));
    assert!(expired(0, None, true, end + 1));
}

#[test]
fn the_backups_of_a_removed_shard_follow_the_retention_of_its_cache() {
    let removed_ms = time_of(1000);
    let mut service = record();
    service.retention_days = 30;
    let mut shard = record();
    shard.cache = format!("{}-shard-1", service.cache);
    shard.gone_ms = Some(removed_ms);

    let day = |count: u64| removed_ms + count * DAY_MS;
    assert!(needs_shard(&service, &shard, day(29)));
    assert!(!needs_shard(&service, &shard, day(30)));
    assert!(!needs_shard(&shard, &shard, day(1)));

    service.gone_ms = Some(day(29));
    assert!(needs_shard(&service, &shard, day(35)));
    assert!(!needs_shard(&service, &shard, day(36)));
}

#[test]
fn the_backups_of_a_deleted_cache_are_kept_for_seven_days() {
    let mut record = record();
    assert_eq!(step(&record, START), Some(Step::StartGrace));
    record.gone_ms = Some(START);
    assert_eq!(step(&record, START + GRACE_MS - 1), None);
    assert_eq!(step(&record, START + GRACE_MS), Some(Step::Delete));
    assert_eq!(step(&Record::default(), START), Some(Step::Delete));
}

#[test]
fn a_fork_reads_a_deleted_namesake_only_if_that_is_what_it_asks_for() {
    let live = Record {
        uid: "live".into(),
        ..Record::default()
    };
    let records = vec![stored(live), stored(record())];
    let uid = |live_uid, target| {
        let found = restore::source_record(records.clone(), live_uid, target);
        found.map(|stored| stored.record.uid).unwrap_or_default()
    };

    assert_eq!(uid(Some("live"), Newest), "live");
    assert_eq!(uid(Some("live"), Time(time_of(20))), "0123456789");
    assert_eq!(uid(Some("without a record"), Newest), "");
    assert_eq!(uid(None, Newest), "0123456789");
}

#[test]
fn the_report_has_the_window_and_the_newest_files() {
    let mut record = record();
    let first = report::report(&record, String::new());
    let files = first
        .files
        .iter()
        .map(|f| (&*f.kind, f.first, f.last, f.bytes));
    let expected = [("base", 10, 10, 10), ("log", 11, 50, 20)];
    assert_eq!(files.collect::<Vec<_>>(), expected);

    let bases: Vec<_> = (100..200).map(|index| (index, index)).collect();
    back_up(&mut record, "b", &bases);
    let second = report::report(&record, String::new());
    assert_eq!(second.files.len(), FILES_MAX);
    assert_eq!(second.files[FILES_MAX - 1].last, 199);
    let window = second.recovery_window.unwrap();
    assert_eq!((window.from_index, window.to_index), (10, 199));

    let late = START + DAY_MS;
    let reason = |timeline, since| Archiving::of(timeline, START, since, late).reason;
    assert_eq!(reason(None, START), "FirstBackupPending");
    assert_eq!(reason(record.timelines.last(), START), "ArchiveLate");
    assert_eq!(reason(record.timelines.last(), late), "OnSchedule");

    // The log is archived on time, but no full backup completes.
    let later = START + 2 * DAY_MS;
    record.timelines.last_mut().unwrap().archived_ms = later;
    let reason = |verified, since| Archiving::of(record.timelines.last(), verified, since, later);
    assert_eq!(reason(START, START).reason, "FullBackupLate");
    assert_eq!(reason(0, START).reason, "FullBackupLate");
    assert_eq!(reason(late, START).reason, "OnSchedule");
    assert_eq!(reason(START, later).reason, "OnSchedule");
}

#[test]
fn the_secret_keeps_its_key_and_a_newer_record_is_not_read() {
    let cache = cache(Value::Null);
    let mut stored = stored(record());
    stored.follow(&cache, Some("a"));
    let read = Stored::decode(stored.clone().encode().unwrap()).unwrap();
    assert_eq!(read.record, stored.record);
    assert_eq!(value_of(&read.secret, "master.key").unwrap().len(), 64);

    let mut again = read.clone();
    again.follow(&cache, Some("a"));
    assert!(again == read);

    stored.record.version += 1;
    let error = Stored::decode(stored.encode().unwrap()).err().unwrap();
    assert!(error.to_string().contains("newer release"), "{error}");
}

#[test]
fn the_rules_are_written_when_they_change_and_never_go_back() {
    let mut stored = stored(record());
    let mut offer = |cluster: &str, index, timeout: &str, store: fn(&RulesCopy, &mut Stored)| {
        let mut rules = Rules::default();
        rules.settings.insert("timeout".into(), timeout.into());
        let saved = SavedRules {
            cluster: cluster.into(),
            term: 1,
            index,
            rules,
            report: None,
        };
        store(&RulesCopy::new(saved).unwrap(), &mut stored);
        let text = value_of(&stored.secret, FILE).unwrap();
        SavedRules::parse(text).unwrap().index
    };

    assert_eq!(offer("a", 5, "1", RulesCopy::store_if_changed), 5);
    assert_eq!(offer("a", 6, "1", RulesCopy::store_if_changed), 5);
    assert_eq!(offer("a", 7, "1", RulesCopy::store), 7);
    assert_eq!(offer("a", 6, "2", RulesCopy::store_if_changed), 7);
    assert_eq!(offer("a", 8, "2", RulesCopy::store_if_changed), 8);
    assert_eq!(offer("b", 3, "2", RulesCopy::store_if_changed), 3);
}

#[test]
fn a_verification_ends_with_its_pod() {
    let outcome = |status: Value, minutes: u64| {
        let pod = Pod {
            status: serde_json::from_value(status).unwrap(),
            ..Pod::default()
        };
        verify::outcome::<Verified>(Some(&pod), Duration::from_secs(minutes * 60), 64 << 30)
    };
    let exited = |exit: Value| {
        let sidecar = json!({ "name": "mesh", "state": { "running": {} } });
        let own = json!({ "name": "pontoon", "state": { "terminated": exit } });
        let status = json!({ "containerStatuses": [sidecar, own] });
        outcome(status, 0).unwrap()
    };

    let verified = exited(json!({ "exitCode": 0, "message": r#"{"index":7,"keys":3}"# }));
    assert_eq!(verified, Ok(Verified { index: 7, keys: 3 }));
    assert!(exited(json!({ "exitCode": 0 })).is_err());
    let corrupt = exited(json!({ "exitCode": 1, "message": "corrupt\n" }));
    assert_eq!(corrupt, Err("corrupt".into()));
    let killed = exited(json!({ "exitCode": 137, "reason": "OOMKilled" }));
    assert!(killed.unwrap_err().contains("OOMKilled"));

    let pending = json!({ "phase": "Pending", "conditions": [{ "message": "no memory" }] });
    assert_eq!(outcome(pending.clone(), 9), None);
    let stuck = outcome(pending, 10).unwrap().unwrap_err();
    assert!(stuck.ends_with("no memory"), "{stuck}");
    assert_eq!(outcome(json!({ "phase": "Running" }), 20 * 60), None);
    assert!(outcome(json!({ "phase": "Running" }), 30 * 60).is_some());
    assert!(outcome(Value::Null, 1).unwrap().is_err());
}

#[test]
fn what_a_restore_replaces_stays_restorable_without_retention() {
    let mut record = record();
    record.keep_replaced(time_of(60));
    back_up(&mut record, "b", &[(10, 10), (11, 45)]);
    record.retention_days = 0;

    record.expire(time_of(59) + GRACE_MS, Some(&source("b")));
    assert_eq!(chosen(&record, Index(40)), Ok(("a".into(), Index(40))));

    record.expire(time_of(60) + GRACE_MS, Some(&source("b")));
    assert!(chosen(&record, Index(40)).is_err());
}

#[test]
fn a_branch_is_the_newest_state_although_its_log_is_shorter() {
    let mut record = record();
    record.branch_off(START);
    let branch = record.branched(source("a"));
    record.begin(&branch);
    record.change(&branch, |t| t.update_from(&chain(&[(20, 20)]), START));

    assert_ne!(branch.store, source("a").store);
    assert_eq!(
        choose(&record, Newest, false).unwrap().source.store,
        branch.store
    );
}

#[test]
fn a_copied_record_of_an_earlier_release_is_recognized_by_its_age() {
    for (created_ms, is_copy) in [(START - 1000, false), (START + 1000, true)] {
        let mut stored = stored(record());
        let created = json!(pontoon_common::time::stamp(created_ms));
        stored.secret.metadata.creation_timestamp = serde_json::from_value(created).unwrap();
        assert_eq!(stored.is_copy(), is_copy);
    }
}
