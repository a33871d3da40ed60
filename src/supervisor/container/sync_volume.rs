//! Data that is carried into a volume is on the disk of its engine's host before a node begins on it: a node syncs what it writes itself,
//! and takes what it finds for synced. No engine can be asked for that, so a container does it in the node's place.

use anyhow::{Context, ensure};
use bollard::models::ContainerCreateBody;
use futures_util::TryStreamExt;

use super::{CARRY, Container, DATA, MADE};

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
        let docker = self.docker.clone().with_timeout(CARRY);
        let synced = async {
            docker.start_container(&self.name, None).await?;
            let ended: Vec<_> = docker
                .wait_container(&self.name, None)
                .try_collect()
                .await?;
            ensure!(!ended.is_empty(), "the engine does not say how it ended");
            Ok(())
        };
        let what = || format!("the data of {} cannot be synced", self.name);
        synced.await.with_context(what)
    }
}
