//! Runs each job against a fake platform, and crashes the controller before and after every action
//! and every save.
//!
//! Each seed first runs without a crash. It is then replayed once for each point at which that run
//! could have crashed. After the chosen crash, a few more follow at random. A crash drops the job's
//! future and the controller's memory, so only the fake's records remain.

mod backups;
mod deletion;
mod pair;
mod repair;
mod resharding;
mod restore;

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::{EventKind, Reporter};

/// The number of steps within which a job must end. Each takes one simulated second.
const STEPS_MAX: usize = 1000;
const CRASHES_MAX: usize = 3;

type Check = Result<(), &'static str>;

fn require(condition: bool, violation: &'static str) -> Check {
    condition.then_some(()).ok_or(violation)
}

/// A service with its records, and the controller that carries out one job on it.
trait World: Sized {
    const SEEDS: u64;

    /// What the controller loses in a crash.
    type Memory: Default;

    fn new(rng: &mut StdRng) -> Self;

    /// Lets the real reconciler take a step. Returns whether the job has ended.
    async fn reconcile(fake: &mut Fake<Self>, memory: &mut Self::Memory) -> bool;

    /// What the nodes, the clients and the user do between two steps.
    fn pass_time(&mut self, _rng: &mut StdRng) {}

    /// Forgets what the platform had only in memory.
    fn restart(&mut self) {}

    fn note_event(&mut self, _kind: EventKind) {}

    /// Checks what must hold after every action.
    fn check(&self) -> Check;

    /// Checks what must hold once the job has ended.
    fn check_end(&self) -> Check;
}

struct Run<W> {
    world: W,
    rng: StdRng,
    now: Instant,
    history: Vec<String>,
    violation: Option<&'static str>,
    points_passed: usize,
    first_crash: Option<usize>,
    crashes: usize,
}

/// The fake platform. Each module implements its job's `Platform` for this type.
struct Fake<W>(Rc<RefCell<Run<W>>>);

impl<W: World> Fake<W> {
    fn share(&self) -> Fake<W> {
        Fake(self.0.clone())
    }

    fn world(&self) -> Ref<'_, W> {
        Ref::map(self.0.borrow(), |run| &run.world)
    }

    /// Performs one atomic action or save, with a possible crash on each side.
    async fn act<T>(
        &self,
        name: impl Into<String>,
        effect: impl FnOnce(&mut W, &mut StdRng) -> T,
    ) -> T {
        self.crash_point().await;
        let result = self.apply(name.into(), effect);
        self.crash_point().await;
        result
    }

    fn apply<T>(&self, name: String, effect: impl FnOnce(&mut W, &mut StdRng) -> T) -> T {
        let run = &mut *self.0.borrow_mut();
        if !name.is_empty() && run.violation.is_none() {
            run.history.push(name);
        }

        let result = effect(&mut run.world, &mut run.rng);
        run.violation = run.violation.or(run.world.check().err());
        result
    }

    /// Never completes if the controller crashes here. Nothing else in a fake ever waits.
    async fn crash_point(&self) {
        if self.crashes_now() {
            std::future::pending().await
        }
    }

    fn crashes_now(&self) -> bool {
        let run = &mut *self.0.borrow_mut();
        let is_first = run.first_crash == Some(run.points_passed);
        let is_further = (1..CRASHES_MAX).contains(&run.crashes) && run.rng.random_ratio(1, 12);

        run.points_passed += 1;
        run.crashes += usize::from(is_first || is_further);
        is_first || is_further
    }

    fn run_to_end(&mut self) -> Check {
        let mut memory = W::Memory::default();
        for _ in 0..STEPS_MAX {
            let has_ended = W::reconcile(self, &mut memory).now_or_never();
            if has_ended.is_none() {
                memory = W::Memory::default();
                self.apply("crash".into(), |world, _| world.restart());
            }

            self.0.borrow().violation.map_or(Ok(()), Err)?;
            if has_ended == Some(true) {
                return self.world().check_end();
            }

            self.apply(String::new(), W::pass_time);
            self.0.borrow_mut().now += Duration::from_secs(1);
        }
        Err("the job does not end")
    }
}

impl<W: World> Reporter for Fake<W> {
    async fn report(&mut self, kind: EventKind, text: String) {
        self.act(text, |world, _| world.note_event(kind)).await;
    }
}

/// Runs one seed, and returns the number of points at which it could have crashed.
fn replay<W: World>(seed: u64, first_crash: Option<usize>) -> Result<usize, String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut fake = Fake(Rc::new(RefCell::new(Run {
        world: W::new(&mut rng),
        rng,
        now: Instant::now(),
        history: Vec::new(),
        violation: None,
        points_passed: 0,
        first_crash,
        crashes: 0,
    })));

    let result = fake.run_to_end();
    let run = &mut *fake.0.borrow_mut();
    run.history.dedup();
    result
        .map(|()| run.points_passed)
        .map_err(|violation| format!("{violation}; seed {seed}: {}", run.history.join(", ")))
}

/// Returns the number of runs, or the first violation with the actions that led to it.
fn crash_everywhere<W: World>() -> Result<usize, String> {
    let mut runs = 0;
    for seed in 0..W::SEEDS {
        let points = replay::<W>(seed, None)?;
        for point in 0..points {
            replay::<W>(seed, Some(point))?;
        }
        runs += points + 1;
    }
    Ok(runs)
}

thread_local! {
    static BUG: Cell<&'static str> = const { Cell::new("") };
}

pub(crate) fn has_bug(name: &str) -> bool {
    BUG.get() == name
}

/// Checks that the job survives every crash, and that each of the `bugs` causes its violation.
fn check_job<W: World>(bugs: &[(&'static str, &str)]) {
    let runs = crash_everywhere::<W>().unwrap();
    println!("{runs} runs");

    for (bug, violation) in bugs {
        BUG.set(bug);
        let found = crash_everywhere::<W>().expect_err(bug);
        assert!(found.starts_with(violation), "{bug}: {found}");
    }
}
