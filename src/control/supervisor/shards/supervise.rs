//! Supervises a service with any number of shards, and follows changes of that number.
//!
//! Invariant: if one of the shards that a process starts with cannot start, all of them stop. One
//! that is added later, even under the number of a removed one, is tried again instead, because the
//! others are serving.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tracing::{Instrument, Span};

use super::{DIRECTORY, dir_of, directory, read_layout, resumed, root_of, stop_reason};
use crate::run::run_until;
use crate::{ClusterDir, SpecOverrides, StatusFile};

/// How often the number of shards and their nodes are checked.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Supervises the shards that [`super::open`] or [`super::open_one`] returned until `signal`
/// completes, and then stops them. `announce` is called once, when each has had a primary, with the
/// ID of the last such primary.
///
/// # Errors
/// Fails if a shard cannot be started.
pub async fn run(
    shards: Vec<ClusterDir>,
    overrides: &SpecOverrides,
    announce: impl Fn(u64, &[StatusFile]),
    signal: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    tokio::pin!(signal);
    let first_dir = shards[0].dir.clone();
    let root = root_of(&first_dir).unwrap_or_else(|| first_dir.clone());
    stop_reason::clear(&first_dir);
    directory::write(&root)?;

    let first_count = shards.len();
    let started = RefCell::new(BTreeMap::new());
    let on_primary = |number: u16, primary: u64, file: &StatusFile| {
        let mut started = started.borrow_mut();
        if started.len() < first_count {
            started.insert(number, file.clone());
            if started.len() == first_count {
                announce(primary, &started.values().cloned().collect::<Vec<_>>());
            }
        }
    };

    // The shards below this number keep running.
    let wanted = watch::Sender::new(u16::try_from(first_count)?);
    let supervise = async |number: u16, shard: ClusterDir| {
        let mut wanted = wanted.subscribe();
        let shutdown =
            async move { Ok(wanted.wait_for(|count| number >= *count).await.map(drop)?) };
        let running = run_until(
            shard,
            |primary, file| on_primary(number, primary, file),
            shutdown,
        );
        if first_count == 1 && number == 0 {
            return (number, running.instrument(Span::none()).await);
        }

        let result = running
            .instrument(tracing::info_span!("shard", number))
            .await;
        (number, result.with_context(|| format!("shard {number}")))
    };

    let mut running: FuturesUnordered<_> = (0..)
        .zip(shards)
        .map(|(number, shard)| supervise(number, shard))
        .collect();
    let mut numbers: Vec<u16> = (0..*wanted.borrow()).collect();
    let mut updates = tokio::time::interval(UPDATE_INTERVAL);
    let mut last_error = None;
    // The shards that this process has started with, until they end.
    let mut initial = numbers.clone();
    let mut failures = Failures::default();

    let mut result = loop {
        tokio::select! {
            received = &mut signal => break received,
            Some((number, result)) = running.next() => {
                numbers.retain(|other| *other != number);
                let has_not_started = initial.contains(&number)
                    && number < *wanted.borrow()
                    && !started.borrow().contains_key(&number);
                initial.retain(|other| *other != number);

                match result {
                    // The lock of the first shard stands for the whole service.
                    Err(error) if number == 0 || has_not_started => break Err(error),
                    Err(error) => failures.log(number, &error),
                    Ok(()) => failures.forget(number),
                }
            }
            _ = updates.tick() => {
                let updated = update(&root, &wanted, &numbers);
                let error = updated.as_ref().err().map(|error| format!("{error:#}"));
                if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                    tracing::error!("cannot update the shards (will retry): {error}");
                }
                last_error = error;

                for number in updated.unwrap_or_default() {
                    match open_added(&root, number, overrides) {
                        Ok(shard) => {
                            numbers.push(number);
                            running.push(supervise(number, shard));
                        }
                        Err(error) => failures.log(number, &error),
                    }
                }
            }
        }
    };

    stop_reason::record(&first_dir, &result);
    wanted.send_replace(0);
    while let Some((_, stopped)) = running.next().await {
        result = result.and(stopped);
    }
    result
}

/// The last error of each shard that cannot run, so that a recurring one is logged only once.
#[derive(Default)]
struct Failures(BTreeMap<u16, String>);

impl Failures {
    fn log(&mut self, number: u16, error: &anyhow::Error) {
        let error = format!("{error:#}");
        if self.0.get(&number) != Some(&error) {
            tracing::error!("cannot run a shard (will retry; the others keep running): {error}");
            self.0.insert(number, error);
        }
    }

    fn forget(&mut self, number: u16) {
        self.0.remove(&number);
    }
}

/// Keeps the nodes' list of shards current, and stops removed shards. Returns the added ones, which
/// are not among the `running`.
fn update(root: &Path, wanted: &watch::Sender<u16>, running: &[u16]) -> anyhow::Result<Vec<u16>> {
    directory::write(root).context(DIRECTORY)?;
    let layout = read_layout(root)?;
    if layout.is_managed {
        return Ok(Vec::new());
    }

    // Only a change that was asked for stops a shard, and not the loss of a file.
    if layout.goal.is_some() || layout.count > *wanted.borrow() {
        wanted.send_replace(layout.count);
    }
    let added = (1..layout.count).filter(|number| !running.contains(number));
    Ok(added.collect())
}

fn open_added(root: &Path, number: u16, overrides: &SpecOverrides) -> anyhow::Result<ClusterDir> {
    let dir = dir_of(root, number);
    // The shard was created with the current key, which may differ from the flag by now.
    let overrides = SpecOverrides {
        disk_key: None,
        ..resumed(overrides)
    };

    let opened = crate::spec::require(&dir).and_then(|_| ClusterDir::open(&dir, &overrides));
    opened.with_context(|| format!("shard {number}"))
}
