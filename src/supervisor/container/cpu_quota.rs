//! Applies the plan's CPU limit to a running container. The memory limit cannot change this way,
//! because the node reads it at startup.

use anyhow::Context;
use bollard::errors::Error;
use bollard::models::ContainerUpdateBody;

use super::Container;
use crate::spec::read_spec;

/// One percent of a processor, as engines count.
const PERCENT: i64 = 10_000_000;

impl Container {
    /// So many percent of a processor, as its engine counts them, and no more than all that it has: it refuses those.
    pub(super) async fn share(&self, percent: u64) -> anyhow::Result<i64> {
        let all = self.docker.info().await?.ncpu.unwrap_or(1) * 100;
        Ok(i64::try_from(percent)?.min(all) * PERCENT)
    }

    /// Gives the container that runs the share that `cluster.json` has, unless that is the one it was `given`.
    pub(super) async fn follow_share(&self, given: &mut Option<u64>) -> anyhow::Result<()> {
        let spec = read_spec(&self.dir)?.context("cluster.json was deleted")?;
        if *given == Some(spec.cpu_percent) {
            return Ok(());
        }
        let percent = match spec.cpu_percent {
            // An engine takes 0 for no change, so a bound is lifted by a share of all that it has.
            0 => u64::from(u32::MAX),
            percent => percent,
        };
        let body = ContainerUpdateBody {
            nano_cpus: Some(self.share(percent).await?),
            ..ContainerUpdateBody::default()
        };
        match self.docker.update_container(&self.name, body).await {
            // It would refuse it each time: its kernel bounds no processors, say.
            Err(Error::DockerResponseServerError { message, .. }) => {
                tracing::warn!("the Docker host refused to change the CPU limit: {message}");
            }
            done => done?,
        }
        *given = Some(spec.cpu_percent);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use pontoon_control::plan::Plan;

    use super::*;
    use crate::cluster_dir::set_plan;
    use crate::container::tests::cluster;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_that_runs_gets_the_share_of_another_plan() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, engine) = cluster(dir.path(), Plan::Startup);
        let mut shares = {
            let mut engine = engine.lock();
            (engine.made, engine.runs) = (Some(json!({})), true);
            engine.share.subscribe()
        };
        let container = Container::open(&folder.dir, 1, &[]).await.unwrap();
        let changes = async {
            shares.changed().await.unwrap();
            let all = *shares.borrow_and_update();
            assert_eq!(all, 4_000_000_000, "it was found, and is to have 800 %");
            for (percent, share) in [(50, 500_000_000), (0, 4_000_000_000)] {
                let sizes = (1024, Some(percent), None);
                set_plan(&folder.dir, Plan::Startup, sizes, None).unwrap();
                shares.changed().await.unwrap();
                assert_eq!(*shares.borrow_and_update(), share, "{percent} %");
            }
        };
        tokio::select! {
            ended = container.follow(Vec::new()) => panic!("{ended:?}"),
            () = changes => {}
        }
        // Where what stands for it is killed, the next one takes it over as it runs.
        let next = Container::open(&folder.dir, 1, &[]).await.unwrap();
        assert_eq!(next.body.labels, container.body.labels);
    }
}
