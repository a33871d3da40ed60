//! Lists the addresses of a service's shards for its nodes.
//!
//! Invariant: the list is written before any node starts. The supervisors of all shards write the
//! same content, one at a time.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context;

use pontoon_net::shard_directory::{Directory, Entry};

use super::{DIRECTORY, dirs, read_layout, root_of};
use crate::spec::{Spec, replace, require};

/// Writes the list of shards, unless the file has that content already.
pub(super) fn write(root: &Path) -> anyhow::Result<()> {
    if changed(root)?.is_none() {
        return Ok(());
    }

    let lock = File::open(root).and_then(|dir| dir.lock().map(|()| dir));
    let lock = lock.with_context(|| format!("cannot lock {}", root.display()))?;
    let written = changed(root).and_then(|directory| match directory {
        Some(new) => replace(
            &root.join(DIRECTORY),
            &serde_json::to_vec_pretty(&new)?,
            false,
        ),
        None => Ok(()),
    });
    // A forked child shares the descriptor until its exec, so closing it is not enough.
    lock.unlock()?;
    written
}

/// Returns the current list, if the file differs from it.
fn changed(root: &Path) -> anyhow::Result<Option<Directory>> {
    let old = Directory::read(&root.join(DIRECTORY)).ok();
    let layout = read_layout(root)?;
    // One entry stands for no shards, whatever it contains.
    if layout.count == 1
        && layout.goal.is_none()
        && old.as_ref().is_none_or(|old| old.shards.len() == 1)
    {
        return Ok(None);
    }

    let dirs = dirs(root)?;
    let entry = |(number, dir): (usize, PathBuf)| match require(&dir) {
        Ok(spec) => Ok(entry_of(&spec)),
        // A shard whose directory is lost must not keep the others from starting.
        Err(error) => {
            let kept = old.as_ref().and_then(|old| old.shards.get(number));
            kept.map(without_admin_key).ok_or(error)
        }
    };

    let entries: anyhow::Result<_> = dirs.into_iter().enumerate().map(entry).collect();
    let new = Some(Directory {
        shards: entries?,
        is_converted: layout.is_converted,
    });
    Ok(new.filter(|new| old.as_ref() != Some(new)))
}

fn entry_of(spec: &Spec) -> Entry {
    let data_nodes = spec.nodes.iter().filter(|node| !spec.is_witness(node));
    let peers: Vec<String> = data_nodes.map(|node| spec.peer_addr(node)).collect();
    let address = |port: u16| format!("{}:{port}", spec.host());

    Entry {
        cluster_id: spec.cluster_id.clone(),
        endpoint: address(spec.port),
        replica_endpoint: (peers.len() > 1).then(|| address(spec.replica_port)),
        peers,
        ..Entry::default()
    }
}

/// An earlier release may have named the files of an admin key in `entry`.
fn without_admin_key(entry: &Entry) -> Entry {
    Entry {
        cluster_id: entry.cluster_id.clone(),
        endpoint: entry.endpoint.clone(),
        replica_endpoint: entry.replica_endpoint.clone(),
        peers: entry.peers.clone(),
        ..Entry::default()
    }
}

/// If `dir` holds a shard, returns the names and contents of the files that its containers need.
pub(crate) fn files_for(dir: &Path) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    // A node that has had shards must learn that they are gone.
    let root = root_of(dir).unwrap_or_else(|| dir.into());
    if !root.join(DIRECTORY).exists() && root_of(dir).is_none() {
        return Ok(Vec::new());
    }

    let directory = Directory::read(&root.join(DIRECTORY))?;
    // An upload cannot delete the admin keys that an earlier release gave to the container.
    let emptied = |number| (format!("shard-{number}.key"), Vec::new());
    let mut files: Vec<_> = (0..directory.shards.len()).map(emptied).collect();

    files.push((DIRECTORY.into(), serde_json::to_vec(&directory)?));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_withdrawn_key_is_overwritten_in_containers() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let directory = Directory {
            shards: vec![Entry::default(); 2],
            is_converted: false,
        };
        std::fs::write(dir.join(DIRECTORY), serde_json::to_vec(&directory).unwrap()).unwrap();

        let files = files_for(dir).unwrap();
        assert!(files.contains(&("shard-1.key".into(), Vec::new())));
    }
}
