//! `pontoon dev resync`: asks the primary for a new copy, or else the supervisor, and waits for it.
//! A stopped service is copied by this process.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use serde_json::json;

use pontoon_admin_client::region::REQUEST_TIMEOUT;
use pontoon_proto::RegionStatus;
use pontoon_supervisor::region::requests;
use pontoon_supervisor::region::{self, resync};
use pontoon_supervisor::{Cluster, hold, read_spec, replaced, shards};
use pontoon_term::progress::{reported, waited};

use super::rebuild::{Rebuild, describe_kept};
use super::{POLL_INTERVAL, Target, describe, document, explain, query, standby};

pub(super) async fn run(target: &Target, is_confirmed: bool) -> anyhow::Result<()> {
    let dir = target.dir()?;
    let cluster = Cluster::at(&dir);
    let old_id = cluster.spec()?.cluster_id;
    shards::refuse_shard(&dir, "--dir")?;
    ensure!(
        region::link(&dir)?.is_some(),
        "the service is not paired with another region; create a standby with `pontoon dev \
         --standby-of DIR`"
    );
    ensure!(
        is_confirmed,
        "this replaces the data in {} with the other region's; confirm with --yes",
        dir.display()
    );

    resync::clear_failure(&dir)?;
    if cluster.is_locked() {
        let requested = waited("waiting for a primary", requests::resync(&dir, "")).await;
        requested.map_err(explain)?;

        let following = follows_again(&dir, &old_id);
        let status = reported("resync", || standby::progress(&dir), following).await?;
        target.print(describe(&status), document(&status));
    } else {
        let first = hold(&dir)?;
        let prepared = Rebuild::prepare(&dir, "").await;
        let (rebuild, _lock) = prepared.context("nothing was changed")?;
        rebuild.run(first).await?;

        let shown = dir.display();
        let text = format!("the standby has a new copy; start it with: pontoon dev --dir {shown}");
        target.print(text, json!({ "role": "standby", "link_up": false }));
    }

    let old_nodes = replaced::path(&dir, &old_id);
    if replaced::is_kept(&old_nodes) {
        eprintln!("warning: {}", describe_kept(&old_nodes));
    }
    Ok(())
}

/// Waits until the service in `dir` has replaced the cluster `old_id`, and follows its source.
async fn follows_again(dir: &Path, old_id: &str) -> anyhow::Result<RegionStatus> {
    let cluster = Cluster::at(dir);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Some(text) = resync::failure(dir) {
            bail!(text);
        }

        let is_new = read_spec(dir)?.is_some_and(|spec| spec.cluster_id != old_id);
        match query(dir).await {
            Ok(status) if is_new && status.link_up => return Ok(status),
            Ok(status) if status.role == "source" => bail!("the service was promoted meanwhile"),
            _ => {}
        }

        // The supervisor's lock is free for a moment while it switches to the copy.
        if !cluster.is_locked() {
            tokio::time::sleep(REQUEST_TIMEOUT).await;
            ensure!(
                cluster.is_locked(),
                "the supervisor has stopped before the standby followed; start it, and repeat this \
                 command unless it takes the copy by itself"
            );
        }
    }
}
