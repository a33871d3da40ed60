//! Handles a Docker host that refuses to start a new node, for example because a port is taken or
//! its disk is full. A replacement node is placed on another host.
//!
//! **Invariant**: a node is abandoned only if it has no data yet and another host can run its
//! replacement. Otherwise it is retried on the same host. A host that refused is skipped for an
//! hour, so that nodes do not move back and forth.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::errors::Error;

use super::{Container, GONE};
use crate::docker_host::{DockerHost, DockerHosts};
use crate::spec::replace;

/// For how long an engine that refused a node gets none where there are others.
const PASSED_OVER: Duration = Duration::from_secs(3600);

/// The file in a cluster's folder whose age says when that engine refused a node.
fn mark(dir: &Path, engine: &str) -> PathBuf {
    dir.join(format!("refused-{engine}"))
}

/// Whether an engine has lately refused a new node of the cluster in `dir`.
pub fn has_refused(dir: &Path, engine: &str) -> bool {
    let at = std::fs::metadata(mark(dir, engine)).and_then(|m| m.modified());
    at.is_ok_and(|at| at.elapsed().is_ok_and(|since| since < PASSED_OVER))
}

/// Those that have not; all of them where each has.
pub fn willing(mut engines: DockerHosts, dir: &Path) -> DockerHosts {
    let has = |engine: &DockerHost| has_refused(dir, &engine.name);
    if !engines.all.iter().all(has) {
        engines.all.retain(|engine| !has(engine));
    }
    engines
}

impl Container {
    /// Gives the node up where its engine refused it by this, it has no data yet, and another engine could have one in its place.
    pub(super) fn refused(&self, error: anyhow::Error, has_data: bool) -> anyhow::Error {
        if let Some(Error::DockerResponseServerError {
            status_code: 500.., ..
        }) = error.downcast_ref::<Error>()
            && !has_data
            && let Err(why) = self.give_up()
        {
            tracing::warn!("cannot move the node; retrying on the same Docker host: {why:#}");
        }
        error
    }

    fn give_up(&self) -> anyhow::Result<()> {
        let (Some(home), Some(ground)) = (&self.node.home, &self.spec.engines) else {
            return Ok(());
        };
        replace(&mark(&self.dir, &home.engine), b"", false)?;
        let able = DockerHosts::read(&ground.file)?.able(&self.spec.program)?;
        let has_other = able.all.iter().any(|e| !has_refused(&self.dir, &e.name));
        // One that is to make the cluster waits for its engine: the others know it by its address.
        if self.spec.formed && has_other {
            replace(&self.node_dir().join(GONE), b"", true)?;
        }
        Ok(())
    }
}
