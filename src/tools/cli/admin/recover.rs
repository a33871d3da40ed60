//! `pontoon admin recover`: turns one surviving node into a new cluster after the loss of a
//! majority.
//!
//! The command contacts no node; it works on the stopped survivor's disk. The first run changes
//! nothing and prints the node id and its last log id. Recovery proceeds only when --confirm
//! repeats both.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail, ensure};
use rand::RngExt;
use serde_json::json;

use pontoon_backup::rules::{Replacement, Report, SavedRules};
use pontoon_backup::shards::coverage::SINGLE_SHARD_WARNING;
use pontoon_config as config;
use pontoon_raft::force_recover::{Survivor, relocate};
use pontoon_supervisor as supervisor;
use pontoon_term::{ExitStatus, Output, print};

use crate::backup::rules;

/// The arguments of a forced recovery.
#[derive(Debug, clap::Args)]
pub(super) struct Recover {
    /// Configuration file of the surviving node, which must be stopped. Its environment variables
    /// (PONTOON_DATA_DIR and others) also apply
    #[arg(long, value_name = "FILE", conflicts_with = "id")]
    pub config: Option<PathBuf>,
    /// Id of the surviving node, with --dir. The cluster must be stopped
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    /// Move the cluster in --dir to this port, which makes a copy of a directory a separate cluster
    #[arg(long, value_name = "PORT", requires = "id")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Id of the new cluster [default: generated]
    #[arg(long, value_name = "ID")]
    new_cluster_id: Option<String>,
    /// Confirm the recovery with the value that this command prints without --confirm
    #[arg(long, value_name = "NODE@TERM-INDEX", value_parser = crate::lenient::trimmed)]
    confirm: Option<String>,
}

/// Runs the recovery. `dir` is the cluster directory, if the cluster has a supervisor.
pub(super) async fn run(
    args: &Recover,
    dir: Option<&Path>,
    output: Output,
) -> anyhow::Result<ExitStatus> {
    let locked = match (dir, args.id) {
        (Some(dir), Some(id)) => match args.port {
            Some(port) => Some((supervisor::hold_for_fork(dir, port)?, id)),
            None => Some((supervisor::hold(dir)?, id)),
        },
        (Some(_), None) => bail!("--dir requires --id, the id of the surviving node"),
        _ => None,
    };
    if let Some((cluster_dir, id)) = &locked
        && args.port.is_none()
    {
        // If the node ran in a container, copy its data out of the volume. The volume stays
        // unchanged.
        supervisor::fetch(&cluster_dir.dir, *id).await?;
    }

    // Read the configuration as the node does: in a container, it may consist only of environment
    // variables.
    let variables = match locked {
        Some(_) => Vec::new(),
        None => config::Node::variables(),
    };
    let path = match (&locked, &args.config) {
        (Some((cluster_dir, id)), _) => Some(cluster_dir.config_path(*id)),
        (None, Some(path)) => Some(path.clone()),
        (None, None) if variables.iter().any(|(key, _)| key == "data_dir") => None,
        (None, None) => {
            bail!("specify the surviving node with --config FILE, or with --dir and --id")
        }
    };
    let source = config::Source::read(path.as_deref(), &variables, &[])?;
    let mut node = source.load()?;
    if let Some((cluster_dir, id)) = &locked {
        // In a copy of a cluster directory, the configuration file still points to the original's
        // data directory.
        node.data_dir = cluster_dir.node_dir(*id).join("data");
    }

    let _unlocked = match &locked {
        Some((cluster_dir, id)) => supervisor::encryption::unlock_stopped(&cluster_dir.dir, *id)?,
        None => {
            let disk_key = crate::disk_key::source_of(&node);
            pontoon_disk_key::unlock_existing(&node.data_dir, disk_key.as_ref())?
        }
    };
    let mut survivor = Survivor::open(&node.data_dir, node.node_id, node.log_segment_bytes as u32)?;
    if let Some((supervisor::ClusterDir { spec, .. }, id)) = &locked
        && let Some(node_spec) = spec.nodes.iter().find(|node| node.id == *id)
    {
        relocate(
            &mut survivor,
            spec.peer_addr(node_spec),
            spec.client_addr(node_spec),
            spec.announced(node_spec),
        );
    }

    if dir.is_some_and(is_one_of_several_shards) {
        eprintln!("warning: if this node lacks writes, {SINGLE_SHARD_WARNING}");
    }

    let needed = survivor.confirmation();
    match &args.confirm {
        None => {
            print_preview(&survivor, &node.cluster_id, output);
            return Ok(ExitStatus::No);
        }
        Some(given) => ensure!(
            *given == needed,
            "--confirm {given} does not match this disk, which is at {needed}; nothing was changed"
        ),
    }

    let new_id = args.new_cluster_id.clone().unwrap_or_else(|| {
        let stem: String = node.cluster_id.chars().take(24).collect();
        format!(
            "{}-r{:08x}",
            stem.trim_end_matches('-'),
            rand::rng().random::<u32>()
        )
    });
    ensure!(
        new_id != node.cluster_id,
        "--new-cluster-id {new_id} is the old cluster's id; choose another, so that the old nodes \
         cannot connect"
    );
    config::check_cluster_id(&new_id)
        .map_err(|e| anyhow!("invalid --new-cluster-id {new_id}: {e}"))?;
    warn_of_data_loss(&survivor, &new_id);

    // The console's saved copy of the users, allow-list and settings may be newer than this disk.
    let saved = locked
        .as_ref()
        .and_then(|(cluster_dir, _)| rules::saved(cluster_dir));
    let current = saved.map_or_else(Replacement::default, |s| s.replacement(&node.cluster_id));
    let data_dir = node.data_dir.clone();
    let cluster = new_id.clone();
    let databases = u32::try_from(node.databases)?;
    let recover = move || survivor.recover_with(&data_dir, &cluster, databases, &current);
    let (last, installed) = tokio::task::spawn_blocking(recover).await??;

    if let Some((cluster_dir, id)) = locked {
        let dir = cluster_dir.dir.clone();
        cluster_dir.become_one(id, &new_id)?;
        rules::save(
            &dir,
            &SavedRules::installed(&new_id, last.term, last.index, &installed),
        );
    }

    let report = match dir {
        Some(dir) => rules::report(&installed, dir),
        None => Report::of(&installed).with_configured_allow_list(&node.allow_list),
    };
    let is_supervised = dir.is_some();
    print(
        output,
        || {
            let next = if is_supervised {
                "start the cluster from the same directory".to_string()
            } else {
                let location =
                    path.map_or("the node's environment".into(), |p| p.display().to_string());
                format!(
                    "issue certificates for cluster {new_id}, set cluster_id = \"{new_id}\" and \
                     bootstrap = false in {location}, start the node"
                )
            };
            format!(
                "node {} is now the only member of the new cluster {new_id} (log id {}-{})\n\
                 {next}, then add nodes with new ids\n\
                 {}",
                node.node_id,
                last.term,
                last.index,
                report.text("this node's disk")
            )
        },
        || {
            json!({
                "recovered": true, "node": node.node_id, "old_cluster_id": node.cluster_id, "cluster_id": new_id,
                "last_log": { "term": last.term, "index": last.index }, "rules": report,
            })
        },
    );
    Ok(ExitStatus::Yes)
}

fn is_one_of_several_shards(dir: &Path) -> bool {
    let root = supervisor::shards::root_of(dir);
    root.is_some_and(|root| supervisor::shards::count(&root).is_ok_and(|count| count > 1))
}

fn warn_of_data_loss(survivor: &Survivor, new_id: &str) {
    eprintln!(
        "FORCED RECOVERY: node {} is leaving its cluster of {} voters to form cluster {new_id}. \
         Writes that reached only the other nodes will be lost.",
        survivor.id,
        survivor.voters.len()
    );
}

fn print_preview(survivor: &Survivor, cluster: &str, output: Output) {
    let confirm = survivor.confirmation();
    let voters: Vec<u64> = survivor.voters.iter().copied().collect();
    print(
        output,
        || {
            format!(
                "NOTHING WAS CHANGED. Forced recovery permanently removes the other voters of \
                 cluster {cluster}.\n\
                 Acknowledged writes that are not on this node's disk will be lost, and cannot \
                 be identified.\n\
                 Use it only if a majority of the disks of nodes {voters:?} is destroyed, and \
                 run it on the survivor with the highest last log id.\n\
                 node {}: last log id {}-{}, known committed index {}, store index {}\n\
                 To proceed, add --confirm {confirm}",
                survivor.id,
                survivor.last.term,
                survivor.last.index,
                survivor.committed,
                survivor.durable
            )
        },
        || {
            json!({
                "recovered": false, "node": survivor.id, "cluster_id": cluster, "voters": voters,
                "last_log": { "term": survivor.last.term, "index": survivor.last.index }, "time_ms": survivor.time_ms,
                "committed": survivor.committed, "durable": survivor.durable, "confirm": confirm,
            })
        },
    );
}
