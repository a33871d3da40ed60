//! Faults of several kinds at once, for minutes: each kind has a thread of its own that strikes and rests, whatever the others do.
//!
//! Always: the run fails where a kind of fault struck too seldom, one of its faults never in a long run, or most operations were not
//! acknowledged: nothing was tested then. What strikes is in `tracks.rs`, and how often in `pace.rs`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use crate::checks;
use crate::cluster::{Cluster, Setup, retry};
use crate::load::{Load, Shared};
use crate::members::tidy;
use crate::nemesis::{Track, tracks};
use crate::net::Net;
use crate::pace::{self, asked};
use crate::{Place, multi_key, print};

/// In a run of so many, each fault of each kind strikes.
const MANY_MINUTES: usize = 10;
/// Operations whose histories are checked, in a minute, at least.
const CHECKED: usize = 10_000;
/// Their clients. Each waits for its reply, and the cluster is often down: it takes many to do that much, and they fill its batches.
const CLIENTS: usize = 36;
/// Where a machine is too slow for that, the storm goes on until it is done, at most for so many times its minutes.
const LONGER: u32 = 3;
/// How long the cluster may take to be as it was once the storm is over.
const CALM: Duration = Duration::from_secs(60);
/// The log's segments are short, so that there are several, and old ones go.
const SEGMENT: &str = "log_segment_bytes=4194304";

/// A storm's plan.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub business: bool,
    pub linearizable: bool,
    pub minutes: u64,
}

impl Plan {
    /// As `pontoon dev` calls it.
    pub fn name(&self) -> &'static str {
        if self.business { "business" } else { "premium" }
    }
}

/// How often each kind struck, by name.
type Tally = BTreeMap<&'static str, BTreeMap<&'static str, usize>>;

/// What all threads act on.
pub struct Scene<'a> {
    pub cluster: &'a Cluster,
    pub net: &'a Net,
    pub load: &'a Shared,
    pub plan: Plan,
    begun: Instant,
    until: Instant,
    /// When it ends whatever was tested until then.
    last: Instant,
    /// Held by who changes the members, and by who has rules for packets.
    pub members: Mutex<()>,
    pub wire: Mutex<()>,
    tally: Mutex<Tally>,
    /// What did not come about, for people.
    failed: Mutex<BTreeMap<&'static str, (usize, String)>>,
}

/// One storm on a new cluster, and the checks.
///
/// # Errors
/// When anything is wrong, or too little was tested.
pub fn run(
    bin: &Path,
    other: Option<&Path>,
    plan: Plan,
    rng: &mut StdRng,
    keep: bool,
) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let net = Net::make(bin, other, dir.path())?;
    let mut setup = Setup {
        plan: Some(plan.name()),
        program: Some(net.programs[0].wrapper.clone()),
        settings: vec![SEGMENT.into()],
        ..Setup::default()
    };
    let mut stale = multi_key::STALE;
    if plan.linearizable {
        setup.settings.push("standby_reads=linearizable".into());
        stale = Duration::ZERO;
    }
    println!("{plan:?}");
    let mut place = Place::open(bin, &setup, false)?;
    let result = storm(&place.cluster, &net, plan, stale, rng);
    if result.is_err() && keep {
        place.keep();
    }
    result?;
    place.cluster.stop()
}

fn storm(
    cluster: &Cluster,
    net: &Net,
    plan: Plan,
    stale: Duration,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let mut load = Load::start(&cluster.dir, "storm", CLIENTS, stale, rng.random())?;
    let begun = Instant::now();
    let length = Duration::from_secs(60 * plan.minutes);
    let scene = Scene {
        cluster,
        net,
        load: &load.shared,
        plan,
        begun,
        until: begun + length,
        last: begun + length * LONGER,
        members: Mutex::default(),
        wire: Mutex::default(),
        tally: Mutex::default(),
        failed: Mutex::default(),
    };
    std::thread::scope(|scope| {
        for track in tracks(plan) {
            let mut rng = StdRng::seed_from_u64(rng.random());
            let scene = &scene;
            scope.spawn(move || scene.repeat(&track, &mut rng));
        }
        scope.spawn(|| scene.tell());
    });
    let lasted = begun.elapsed();
    net.set(&[], &[])?;
    let tally = scene.tally.into_inner();
    let failed = scene.failed.into_inner();
    for (kind, strikes) in &tally {
        let total: usize = strikes.values().sum();
        println!("  {kind}: {total} strikes: {strikes:?}");
    }
    for (what, (count, last)) in failed {
        println!("  {count} times no {what}, at last: {last}");
    }
    let rarest = tracks(plan).iter().map(|t| struck(&tally, t.kind)).min();
    let (operations, answered) = load.shared.operations();
    let over = Instant::now();
    calm(cluster)?;
    println!("  whole again after {} ms", over.elapsed().as_millis());
    let now = load.shared.clock.now();
    load.shared.wait_ack_after(now, CALM)?;
    load.stop();
    let found = checks::all(cluster, &load.shared)?;
    print(&found);
    let counts = load.shared.counts();
    println!(
        "storm of {} minutes that lasted {} s, {}, standby reads {}: each fault {} times or more; \
         {operations} operations, {answered} acknowledged ({} %); {} in histories; {} acknowledged writes, {} lost; {counts:?}; \
         longest time without an acknowledged write {} ms; {} findings",
        plan.minutes,
        lasted.as_secs(),
        if plan.business {
            "two data nodes and a witness"
        } else {
            "three data nodes"
        },
        if plan.linearizable {
            "linearizable"
        } else {
            "at most 1 s stale"
        },
        rarest.unwrap_or(0),
        answered * 100 / operations.max(1),
        found.operations,
        found.acknowledged,
        found.lost,
        load.shared.silence(0) / 1_000_000,
        found.wrong.len()
    );
    ensure!(
        found.wrong.is_empty() && found.lost == 0,
        "the run is not clean"
    );
    checks::took_place(&load.shared)?;
    let lacking = lacking(&tally, plan);
    ensure!(lacking.is_empty(), "{}", lacking.join("; "));
    ensure!(
        answered * 2 >= operations,
        "most operations were not acknowledged"
    );
    ensure!(
        found.operations >= CHECKED * plan.minutes as usize,
        "too few operations to check"
    );
    ensure!(
        found.contended * 2 >= found.keys,
        "only {} of {} keys were contended",
        found.contended,
        found.keys
    );
    Ok(())
}

/// How often a kind struck.
fn struck(tally: &Tally, kind: &str) -> usize {
    let strikes = tally.get(kind).into_iter();
    strikes.flat_map(BTreeMap::values).sum()
}

/// What struck too seldom.
fn lacking(tally: &Tally, plan: Plan) -> Vec<String> {
    let minutes = plan.minutes as usize;
    let mut lacking = Vec::new();
    for Track { kind, names, .. } in tracks(plan) {
        let total = struck(tally, kind);
        if total < asked(minutes) {
            lacking.push(format!("{kind} struck only {total} times"));
        }
        let strikes = tally.get(kind).cloned().unwrap_or_default();
        let mut names = names.into_iter();
        let never = names.find(|n| minutes >= MANY_MINUTES && !strikes.contains_key(n));
        lacking.extend(never.map(|never| format!("{kind} never struck as: {never}")));
    }
    lacking
}

/// All nodes are members and serve, and nothing is left of a replacement that did not come about.
fn calm(cluster: &Cluster) -> anyhow::Result<()> {
    retry("a calm cluster", CALM, || tidy(cluster))?;
    cluster.wait_whole().map(drop)
}

impl<'a> Scene<'a> {
    pub fn over(&self) -> bool {
        let now = Instant::now();
        now >= self.last || now >= self.until && self.is_enough()
    }

    /// Whether as much was tested as is asked for.
    fn is_enough(&self) -> bool {
        self.in_histories() >= CHECKED * self.plan.minutes as usize
            && lacking(&self.tally.lock(), self.plan).is_empty()
    }

    fn in_histories(&self) -> usize {
        self.load.keys.all().iter().map(|t| t.noted()).sum()
    }

    /// Strikes in rounds, in each of which every name of the track comes up in an order of its own.
    fn repeat(&self, track: &Track<'a>, rng: &mut StdRng) {
        let kind = track.kind;
        let mut round = Vec::new();
        while !self.over() {
            if round.is_empty() {
                round.clone_from(&track.names);
                round.shuffle(rng);
            }
            let due = round.pop().unwrap_or_default();
            let missed = match (track.strike)(self, due, rng) {
                Ok(Some(what)) => {
                    let mut tally = self.tally.lock();
                    *tally.entry(kind).or_default().entry(what).or_default() += 1;
                    None
                }
                // The storm's end cuts it short.
                Ok(None) if self.over() => None,
                Ok(None) => Some(format!("{due}: it hit nothing")),
                Err(error) => Some(format!("{due}: {error:#}")),
            };
            if let Some(why) = missed {
                let mut failed = self.failed.lock();
                let entry = failed.entry(kind).or_default();
                *entry = (entry.0 + 1, why);
            }
            // What never struck comes up again in the same round.
            let tally = self.tally.lock();
            if !tally.get(kind).is_some_and(|t| t.contains_key(due)) {
                round.insert(0, due);
            }
            let struck = struck(&tally, kind);
            drop(tally);
            let full = rng.random_range(track.rest.clone());
            let minutes = self.plan.minutes as usize;
            self.hold(pace::rest(full, struck, self.begun.elapsed(), minutes));
        }
    }

    /// Waits, at most until the storm is over.
    pub fn hold(&self, ms: u64) {
        let end = Instant::now() + Duration::from_millis(ms);
        while !self.over() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            std::thread::sleep(left.min(Duration::from_millis(100)));
        }
    }

    /// Says every ten seconds how it goes.
    fn tell(&self) {
        while !self.over() {
            self.hold(10_000);
            let (operations, answered) = self.load.operations();
            let noted = self.in_histories();
            let tally = self.tally.lock();
            let strikes: usize = tally.values().flat_map(BTreeMap::values).sum();
            println!(
                "  {} s: {operations} operations, {answered} acknowledged, {noted} in histories, {strikes} strikes",
                self.begun.elapsed().as_secs()
            );
            if Instant::now() >= self.until {
                for lacks in lacking(&tally, self.plan) {
                    println!("    {lacks}");
                }
            }
        }
    }
}
