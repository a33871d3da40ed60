//! Handles a Docker host that refuses to start a new node, for example because a port is taken or
//! its disk is full. A replacement node is placed on another host.
//!
//! Invariant: the node is marked as lost, so that it gets replaced, only if it has no data yet and
//! another host can run the replacement. Otherwise its start is retried on the same host. A host
//! that refused a node is skipped for an hour, so that nodes do not move back and forth.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::errors::Error;

use super::{Container, LOST_MARKER};
use crate::docker_host::{DockerHost, DockerHosts};
use crate::spec::replace;

/// How long a Docker host that refused a node is skipped, if there are others.
const SKIP_DURATION: Duration = Duration::from_secs(3600);

/// Returns the path of the marker file whose modification time records when `host` last refused to
/// start a node.
fn refusal_marker(dir: &Path, host: &str) -> PathBuf {
    dir.join(format!("refused-{host}"))
}

/// Whether a Docker host has recently refused a new node of the cluster in `dir`.
pub(crate) fn has_refused(dir: &Path, host: &str) -> bool {
    let at = std::fs::metadata(refusal_marker(dir, host)).and_then(|m| m.modified());
    at.is_ok_and(|at| at.elapsed().is_ok_and(|since| since < SKIP_DURATION))
}

/// Drops the hosts that have recently refused a node, unless all of them have.
pub(crate) fn without_refusals(mut hosts: DockerHosts, dir: &Path) -> DockerHosts {
    let is_refusing = |host: &DockerHost| has_refused(dir, &host.name);
    if !hosts.all.iter().all(is_refusing) {
        hosts.all.retain(|host| !is_refusing(host));
    }
    hosts
}

impl Container {
    /// Marks the node as lost if `error` is a refusal by its Docker host, it has no data yet, and
    /// another host can run a replacement. Returns `error`.
    pub(super) fn handle_refusal(&self, error: anyhow::Error, has_data: bool) -> anyhow::Error {
        if let Some(Error::DockerResponseServerError {
            status_code: 500.., ..
        }) = error.downcast_ref::<Error>()
            && !has_data
            && let Err(why) = self.abandon()
        {
            tracing::warn!("cannot move the node; retrying on the same Docker host: {why:#}");
        }
        error
    }

    fn abandon(&self) -> anyhow::Result<()> {
        let (Some(home), Some(placement)) = (&self.node.home, &self.spec.engines) else {
            return Ok(());
        };
        replace(&refusal_marker(&self.dir, &home.engine), b"", false)?;
        let available = DockerHosts::read(&placement.file)?.available(&self.spec.program)?;
        let has_other = available
            .all
            .iter()
            .any(|e| !has_refused(&self.dir, &e.name));
        // Move a node only once the cluster has formed. An initial member must stay on its host,
        // because the other initial members are configured with its address.
        if self.spec.formed && has_other {
            replace(&self.node_dir().join(LOST_MARKER), b"", true)?;
        }
        Ok(())
    }
}
