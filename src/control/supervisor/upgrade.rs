//! Refuses an upgrade that skips a release while nodes run. The new node would refuse to start too,
//! but only after the old one has stopped.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::task::JoinSet;

use pontoon_admin_client::grpc;
use pontoon_common::release::{self, SkippedRelease};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::Empty;

use crate::status_file::StatusFile;
use crate::{cluster_dir, shards, spec};

/// How long a node may take to accept a connection, and then to report its release.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that the cluster in `dir` may start nodes with the binary or image `program`, which is
/// empty for the default. The node `restarted` stops first, so its release does not matter.
pub(crate) async fn check(
    dir: &Path,
    program: &Path,
    restarted: Option<u64>,
) -> anyhow::Result<()> {
    let Some(old) = find_old_node(dir, restarted).await? else {
        return Ok(());
    };

    let is_image = spec::require(dir)?.engines.is_some();
    let program = program_or_default(dir, program).unwrap_or_default();
    let version = tokio::task::spawn_blocking(move || version_of(&program, is_image)).await?;
    if version.is_some_and(|version| release::refuses_old_peers(&version)) {
        return Err(SkippedRelease(old).into());
    }
    Ok(())
}

/// Whether the cluster in `dir` is stopped, and could not get from its nodes' binary or image to
/// `program` in a rolling upgrade. It must then start with `program`. Blocks.
pub fn needs_start_with(dir: &Path, program: &Path) -> bool {
    let (Ok(spec), Ok(status)) = (spec::require(dir), StatusFile::read(dir)) else {
        return false;
    };
    let is_stopped = !status.running && status.nodes.iter().all(|node| !node.left);
    let version = |program: &Path| version_of(program, spec.engines.is_some()).unwrap_or_default();

    let own = spec
        .nodes
        .iter()
        .map(|node| Path::new(spec.program_of(node)));
    let mut others = own.filter(|own| *own != program);
    is_stopped
        && others.any(|other| release::is_too_old(&version(other)))
        && release::refuses_old_peers(&version(program))
}

/// The default binary is the supervisor's, which can be older than this one.
fn program_or_default(dir: &Path, program: &Path) -> Option<PathBuf> {
    if !program.as_os_str().is_empty() {
        return Some(program.into());
    }
    let pid = cluster_dir::lock_holder(dir).filter(|_| cluster_dir::held(dir))?;
    Some(format!("/proc/{pid}/exe").into())
}

/// The version that a binary prints, or the tag of an image.
fn version_of(program: &Path, is_image: bool) -> Option<String> {
    if is_image {
        let name = program.file_name()?.to_str()?;
        return Some(name.split_once(':')?.1.into());
    }

    let output = Command::new(program).arg("--version").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.split_whitespace().nth(1)?.into())
}

/// Names a running node of any shard of the service that is too old.
async fn find_old_node(dir: &Path, restarted: Option<u64>) -> anyhow::Result<Option<String>> {
    let own = spec::require(dir)?.cluster_id;
    let dirs = shards::root_of(dir).and_then(|root| shards::dirs(&root).ok());

    let mut requests = JoinSet::new();
    for dir in dirs.unwrap_or_else(|| vec![dir.into()]) {
        // A shard whose directory is lost must not block the repairs of the others.
        let Ok(spec) = spec::require(&dir) else {
            continue;
        };
        let is_own = spec.cluster_id == own;
        for node in &spec.nodes {
            if !is_own || Some(node.id) != restarted {
                let addr = spec.peer_addr(node);
                requests.spawn(ask(dir.clone(), spec.cluster_id.clone(), addr, node.id));
            }
        }
    }
    Ok(requests.join_all().await.into_iter().flatten().min())
}

/// Names the node if it replies and is too old.
async fn ask(dir: PathBuf, cluster_id: String, addr: String, id: u64) -> Option<String> {
    let credentials = Credentials::open(&cluster_id, cluster_dir::credentials(&dir)).ok()?;
    let connecting = grpc::connect(&credentials, &addr, Some(id), STATUS_TIMEOUT);
    let mut client = connecting.await.ok()?;

    let reply = tokio::time::timeout(STATUS_TIMEOUT, client.status(Empty {}));
    let status = reply.await.ok()?.ok()?.into_inner();
    release::is_too_old(&status.version).then(|| format!("node {id} at {addr}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_an_image_is_its_tag() {
        let version = |image: &str| version_of(Path::new(image), true);
        assert_eq!(
            version("registry:5000/pontoon:0.5.0").as_deref(),
            Some("0.5.0")
        );
        assert_eq!(version("registry:5000/pontoon"), None);
    }
}
