//! What a fork takes from the original service besides its data: the users and settings of its
//! latest timeline, and the configuration keys that `--set` has saved.
//!
//! A restore in place or a recovery starts a new archive, which alone records later removals of
//! users. The archives that one cluster directory has written are the timelines of one service.

use std::path::Path;

use anyhow::Context;
use tokio::sync::OnceCell;

use pontoon_backup::inventory::Inventory;
use pontoon_backup::rules::Rules;
use pontoon_backup::target::Target;
use pontoon_backup::{Error, Repository, settings, writer};
use pontoon_node::restore::last_rules;

use super::{RestoreArgs, check_complete};
use crate::backup::ArchiveArgs;

pub(super) struct Original {
    /// The configuration keys that a new cluster directory inherits.
    pub settings: Vec<(String, String)>,
    /// The latest timeline, if that is not the restored one and its rules apply.
    pub later: Option<LaterTimeline>,
}

pub(super) struct LaterTimeline {
    repository: Repository,
    /// The rules are read once for all shards.
    rules: OnceCell<Rules>,
}

impl Original {
    /// `first` is the archive of the first shard that is restored.
    pub(super) async fn of(args: &RestoreArgs, first: &Repository) -> anyhow::Result<Original> {
        let mut later = None;
        if args.rules.is_none() && !args.earlier_rules {
            later = later_timeline(&args.place, first).await?;
        }
        if let Some(later) = &later {
            let checked = check_complete(args, later, 0, Target::Newest).await;
            checked.with_context(|| unreadable(later))?;
        }

        let mut settings = Vec::new();
        if args.to.is_some() {
            let newest = later.as_ref().unwrap_or(first);
            settings = settings::read(newest).await.with_context(|| {
                format!(
                    "cannot read the original's --set keys; take a backup, or go without them by \
                     deleting settings and copy/settings in the archive of {}",
                    newest.service()
                )
            })?;
        }

        let later = later.map(|repository| LaterTimeline {
            repository,
            rules: OnceCell::new(),
        });
        Ok(Original { settings, later })
    }
}

impl LaterTimeline {
    pub(super) fn name(&self) -> &str {
        self.repository.service()
    }

    /// The newest users and settings in the archive. `data_dir` holds temporary files meanwhile.
    pub(super) async fn rules(&self, data_dir: &Path) -> anyhow::Result<Rules> {
        let read = || async {
            let rules = last_rules(&self.repository, data_dir).await?;
            rules.context("the archive has no intact full backup")
        };
        let rules = self.rules.get_or_try_init(read).await;
        rules.cloned().with_context(|| unreadable(&self.repository))
    }
}

fn unreadable(later: &Repository) -> String {
    format!(
        "cannot read the users and settings of the later timeline {} (to use others, pass --rules \
         FILE or --earlier-rules)",
        later.service()
    )
}

/// The time at which an archive ends; 0 if it has no full backup.
async fn end_ms(repository: &Repository) -> Result<u64, Error> {
    let coverage = Inventory::read(repository, 0).await?.coverage();
    Ok(coverage.map_or(0, |range| range.to_ms))
}

/// Finds the archive that the writer of `own` has written last, unless that is `own` itself.
async fn later_timeline(
    place: &ArchiveArgs,
    own: &Repository,
) -> anyhow::Result<Option<Repository>> {
    let master = place.load_master_key()?;
    let Some(claim) = or_warn(writer::last(own).await).flatten() else {
        return Ok(None);
    };

    let mut latest = None;
    let mut latest_ms = end_ms(own).await?;
    let names = or_warn(Repository::services(&place.store).await).unwrap_or_default();
    for name in names.iter().filter(|name| *name != own.service()) {
        let Some(other) = or_warn(Repository::open(&place.store, &master, name, false).await)
        else {
            continue;
        };
        let writer = or_warn(writer::last(&other).await).flatten();
        if !writer.is_some_and(|writer| writer.is_same_directory(&claim)) {
            continue;
        }

        let other_ms = end_ms(&other).await.with_context(|| unreadable(&other))?;
        if other_ms > latest_ms {
            latest = Some(other);
            latest_ms = other_ms;
        }
    }
    Ok(latest)
}

/// The store may hold the archives of other services, whose state must not prevent this restore.
fn or_warn<T>(read: Result<T, Error>) -> Option<T> {
    match read {
        Ok(value) => Some(value),
        // A directory that is no archive, or an archive with another master key.
        Err(Error::Reach(_) | Error::WrongKey(_)) => None,
        Err(error) => {
            eprintln!(
                "warning: cannot check whether a later timeline has removed users: {}",
                error.redacted()
            );
            None
        }
    }
}
