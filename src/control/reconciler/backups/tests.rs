//! Tests of the schedule: which jobs are due, and which failures are reported.

use pontoon_backup::schedule::DAY_MS;

use super::*;

const START: u64 = 20_000 * DAY_MS;
const PAUSE_MS: u64 = PAUSE.as_millis() as u64;
const LOG: Job = Job::Backup(Base::No);

fn backed_up() -> Record {
    Record {
        last: Some(LastBackups {
            base_ms: START,
            archived_ms: START,
        }),
        ..Record::default()
    }
}

/// A controller whose jobs finish at the time `START`.
struct Subject {
    controller: Controller,
    start: Instant,
}

impl Subject {
    fn new() -> Subject {
        Subject {
            controller: Controller::default(),
            start: Instant::now(),
        }
    }

    /// Returns whether the result is reported.
    fn finish(&mut self, job: Job, result: Result<(), Failure>) -> bool {
        let controller = &mut self.controller;
        let report = controller.finish(job, result, Duration::ZERO, self.start);
        report.is_some()
    }

    fn fail(&mut self, job: Job) -> bool {
        self.finish(job, Err(Failure::Lasting("access denied".into())))
    }

    fn due(&mut self, record: &Record, after_ms: u64, change: fn(&mut Spec)) -> Vec<Job> {
        let mut spec = Spec {
            may_back_up: true,
            may_verify: true,
            may_prune: true,
            ..Spec::default()
        };
        change(&mut spec);
        let now = self.start + Duration::from_millis(after_ms);
        self.controller.due(&spec, record, now, START + after_ms)
    }
}

#[test]
fn the_schedule_takes_a_full_backup_at_once_then_the_log_then_one_daily() {
    let mut subject = Subject::new();
    assert_eq!(subject.due(&Record::default(), 0, |_| ()), [LOG]);
    subject.finish(LOG, Ok(()));

    let mut record = backed_up();
    let mut due = |after_ms, change: fn(&mut Spec)| subject.due(&record, after_ms, change);
    assert_eq!(due(LOG_INTERVAL_MS - 1, |_| ()), []);
    assert_eq!(due(LOG_INTERVAL_MS, |_| ()), [LOG]);
    assert_eq!(due(DAY_MS, |_| ()), [Job::Backup(Base::Due)]);
    assert_eq!(due(DAY_MS, |s| s.are_bases_busy = true), [LOG]);
    assert_eq!(due(DAY_MS, |s| s.may_back_up = false), []);
    assert_eq!(due(PAUSE_MS, |s| s.segment_due = true), [LOG]);
    assert_eq!(due(PAUSE_MS - 1, |s| s.archive_due = true), []);
    assert_eq!(due(0, |s| s.is_log_requested = true), [LOG]);

    // The clock was set back.
    record.last.as_mut().unwrap().archived_ms += LOG_INTERVAL_MS;
    assert_eq!(subject.due(&record, 0, |_| ()), [LOG]);
}

#[test]
fn only_urgent_and_requested_jobs_run_after_a_failure() {
    let mut subject = Subject::new();
    let mut record = backed_up();
    record.last.as_mut().unwrap().base_ms = 0;
    subject.fail(LOG);

    let urgent = Job::Backup(Base::Never);
    let mut due = |after_ms, change: fn(&mut Spec)| subject.due(&record, after_ms, change);
    assert_eq!(due(PAUSE_MS, |_| ()), []);
    assert_eq!(due(PAUSE_MS, |s| s.archive_due = true), [urgent]);
    assert_eq!(due(0, |s| s.is_backup_requested = true), []);
    let requested = due(PAUSE_MS, |s| s.is_backup_requested = true);
    assert_eq!(requested, [Job::Backup(Base::Now)]);

    // The result of an urgent job neither ends nor extends the delay.
    subject.finish(urgent, Ok(()));
    assert_eq!(subject.due(&record, PAUSE_MS, |_| ()), []);
    subject.start += Duration::from_secs(59);
    subject.fail(urgent);
    let due = subject.due(&record, 1000, |_| ());
    assert_eq!(due, [Job::Backup(Base::Due)]);
}

#[test]
fn a_failure_is_reported_once_and_a_transient_one_only_if_it_lasts() {
    let mut subject = Subject::new();
    let mut fail = |failure| {
        let is_reported = subject.finish(LOG, Err(failure));
        let due = subject.due(&Record::default(), PAUSE_MS, |_| ());
        (is_reported, due.is_empty())
    };
    let stopped = |node: u8| Failure::Transient(format!("node {node} stopped"));

    assert_eq!(fail(stopped(1)), (false, false));
    assert_eq!(fail(stopped(2)), (false, false));
    assert_eq!(fail(stopped(3)), (true, false));
    assert_eq!(fail(stopped(4)), (false, false));
    assert_eq!(fail(Failure::Lasting("denied".into())), (true, true));
    assert_eq!(fail(Failure::Interrupted), (false, false));
}

#[test]
fn long_attempts_that_a_node_keeps_failing_are_delayed() {
    let mut subject = Subject::new();
    let is_retried_soon = [(); 4].map(|()| {
        let failure = Failure::Transient("node 1 stopped".into());
        let controller = &mut subject.controller;
        controller.finish(LOG, Err(failure), PAUSE * 2, subject.start);
        subject.due(&Record::default(), PAUSE_MS, |_| ()) == [LOG]
    });
    assert_eq!(is_retried_soon, [true, true, true, false]);
}

#[test]
fn a_failed_verification_delays_only_that_of_the_same_backup() {
    let mut subject = Subject::new();
    let mut record = backed_up();
    record.unverified = Some("1".into());
    let no_backups: fn(&mut Spec) = |spec| spec.may_back_up = false;

    assert_eq!(subject.due(&record, 0, no_backups), [Job::Verify]);
    assert!(subject.fail(Job::Verify));
    assert_eq!(subject.due(&record, PAUSE_MS, no_backups), []);
    assert_eq!(subject.due(&record, DAY_MS, no_backups), [Job::Verify]);
    assert!(!subject.fail(Job::Verify));

    record.unverified = Some("5".into());
    assert_eq!(subject.due(&record, 0, no_backups), [Job::Verify]);
    assert!(subject.controller.verification.failure().is_some());
    assert!(subject.fail(Job::Verify));
}

#[test]
fn pruning_starts_after_backups_and_is_not_repeated_at_once() {
    let mut subject = Subject::new();
    let mut record = backed_up();
    record.is_prune_due = true;

    assert_eq!(subject.due(&record, LOG_INTERVAL_MS, |_| ()), [LOG]);
    assert_eq!(subject.due(&record, 0, |s| s.may_prune = false), []);
    assert_eq!(subject.due(&record, 0, |_| ()), [Job::Prune]);

    subject.finish(Job::Prune, Ok(()));
    assert_eq!(subject.due(&record, 0, |_| ()), []);
    subject.finish(Job::Verify, Ok(()));
    assert_eq!(subject.due(&record, 0, |_| ()), [Job::Prune]);
}

#[test]
fn failed_pruning_is_retried_and_reported_once_for_each_full_backup() {
    let mut subject = Subject::new();
    let mut record = backed_up();
    record.is_prune_due = true;
    let no_backups: fn(&mut Spec) = |spec| spec.may_back_up = false;

    assert!(subject.fail(Job::Prune));
    assert_eq!(subject.due(&record, PAUSE_MS, no_backups), []);
    assert_eq!(subject.due(&record, DAY_MS, no_backups), [Job::Prune]);

    // This attempt gives way to the pruning of other clusters.
    subject.finish(Job::Prune, Ok(()));
    assert!(!subject.fail(Job::Prune));

    record.unverified = Some("5".into());
    assert_eq!(subject.due(&record, 0, no_backups), [Job::Verify]);
    assert!(subject.fail(Job::Prune));
}
