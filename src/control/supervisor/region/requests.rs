//! Passes a user's requests about a pair of regions to the service in a directory. The command line
//! and the console both use these.
//!
//! Invariant: a forced promotion and the supervisor's switch to a new copy exclude each other.

use std::path::Path;
use std::time::{Duration, Instant};

use pontoon_admin_client::region::{Client, Error};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::RegionStatus;

use super::{last_role, resync, try_lock};
use crate::shards::{self, resize};
use crate::{Cluster, credentials, spec};

/// How long an election may take, before the nodes are stopped for a copy.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a request is repeated after an interruption.
const RETRY_DELAY: Duration = Duration::from_millis(250);

fn refused(error: impl Into<anyhow::Error>) -> Error {
    Error::Refused(format!("{:#}", error.into()))
}

/// Connects to the primary of the cluster in `dir`.
pub async fn connect(dir: &Path) -> Result<Client, Error> {
    let spec = spec::require(dir).map_err(refused)?;

    // The certificate is replaced when the cluster switches to a new copy.
    let credentials = Credentials::open(&spec.cluster_id, credentials(dir));
    let credentials = credentials.map_err(|error| Error::Interrupted(error.to_string()))?;

    let addresses = Vec::from_iter(spec.nodes.iter().map(|node| spec.peer_addr(node)));
    Client::connect(&credentials, &addresses).await
}

/// Makes the standby in `root` the source, and returns its status from before that. The request is
/// repeated through elections until `timeout`, for as long as the service `is_running`.
pub async fn promote(
    root: &Path,
    force: bool,
    timeout: Duration,
    is_running: impl Fn() -> bool,
) -> Result<RegionStatus, Error> {
    let deadline = Instant::now() + timeout;
    let mut first_status = None;
    let found = loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match try_promotion(root, force, left, &mut first_status).await {
            Err(Error::NoPrimary | Error::Interrupted(_)) if !left.is_zero() && is_running() => {}
            result => break result?,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    end_resharding(root, &found).map_err(refused)?;

    // An attempt whose reply was lost may have succeeded.
    let before = first_status
        .filter(|_| found.role != "standby")
        .unwrap_or(found);
    if before.role == "standby" {
        // If this fails, the supervisor repeats it.
        let _ = last_role::record_promotion(root, &before);
    }
    Ok(before)
}

async fn try_promotion(
    root: &Path,
    force: bool,
    timeout: Duration,
    first_status: &mut Option<RegionStatus>,
) -> Result<RegionStatus, Error> {
    let mut client = connect(root).await?;
    if first_status.is_none() {
        *first_status = Some(client.status().await?);
    }
    if !force {
        return client.promote(false, timeout).await;
    }

    let busy =
        || Error::Interrupted("the service is switching to a new copy or other shards".into());
    let _lock = try_lock(root).map_err(refused)?.ok_or_else(busy)?;
    client.promote(true, timeout).await
}

/// Records that a change of the shards has ended, if the standby's supervisor has not yet.
fn end_resharding(root: &Path, before: &RegionStatus) -> anyhow::Result<()> {
    let count = shards::count(root)?;
    let is_settled = before.role == "standby" && before.settled_shards == u32::from(count);
    let has_surplus = Cluster::at(shards::dir_of(root, count)).exists();

    if is_settled && !has_surplus && resize::goal(root) == Some(count) {
        resize::end(root, None)?;
    }
    Ok(())
}

/// Makes the running service in `root` take a new copy in the background. If a shard has no primary,
/// the supervisor stops the nodes for that. `peer` is the other region's endpoint, or empty.
pub async fn resync(root: &Path, peer: &str) -> Result<(), Error> {
    if has_primaries(root).await? {
        connect(root).await?.resync().await.map(drop)
    } else {
        resync::request(root, peer).await.map_err(refused)
    }
}

/// Whether every shard of the service in `root` has a primary, or soon gets one.
async fn has_primaries(root: &Path) -> Result<bool, Error> {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    for dir in shards::dirs(root).map_err(refused)? {
        while connect(&dir).await.is_err() {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    Ok(true)
}
