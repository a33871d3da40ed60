//! Stops and removes leftover containers and volumes, such as those of removed nodes or of a killed
//! supervisor.

use std::collections::HashMap;
use std::path::Path;

use anyhow::Context;
use bollard::Docker;
use bollard::query_parameters::{ListContainersOptions, ListVolumesOptions};

use super::{CLUSTER, NODE, SERVICE, name_of, remove, stop_gracefully};
use crate::docker_host::DockerHosts;
use crate::spec::{Node, read_spec};
use crate::{replaced, status_file};

/// Stops the containers of all the cluster's nodes, including those whose local proxy process has
/// exited. Returns the nodes whose containers may still be running, each with its error.
///
/// # Errors
/// Fails if the Docker hosts file cannot be read.
pub(crate) async fn stop_containers(dir: &Path) -> anyhow::Result<Vec<(u64, anyhow::Error)>> {
    let mut left = Vec::new();
    let Some(spec) = read_spec(dir)? else {
        return Ok(left);
    };
    let Some(placement) = &spec.engines else {
        return Ok(left);
    };

    let hosts = DockerHosts::read(&placement.file)?;
    for node in &spec.nodes {
        // A host that was removed from the file is no longer managed.
        let home = node.home.as_ref().map(|home| hosts.get(&home.engine));
        let Some(Ok(host)) = home else { continue };
        let name = name_of(&spec, node.id);
        let halted = async { stop_gracefully(&host.connect().await?, &name).await };
        if let Err(error) = halted.await {
            left.push((node.id, error));
        }
    }
    Ok(left)
}

/// Removes those containers and volumes of the cluster in `dir` whose nodes are no longer in
/// `cluster.json`. With `all`, removes all of the cluster's containers and volumes.
///
/// Returns the Docker hosts that can run the cluster's nodes, and the error of the last host that
/// failed.
///
/// # Errors
/// Fails if the Docker hosts file cannot be read.
pub(crate) async fn sweep(
    dir: &Path,
    all: bool,
) -> anyhow::Result<(Vec<status_file::Engine>, Option<anyhow::Error>)> {
    let mut available = Vec::new();
    let mut failed = None;
    let Some(spec) = read_spec(dir)? else {
        return Ok((available, failed));
    };
    let Some(placement) = &spec.engines else {
        return Ok((available, failed));
    };

    let hosts = DockerHosts::read(&placement.file)?;
    for host in &hosts.all {
        let swept = async {
            let docker = host.connect().await?;
            // Stop the containers from before a forced recovery. Nodes that were unreachable during
            // the recovery could otherwise form a majority and serve clients.
            for label in &placement.given_up {
                for name in list_labelled(&docker, label).await?.into_keys() {
                    stop_gracefully(&docker, &name).await?;
                    if all {
                        remove(&docker, &name, true).await?;
                    }
                }
            }

            for (name, labels) in list_labelled(&docker, &placement.label).await? {
                // Read `cluster.json` again after listing the containers. A node is added to that
                // file before its container is created, so a new node is never mistaken for a
                // leftover.
                let spec = read_spec(dir)?.context("cluster.json was deleted")?;
                let is_listed = |n: &Node| {
                    labels.get(NODE) == Some(&n.id.to_string())
                        && n.home.as_ref().is_some_and(|h| h.engine == host.name)
                };
                let known = labels.get(CLUSTER) == Some(&spec.cluster_id);
                if !all && known && spec.nodes.iter().any(is_listed) {
                    continue;
                }

                let cluster = labels.get(CLUSTER).map_or("", String::as_str);
                if !all && replaced::needs_volumes(dir, cluster)? {
                    stop_gracefully(&docker, &name).await?;
                    continue;
                }

                tracing::info!(
                    name,
                    engine = host.name,
                    "removing a container and volume that no longer belong to the cluster"
                );
                stop_gracefully(&docker, &name).await?;
                remove(&docker, &name, true).await?;
            }

            if all {
                Ok(())
            } else {
                // Only a host that has the image can receive nodes.
                host.check_image(hosts.image_of(&spec.program)).await
            }
        };

        match swept.await {
            Ok(()) => available.push(status_file::Engine {
                name: host.name.clone(),
                zone: host.zone.clone(),
            }),
            Err(error) => failed = Some(error),
        }
    }
    Ok((available, failed))
}

/// Removes the containers and volumes of the shards that were removed from the service in `dir`,
/// once they are archived or have expired. With `all`, removes them in any case.
///
/// # Errors
/// Fails if a Docker host is unreachable.
pub(crate) async fn sweep_removed_shards(dir: &Path, all: bool) -> anyhow::Result<()> {
    if read_spec(dir)?.is_none_or(|spec| spec.engines.is_none()) {
        return Ok(());
    }

    for shard in replaced::list(dir)? {
        if !shard.has_own_containers() {
            continue;
        }

        // Include the clusters that restores of this shard replaced, because their volumes have the
        // same label and would be removed too.
        let mut unarchived = shard.unarchived_nodes();
        for old in replaced::list(&shard.dir)? {
            unarchived.extend(old.unarchived_nodes());
        }

        let has_expired = shard.has_expired();
        let failure = if all || has_expired || unarchived.is_empty() {
            sweep(&shard.dir, true).await?.1
        } else {
            // A host may have been unreachable when the shard was stopped.
            let mut left = stop_containers(&shard.dir).await?;
            left.pop().map(|(_, error)| error)
        };
        if let Some(error) = failure {
            return Err(error);
        }

        if has_expired {
            replaced::unless_missing(std::fs::remove_dir_all(&shard.dir), &shard.dir)?;
        }
    }
    Ok(())
}

/// Lists the containers and volumes whose service label is `label`, as a map from name to labels. A
/// node's container and volume have the same name, and so share one entry.
async fn list_labelled(
    docker: &Docker,
    label: &str,
) -> anyhow::Result<HashMap<String, HashMap<String, String>>> {
    let filters = HashMap::from([("label".to_string(), vec![format!("{SERVICE}={label}")])]);
    let containers = docker
        .list_containers(Some(ListContainersOptions {
            all: true,
            filters: Some(filters.clone()),
            ..ListContainersOptions::default()
        }))
        .await?;

    let mut found = HashMap::new();
    for container in containers {
        let name = container.names.and_then(|n| n.into_iter().next());
        if let Some(name) = name {
            found.insert(
                name.trim_start_matches('/').to_string(),
                container.labels.unwrap_or_default(),
            );
        }
    }

    let filters = Some(filters);
    let volumes = docker
        .list_volumes(Some(ListVolumesOptions { filters }))
        .await?;
    for volume in volumes.volumes.unwrap_or_default() {
        found.insert(volume.name, volume.labels);
    }
    Ok(found)
}
