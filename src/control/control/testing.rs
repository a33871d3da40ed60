//! Runs a planner against a model of the world, and crashes the controller at every step.
//!
//! Each seed first runs without a crash. It is then replayed once for each point at which that run
//! could have crashed. After the chosen crash, a few more follow at random.

use std::fmt::Debug;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// The number of steps within which a procedure must end.
const STEPS_MAX: usize = 2000;
const CRASHES_MAX: usize = 3;

/// A world, and a controller that changes it.
pub(crate) trait Model {
    type Step: Debug;

    /// Observes the world and asks the planner. Returns `None` once the procedure has ended.
    fn plan(&self) -> Option<Self::Step>;

    /// Performs a step, and lets the world move on. Call [`Faults::crash_point`] between two
    /// effects that are not atomic.
    fn perform(&mut self, step: Self::Step, faults: &mut Faults) -> Result<(), Crash>;

    /// Forgets what the controller had only in memory.
    fn restart(&mut self);

    /// Checks what must hold after every step and every crash.
    fn check(&self) -> Result<(), String>;

    /// Checks what must hold once the procedure has ended.
    fn check_end(&self) -> Result<(), String>;
}

/// The controller has crashed.
pub(crate) struct Crash;

/// The source of a run's crashes and other random events.
pub(crate) struct Faults {
    pub(crate) rng: StdRng,
    points_passed: usize,
    first_crash: Option<usize>,
    crashes: usize,
}

impl Faults {
    /// Fails if the controller crashes here.
    pub(crate) fn crash_point(&mut self) -> Result<(), Crash> {
        let is_first = self.first_crash == Some(self.points_passed);
        self.points_passed += 1;

        if is_first || (1..CRASHES_MAX).contains(&self.crashes) && self.rng.random_ratio(1, 8) {
            self.crashes += 1;
            return Err(Crash);
        }
        Ok(())
    }
}

/// Returns the first violation in the models that `new` creates, with the steps that led to it.
pub(crate) fn crash_at_every_step<M: Model>(
    seeds: u64,
    new: impl Fn(&mut StdRng) -> M,
) -> Result<(), String> {
    for seed in 0..seeds {
        let replay = |first_crash| {
            let mut faults = Faults {
                rng: StdRng::seed_from_u64(seed),
                points_passed: 0,
                first_crash,
                crashes: 0,
            };
            let mut history = Vec::new();
            let result = run(new(&mut faults.rng), &mut faults, &mut history);

            history.dedup();
            result
                .map(|()| faults.points_passed)
                .map_err(|violation| format!("{violation}; seed {seed}: {}", history.join(", ")))
        };

        for point in 0..replay(None)? {
            replay(Some(point))?;
        }
    }
    Ok(())
}

fn run(
    mut model: impl Model,
    faults: &mut Faults,
    history: &mut Vec<String>,
) -> Result<(), String> {
    for _ in 0..STEPS_MAX {
        let Some(step) = model.plan() else {
            return model.check_end();
        };

        history.push(format!("{step:?}"));
        let performed = model.perform(step, faults);
        if performed.and_then(|()| faults.crash_point()).is_err() {
            history.push("crash".into());
            model.restart();
        }
        model.check()?;
    }
    Err("the procedure does not end".into())
}
