//! Runs the restore planner against a model, with a crash at every step.

use rand::Rng;
use rand::rngs::StdRng;

use super::*;
use crate::testing::{Crash, Faults, Model, crash_at_every_step};

const SEEDS: u64 = 300;

#[derive(Clone, Copy, Default)]
struct Shard {
    has_backup_loaded: bool,
    /// Its nodes would start with the restored data.
    uses_backup: bool,
    has_given_up_data: bool,
    is_retired: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    NoBackup(u16),
    CorruptBackup(u16),
    MissingSlots,
    /// The user may withdraw the request at any step.
    Withdrawal,
}

struct World {
    planner: fn(&Observed) -> Step,
    /// The operator stores its progress, and loads in the background. The command line stores only
    /// the fence, and starts over.
    is_operator: bool,
    defect: Option<Defect>,
    /// The number of shards that the restored slot maps need.
    needed: u16,
    shards: Vec<Shard>,
    progress: Observed,
    is_fenced: bool,
    has_succeeded: Option<bool>,
}

impl World {
    fn new(rng: &mut StdRng, planner: fn(&Observed) -> Step) -> World {
        let count = rng.random_range(1..=4usize);
        let sources = rng.random_range(1..=4u16);
        let is_operator = rng.random_bool(0.5);
        let defect = match rng.random_range(0..8u8) {
            0 => Some(Defect::NoBackup(rng.random_range(0..sources))),
            1 => Some(Defect::CorruptBackup(rng.random_range(0..sources))),
            2 => Some(Defect::MissingSlots),
            3 if is_operator => Some(Defect::Withdrawal),
            _ => None,
        };

        World {
            planner,
            is_operator,
            defect,
            needed: rng.random_range(1..=sources),
            shards: vec![Shard::default(); count],
            progress: Observed {
                sources,
                stages: vec![Stage::Pending; count],
                ..Observed::default()
            },
            is_fenced: false,
            has_succeeded: None,
        }
    }

    fn run_task(&mut self, number: u16, task: Task) {
        let shard = &mut self.shards[usize::from(number)];
        self.progress.stages[usize::from(number)] = match task {
            Task::Prepare if self.defect == Some(Defect::NoBackup(number)) => {
                self.progress.has_failed = true;
                Stage::Pending
            }
            Task::Prepare => Stage::Prepared,
            Task::Load => {
                shard.uses_backup |= self.is_operator;
                Stage::Loading
            }
            Task::Switch | Task::Retire => {
                shard.uses_backup = true;
                shard.has_given_up_data = true;
                shard.is_retired = task == Task::Retire;
                Stage::Ended
            }
            Task::Discard => {
                shard.has_backup_loaded = false;
                shard.uses_backup = shard.has_given_up_data;
                Stage::Ended
            }
        };
    }

    fn advance_loads(&mut self, rng: &mut StdRng) {
        if self.is_operator && self.progress.is_mixed() {
            return;
        }
        for (number, stage) in (0u16..).zip(&mut self.progress.stages) {
            if *stage != Stage::Loading || self.is_operator && rng.random_bool(0.5) {
                continue;
            }
            if self.defect == Some(Defect::CorruptBackup(number)) {
                self.progress.has_failed = true;
            } else {
                self.shards[usize::from(number)].has_backup_loaded = true;
                *stage = Stage::Loaded;
            }
        }
    }

    fn can_succeed(&self) -> bool {
        matches!(self.defect, None | Some(Defect::Withdrawal))
    }
}

fn require(condition: bool, violation: &str) -> Result<(), String> {
    condition.then_some(()).ok_or_else(|| violation.into())
}

impl Model for World {
    type Step = Step;

    fn plan(&self) -> Option<Step> {
        let is_running = self.has_succeeded.is_none();
        is_running.then(|| (self.planner)(&self.progress))
    }

    fn perform(&mut self, step: Step, faults: &mut Faults) -> Result<(), Crash> {
        match step {
            Step::AddShards => {
                self.shards.push(Shard::default());
                self.progress.stages.push(Stage::Pending);
            }
            Step::Tasks(tasks) if tasks.is_empty() => {}
            Step::Tasks(tasks) => {
                let (number, task) = tasks[faults.rng.random_range(0..tasks.len())];
                self.run_task(number, task);
            }
            Step::Check if self.defect == Some(Defect::MissingSlots) => {
                self.progress.has_failed = true;
            }
            Step::Check => {
                self.is_fenced = !self.is_operator;
                self.progress.verdict = Some(Verdict::Accepted { count: self.needed });
            }
            Step::Reject => self.progress.verdict = Some(Verdict::Rejected),
            Step::Finish => {
                self.shards.retain(|shard| !shard.is_retired);
                faults.crash_point()?;
                self.is_fenced = false;
                self.has_succeeded = Some(true);
                return Ok(());
            }
            Step::Abort => self.has_succeeded = Some(false),
        }

        faults.crash_point()?;
        self.advance_loads(&mut faults.rng);
        self.progress.has_failed |=
            self.defect == Some(Defect::Withdrawal) && faults.rng.random_ratio(1, 12);
        Ok(())
    }

    fn restart(&mut self) {
        if !self.is_operator {
            self.progress = Observed {
                sources: self.progress.sources,
                stages: vec![Stage::Pending; self.shards.len()],
                ..Observed::default()
            };
        }
    }

    fn check(&self) -> Result<(), String> {
        let restored = self.shards.iter().filter(|s| s.uses_backup).count();
        let is_held = self.is_fenced || self.is_operator && self.progress.is_mixed();
        let is_uniform = restored == 0 || restored == self.shards.len();
        require(is_held || is_uniform, "mixed shards can run")?;

        let lacks_backup = matches!(self.defect, Some(Defect::NoBackup(_)));
        require(!lacks_backup || restored == 0, "a needless outage")?;

        let needed = self.shards.iter().take(self.needed.into());
        let loaded = needed.filter(|shard| shard.has_backup_loaded).count();
        let is_replaceable = self.can_succeed() && loaded == usize::from(self.needed);
        let has_all_data = self.shards.iter().all(|shard| !shard.has_given_up_data);
        require(has_all_data || is_replaceable, "data is lost")
    }

    fn check_end(&self) -> Result<(), String> {
        require(!self.is_fenced, "the service cannot start")?;
        if self.has_succeeded == Some(false) {
            require(self.defect.is_some(), "a needless failure")?;
            let is_clean = |shard: &Shard| !shard.uses_backup && !shard.has_backup_loaded;
            return require(self.shards.iter().all(is_clean), "restored data is left");
        }

        require(
            self.shards.len() == usize::from(self.needed),
            "wrong shards",
        )?;
        let is_replaced = self.shards.iter().all(|shard| shard.has_given_up_data);
        require(is_replaced, "previous data is left")
    }
}

fn run(planner: fn(&Observed) -> Step) -> Result<(), String> {
    crash_at_every_step(SEEDS, |rng| World::new(rng, planner))
}

#[test]
fn all_shards_are_restored_or_none_despite_crashes() {
    assert_eq!(run(next), Ok(()));
}

#[test]
fn the_model_rejects_a_check_before_all_shards_are_loaded() {
    let result = run(|observed| match next(observed) {
        Step::Tasks(tasks) if tasks.is_empty() => Step::Check,
        step => step,
    });
    assert!(result.unwrap_err().starts_with("data is lost"));
}

#[test]
fn the_model_rejects_a_failure_that_leaves_shards_restored() {
    let result = run(|observed| match next(observed) {
        Step::Reject => Step::Abort,
        step => step,
    });
    assert!(result.unwrap_err().starts_with("restored data is left"));
}
