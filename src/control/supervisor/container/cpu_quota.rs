//! Applies the plan's CPU limit to a running container. The memory limit cannot change this way,
//! because the node reads it at startup.

use anyhow::Context;
use bollard::errors::Error;
use bollard::models::ContainerUpdateBody;

use super::Container;
use crate::spec::read_spec;

/// One percent of a core, in Docker's NanoCPUs.
const PERCENT: i64 = 10_000_000;

impl Container {
    /// Converts a percentage of one core to NanoCPUs, capped at the host's cores because Docker
    /// refuses more.
    pub(super) async fn nano_cpus(&self, percent: u64) -> anyhow::Result<i64> {
        let all = self.docker.info().await?.ncpu.unwrap_or(1) * 100;
        Ok(i64::try_from(percent)?.min(all) * PERCENT)
    }

    /// Applies the CPU limit in `cluster.json` to the running container, unless it equals
    /// `applied`.
    pub(super) async fn update_cpu_limit(&self, applied: &mut Option<u64>) -> anyhow::Result<()> {
        let spec = read_spec(&self.dir)?.context("cluster.json was deleted")?;
        if *applied == Some(spec.cpu_percent) {
            return Ok(());
        }

        let percent = match spec.cpu_percent {
            // Docker reads 0 as no change, so the limit is lifted by raising it to all cores.
            0 => u64::from(u32::MAX),
            percent => percent,
        };
        let body = ContainerUpdateBody {
            nano_cpus: Some(self.nano_cpus(percent).await?),
            ..ContainerUpdateBody::default()
        };

        match self.docker.update_container(&self.name, body).await {
            // Do not retry, because the refusal is permanent, as with a kernel that has no CPU
            // quotas.
            Err(Error::DockerResponseServerError { message, .. }) => {
                tracing::warn!("the Docker host refused to change the CPU limit: {message}");
            }
            done => done?,
        }
        *applied = Some(spec.cpu_percent);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use pontoon_control::plan::Plan;

    use super::*;
    use crate::cluster_dir::set_plan;
    use crate::container::testing::cluster;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_running_container_gets_the_cpu_limit_of_a_new_plan() {
        let dir = tempfile::tempdir().unwrap();
        let (cluster_dir, docker) = cluster(dir.path(), Plan::Startup);
        let mut limits = {
            let mut docker = docker.lock();
            docker.container = Some(json!({}));
            docker.is_running = true;
            docker.cpu_limit.subscribe()
        };
        let container = Container::open(&cluster_dir.dir, 1, &[]).await.unwrap();

        let changes = async {
            limits.changed().await.unwrap();
            let all = *limits.borrow_and_update();
            assert_eq!(
                all, 4_000_000_000,
                "800% is capped at the host's four cores"
            );
            for (percent, cpu_limit) in [(50, 500_000_000), (0, 4_000_000_000)] {
                let sizes = (1024, Some(percent), None);
                set_plan(&cluster_dir.dir, Plan::Startup, sizes, None).unwrap();
                limits.changed().await.unwrap();
                assert_eq!(*limits.borrow_and_update(), cpu_limit, "{percent} %");
            }
        };

        tokio::select! {
            ended = container.monitor(Vec::new(), None) => panic!("{ended:?}"),
            () = changes => {}
        }

        // The labels, including the configuration hash, are unchanged, so a restarted supervisor
        // would keep the running container instead of recreating it.
        let next = Container::open(&cluster_dir.dir, 1, &[]).await.unwrap();
        assert_eq!(next.body.labels, container.body.labels);
    }
}
