//! Encrypted disks: which key a cluster's nodes get, and how that changes.
//!
//! `cluster.json` names the key of new nodes, and that of each existing node. A controller replaces
//! each node that is encrypted while new nodes are not, or the reverse.
//!
//! Invariants:
//! - The cluster directory holds the key's path or command, and never the key.
//! - A node keeps or lacks encryption for its whole life.
//! - A key that is unstable, or opens none of the encrypted nodes, is not saved.

mod disks;
mod key;
mod takeover;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use pontoon_control::planner::DiskStatus;
use pontoon_disk_key::{Error as KeyError, KeyIds, Unlocked, unlock_existing};

use crate::process::Identity;
use crate::run::read_processes;
use crate::spec::{self, Node, Spec, replace};
use crate::status_file::{node_dir, node_name};
use crate::{replaced, shards};
pub(crate) use disks::{
    KEY_ERROR_FILE, KEY_ID_FILE, OTHER_KEY_IDS_FILE, key_error, key_id, key_ids,
};
pub use disks::{check_abandoned, delete_unencrypted, list_disks, rewrap_idle};
pub use key::DiskKey;
pub use pontoon_disk_key::missing_keys_warning;
pub(crate) use takeover::is_supervisor_outdated;
pub use takeover::kill_outdated_supervisor;

/// The file that names the disk key for a cluster that has not been created yet.
const INITIAL_KEY_FILE: &str = "initial-disk-key.json";

/// Makes the cluster that will be created in `dir` use `key`, unless a flag names another.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn set_initial_key(dir: &Path, key: Option<&DiskKey>) -> anyhow::Result<()> {
    let path = dir.join(INITIAL_KEY_FILE);
    let Some(key) = key else {
        return replaced::unless_missing(std::fs::remove_file(&path), &path);
    };

    shards::create_dir(dir)?;
    replace(&path, &serde_json::to_vec(key)?, true)
}

/// Gives all nodes of the new cluster in `dir` the `given` key, or the initial one.
pub(crate) fn initialize(
    spec: &mut Spec,
    given: Option<&DiskKey>,
    dir: &Path,
) -> anyhow::Result<()> {
    let path = dir.join(INITIAL_KEY_FILE);
    let initial: Option<DiskKey> = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => {
            let text = read.with_context(|| path.display().to_string())?;
            serde_json::from_slice(&text)
                .with_context(|| format!("{} is corrupt", path.display()))?
        }
    };

    let key = given.or(initial.as_ref());
    spec.disk_key = key.map(|key| checked(key, spec, dir)).transpose()?;
    for node in &mut spec.nodes {
        node.disk_key.clone_from(&spec.disk_key);
    }
    Ok(())
}

/// Makes a cluster that is about to start use the `given` key, or else its saved one. A node that
/// has outlived its supervisor still reads the key from its previous place.
pub(crate) fn resume(spec: &mut Spec, given: Option<&DiskKey>, dir: &Path) -> anyhow::Result<()> {
    if let Some(key) = given {
        spec.disk_key = Some(checked(key, spec, dir)?);
    }

    let processes = read_processes(dir)?;
    for node in &mut spec.nodes {
        let process = processes.get(&node_name(node.id));
        if !process.is_some_and(Identity::is_running) {
            refresh(node, spec.disk_key.as_ref());
        }
    }
    Ok(())
}

/// Makes an encrypted `node` read the cluster's `key` from its next start.
pub(crate) fn refresh(node: &mut Node, key: Option<&DiskKey>) {
    if node.disk_key.is_some() && key.is_some() {
        node.disk_key = key.cloned();
    }
}

/// Sets the key of the nodes that the cluster in `dir` creates from now on. Blocks.
///
/// # Errors
/// Fails as [`checked`] does, or if a supervisor of an earlier release runs the cluster.
pub fn set_key(dir: &Path, key: Option<&DiskKey>) -> anyhow::Result<()> {
    ensure!(
        !is_supervisor_outdated(dir),
        "the supervisor of {} is of a release without encrypted disks; stop it, and start it with \
         this binary and --disk-key",
        dir.display()
    );
    let current = spec::require(dir)?;
    let key = key.map(|key| checked(key, &current, dir)).transpose()?;

    spec::edit(dir, |spec| {
        spec.disk_key = key;
        Ok(())
    })
}

/// Checks that the cluster `spec` in `dir` can use `key`, and returns it as it is saved. Blocks.
///
/// # Errors
/// Fails if the key is unusable or opens none of the encrypted nodes, or if the nodes' binary does
/// not support encrypted disks.
pub fn checked(key: &DiskKey, spec: &Spec, dir: &Path) -> anyhow::Result<DiskKey> {
    let root = shards::root_of(dir).unwrap_or_else(|| dir.into());
    let (key, keys) = key.checked(&root)?;
    if spec.engines.is_none() {
        check_program(&spec.program)?;
    }

    let given = keys.ids();
    let needed = |node: &Node| Some((node.id, key_ids(dir, node)?));
    let needed: Vec<(u64, KeyIds)> = spec.nodes.iter().filter_map(needed).collect();
    match needed.first() {
        Some((id, ids)) if !needed.iter().any(|(_, ids)| ids.is_opened_by(&given)) => {
            let wrong = KeyError::Wrong {
                dir: node_dir(dir, *id),
                key_id: ids.alternatives(),
                given,
            };
            Err(wrong.into())
        }
        _ => Ok(key),
    }
}

/// Checks that the binary `program`, or this one if that is empty, can encrypt its disk. Blocks.
///
/// # Errors
/// Fails if the binary is of an earlier release.
pub fn check_program(program: &str) -> anyhow::Result<()> {
    if program.is_empty() {
        return Ok(());
    }

    let mut command = Command::new(program);
    command.args(["node", "--help"]).stdin(Stdio::null());
    let output = command.output().with_context(|| program.to_string())?;
    ensure!(
        String::from_utf8_lossy(&output.stdout).contains("--disk-key"),
        "{program} is of a release without encrypted disks; upgrade the nodes first"
    );
    Ok(())
}

/// What the planner needs to know about the disks of the cluster `spec` in `dir`.
pub fn disk_status(dir: &Path, spec: &Spec) -> DiskStatus {
    let locked = spec.nodes.iter().filter(|n| key_error(dir, n).is_some());
    DiskStatus {
        mismatched: mismatched(spec),
        locked: locked.map(|node| node.id).collect(),
    }
}

/// The nodes that must be replaced, because their encryption differs from that of new nodes.
pub fn mismatched(spec: &Spec) -> BTreeSet<u64> {
    let differs = |node: &&Node| node.disk_key.is_some() != spec.disk_key.is_some();
    let nodes = spec.nodes.iter().filter(differs);
    nodes.map(|node| node.id).collect()
}

/// The encrypted nodes that must restart, because they read their key from another place.
pub fn outdated(spec: &Spec) -> BTreeSet<u64> {
    let differs = |node: &&Node| {
        let both = node.disk_key.as_ref().zip(spec.disk_key.as_ref());
        both.is_some_and(|(own, current)| own != current)
    };
    let nodes = spec.nodes.iter().filter(differs);
    nodes.map(|node| node.id).collect()
}

/// Unlocks `data`, in which the data of the new `node` is about to be built. Blocks.
///
/// # Errors
/// Fails if the node's key is unavailable.
pub fn unlock_new(data: &Path, node: &Node) -> anyhow::Result<Unlocked> {
    let source = node.disk_key.as_ref().map(DiskKey::source);
    Ok(pontoon_disk_key::unlock(data, source.as_ref())?)
}

/// Unlocks the data of the stopped node `id` in `dir`, which may be below `replaced/`. Blocks.
///
/// # Errors
/// Fails if the node's key is unavailable, missing or wrong.
pub fn unlock_stopped(dir: &Path, id: u64) -> anyhow::Result<Unlocked> {
    let spec = spec::read_unchecked(dir)?;
    let mut nodes = spec.into_iter().flat_map(|spec| spec.nodes);
    let own = nodes.find(|node| node.id == id).and_then(|n| n.disk_key);

    let data = node_dir(dir, id).join("data");
    let unlock = |key: Option<DiskKey>| unlock_existing(&data, key.map(|k| k.source()).as_ref());
    unlock(own).or_else(|error| {
        // The key may have moved since the node last ran.
        let current = spec::read_unchecked(replaced::owner_of(dir))?;
        Ok(unlock(current.and_then(|spec| spec.disk_key)).map_err(|_| error)?)
    })
}
