//! Adds and removes the directories of shards, around the moves of slots that the nodes make.
//!
//! Invariants: a shard counts only once its directory is complete, and its directory is removed
//! only once it no longer counts. Each function can be repeated after a crash.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};

use pontoon_common::fs::sync_dir;

use super::{Layout, SHARDS_MAX, created, dir_of, directory, link_shared_files, read_layout};
use crate::{Cluster, ClusterDir, SpecOverrides, replaced, spec};

/// How long a removed shard may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// The number of shards that an unfinished change of the service in `root` leads to.
pub fn goal(root: &Path) -> Option<u16> {
    read_layout(root).ok()?.goal
}

/// Records the `goal`, and creates the shards that it needs. `port_of` returns the port of a new
/// one, or `None` for the first free port from the service's port plus its number. Blocks.
///
/// # Errors
/// Fails if a shard cannot be created.
pub fn begin(
    root: &Path,
    goal: u16,
    is_managed: bool,
    port_of: impl Fn(u16) -> Option<u16>,
) -> anyhow::Result<()> {
    create(root, goal, is_managed, port_of)?;

    let mut layout = read_layout(root)?;
    layout.count = layout.count.max(goal);
    layout.write(root)?;
    directory::write(root)
}

/// Like [`begin`], but the new shards do not count yet, and so are not started.
///
/// # Errors
/// Fails if a shard cannot be created.
pub fn create(
    root: &Path,
    goal: u16,
    is_managed: bool,
    port_of: impl Fn(u16) -> Option<u16>,
) -> anyhow::Result<()> {
    let mut layout = read_layout(root)?;
    layout.is_converted |= layout.count == 1;
    layout.is_managed |= is_managed;
    layout.goal = Some(goal);
    layout.write(root)?;
    // A node that starts now needs the file.
    directory::write(root)?;

    let first = spec::require(root)?;
    for number in layout.count..goal {
        let dir = dir_of(root, number);
        if Cluster::at(&dir).exists() {
            let spec = spec::require(&dir)?;
            ensure!(
                !spec.formed,
                "{} is left from a removed shard; finish that change first",
                dir.display()
            );
            continue;
        }

        let port = port_of(number).map_or_else(|| free_port(root, &first, number), Ok)?;
        let overrides = SpecOverrides {
            port: Some(port),
            ..created(&SpecOverrides::default(), &first, number)
        };
        link_shared_files(&dir)?;
        ClusterDir::open(&dir, &overrides).with_context(|| format!("shard {number}"))?;
    }
    Ok(())
}

/// Makes a standby region consist of its first `count` shards, as a change that has not ended. Its
/// shard 0 may lack a slot map meanwhile, because the source decides when it gets or loses one.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn follow(root: &Path, count: u16) -> anyhow::Result<()> {
    let layout = read_layout(root)?;
    if (layout.count, layout.goal, layout.is_converted) == (count, Some(count), true) {
        return Ok(());
    }

    Layout {
        count,
        goal: Some(count),
        is_converted: true,
        ..layout
    }
    .write(root)?;
    directory::write(root)
}

fn free_port(root: &Path, first: &spec::Spec, number: u16) -> anyhow::Result<u16> {
    let mut taken = spec::neighbor_ports(&std::path::absolute(root)?);
    let own = (0..SHARDS_MAX).filter_map(|number| spec::require(&dir_of(root, number)).ok());
    taken.extend(own.flat_map(|spec| [spec.port, spec.replica_port]));

    let is_free =
        |port: &u16| !taken.contains(port) && TcpListener::bind((first.bind, *port)).is_ok();
    let mut ports = first.port.saturating_add(number)..=u16::MAX;
    ports.find(is_free).context("no port is free")
}

/// Makes the service consist of its first `count` shards. The others must own no slot, and are
/// stopped by the supervisor unless a console runs them.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn shrink(root: &Path, count: u16) -> anyhow::Result<()> {
    let layout = read_layout(root)?;
    if layout.count == count {
        return Ok(());
    }

    let goal = layout.goal.or(Some(count));
    Layout {
        count,
        goal,
        ..layout
    }
    .write(root)?;
    directory::write(root)
}

/// Moves the shards that no longer count to `replaced/`, where their logs can still be archived.
/// Returns their cluster IDs. Shards in containers keep their volumes.
///
/// # Errors
/// Fails if a shard does not stop.
pub async fn retire(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut retired = Vec::new();
    let layout = read_layout(root)?;
    for number in (layout.count..SHARDS_MAX).rev() {
        let dir = dir_of(root, number);
        let shard = Cluster::at(&dir);
        if !shard.exists() {
            continue;
        }

        let stopped = async {
            // A supervisor of all shards stops this one by itself.
            if layout.is_managed {
                shard.stop().await?;
            }
            shard.wait_for_lock().await
        };
        let lock = tokio::time::timeout(STOP_TIMEOUT, stopped).await;
        let lock = lock.with_context(|| format!("shard {number} does not stop"))??;
        shard.stop_leftovers(&lock).await?;

        let spec = shard.spec()?;
        if !spec.formed {
            drop(lock);
            shard.purge().await?;
            std::fs::remove_dir_all(&dir)?;
            continue;
        }

        let kept = replaced::path(root, &spec.cluster_id);
        std::fs::create_dir_all(kept.parent().unwrap_or(root))?;
        // The time of this file decides how long the directory is kept.
        std::fs::File::open(dir.join(spec::FILE))?.set_modified(std::time::SystemTime::now())?;
        std::fs::rename(&dir, &kept).with_context(|| kept.display().to_string())?;
        retired.push(spec.cluster_id);
    }

    sync_dir(root)?;
    Ok(retired)
}

/// Ends a change, after the directories of removed shards are gone. If the slots are not yet where
/// they belong, as after a restore, `unfinished` is the goal.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn end(root: &Path, unfinished: Option<u16>) -> anyhow::Result<()> {
    let layout = read_layout(root)?;
    Layout {
        goal: unfinished,
        is_converted: false,
        ..layout
    }
    .write(root)?;
    directory::write(root)
}
