//! Syncs restored data in a volume to the Docker host's disk before the node starts. A node syncs
//! only its own writes and assumes that existing files are durable. Docker has no API for this, so
//! a short-lived container mounts the volume and runs `sync`.

use anyhow::{Context, ensure};
use bollard::models::ContainerCreateBody;
use futures_util::TryStreamExt;

use super::{CONFIG_HASH, COPY_TIMEOUT, Container, DATA};

impl Container {
    /// A variant of the node's container that only syncs the volume and exits.
    pub(super) fn sync_body(&self) -> ContainerCreateBody {
        let mut body = self.body.clone();
        body.entrypoint = Some(vec!["sync".into()]);
        body.cmd = Some(vec!["--file-system".into(), DATA.into()]);
        if let Some(labels) = &mut body.labels {
            // Remove the configuration hash label, so that `Container::start` never mistakes this
            // container for the running node.
            labels.remove(CONFIG_HASH);
        }
        if let Some(host) = &mut body.host_config {
            host.port_bindings = None;
        }
        body
    }

    /// Runs the container from [`Container::sync_body`], and returns once the volume is on disk.
    pub(super) async fn sync(&self) -> anyhow::Result<()> {
        let docker = self.docker.clone().with_timeout(COPY_TIMEOUT);
        let synced = async {
            docker.start_container(&self.name, None).await?;
            let exits: Vec<_> = docker
                .wait_container(&self.name, None)
                .try_collect()
                .await?;
            ensure!(!exits.is_empty(), "the Docker host reported no exit status");
            Ok(())
        };
        let context = || format!("cannot sync volume {}", self.name);
        synced.await.with_context(context)
    }
}
