//! Syncs seeded data to the Docker host's disk before the node starts on it. A node syncs only its
//! own writes and assumes that existing files are durable. Docker has no API for this, so a
//! short-lived container runs `sync` in the node's place.

use anyhow::{Context, ensure};
use bollard::models::ContainerCreateBody;
use futures_util::TryStreamExt;

use super::{COPY_TIMEOUT, Container, DATA, MADE};

impl Container {
    /// The node's container, but it syncs the volume and ends.
    pub(super) fn syncing(&self) -> ContainerCreateBody {
        let mut body = self.body.clone();
        body.entrypoint = Some(vec!["sync".into()]);
        body.cmd = Some(vec!["--file-system".into(), DATA.into()]);
        if let Some(labels) = &mut body.labels {
            // Where this is killed meanwhile the next one does not take it for the node.
            labels.remove(MADE);
        }
        if let Some(host) = &mut body.host_config {
            host.port_bindings = None;
        }
        body
    }

    /// Runs that one: returns once all that is in the volume is on the disk.
    pub(super) async fn sync(&self) -> anyhow::Result<()> {
        let docker = self.docker.clone().with_timeout(COPY_TIMEOUT);
        let synced = async {
            docker.start_container(&self.name, None).await?;
            let ended: Vec<_> = docker
                .wait_container(&self.name, None)
                .try_collect()
                .await?;
            ensure!(!ended.is_empty(), "the Docker host reported no exit status");
            Ok(())
        };
        let what = || format!("cannot sync volume {}", self.name);
        synced.await.with_context(what)
    }
}
