//! The random numbers of scripts on a service with shards.
//!
//! A script that draws a key of another shard is undone, and runs again at the coordinator. If it
//! drew new random numbers there, the keys of its first shard would be favored.
//!
//! Invariant: all runs of a request's script start from the same [`Seed`].

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use pontoon_keyspace::shard::Ownership;

use crate::dispatch::Exec;
use crate::shards::slots;

/// The most seeds that wait for their coordinators. A new one replaces the one at its position.
const KEPT_MAX: usize = 4096;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Seed(pub u64);

impl Seed {
    /// The seed of the script with this `number` among those of a request.
    pub(crate) fn of_script(self, number: u64) -> Seed {
        Seed(xxh3_64_with_seed(&number.to_le_bytes(), self.0))
    }

    /// The seed of a script's next command.
    pub(crate) fn next(self) -> Seed {
        Seed(xxh3_64_with_seed(&[], self.0))
    }
}

/// The seeds of requests that this shard has left to their coordinators, with their clients' IDs.
#[derive(Default)]
pub(crate) struct Kept(Mutex<Vec<Option<(u64, Seed)>>>);

impl Kept {
    fn replace(&self, client: u64, seed: Option<Seed>) -> Option<Seed> {
        let mut entries = self.0.lock();
        entries.resize(KEPT_MAX, None);

        let entry = &mut entries[client as usize % KEPT_MAX];
        let own = entry.take_if(|(owner, _)| *owner == client);
        if let Some(seed) = seed {
            *entry = Some((client, seed));
        }
        own.map(|(_, seed)| seed)
    }
}

/// Returns the seed of a script that is about to run here, unless it can run only once.
pub(super) fn of_next_script(exec: &mut Exec<'_>) -> Option<Seed> {
    Ownership::of(&exec.core.ks.system)?;
    if slots::is_confined(exec.server, exec.core, exec.session) {
        return None;
    }

    let attempts = &mut exec.session.attempts;
    let number = attempts.scripts_run;
    attempts.scripts_run += 1;
    let seed = attempts.seed.get_or_insert_with(|| Seed(rand::random()));
    Some(seed.of_script(number))
}

pub(super) fn keep_for_coordinator(exec: &Exec<'_>) {
    let client = exec.session.client.owner();
    exec.server
        .scripts
        .seeds
        .replace(client, exec.session.attempts.seed);
}

/// Returns the seed of a coordinator's request: that of its first run here, or else a new one.
pub(super) fn for_coordinator(exec: &mut Exec<'_>) -> Seed {
    let client = exec.session.client.owner();
    let kept = &exec.server.scripts.seeds;
    let choose = || {
        kept.replace(client, None)
            .unwrap_or_else(|| Seed(rand::random()))
    };
    *exec.session.attempts.seed.get_or_insert_with(choose)
}
