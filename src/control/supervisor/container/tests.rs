//! Tests of container nodes against a fake Docker host.

use std::collections::BTreeMap;

use pontoon_admin_client::Topology;
use pontoon_control::plan::Plan;

use super::testing::{FakeDocker, cluster};
use super::*;
use crate::Cluster;
use crate::cluster_dir::{ClusterDir, set_plan};
use crate::shards::{dir_of, resize};
use crate::spec::{SpecOverrides, add_node, free_ports, restart_node};
use crate::status_file::StatusFile;

/// Starts the container of node 1, as `hold` does.
async fn start(dir: &Path) -> anyhow::Result<()> {
    let container = Container::open(dir, 1, &[]).await?;
    container
        .record_start(container.start(&mut None).await)
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_is_another_image_on_the_same_volume() {
    let top = tempfile::tempdir().unwrap();
    let (mut cluster_dir, docker) = cluster(top.path(), Plan::Startup);
    let dir = cluster_dir.dir.clone();
    start(&dir).await.unwrap();
    cluster_dir.set_formed(&[1]).unwrap();
    let cpu_limit = docker.lock().container.as_ref().unwrap()["HostConfig"]["NanoCpus"].clone();
    assert_eq!(cpu_limit, 4_000_000_000_i64, "all that the engine has");
    assert!(docker.lock().write("kept"), "it is a new volume");

    for (release, image) in [(Some(Path::new("two")), "two"), (None, "one")] {
        set_plan(&dir, Plan::Startup, (1024, None, None), release).unwrap();
        docker.lock().images.clear();
        let error = check_restartable(&dir, 1).await.unwrap_err().to_string();
        assert!(error.contains(&format!("no image {image}")), "{error}");
        docker.lock().images.push(image.into());
        check_restartable(&dir, 1).await.unwrap();

        // Until a restart is requested, the running container is kept with its old image.
        start(&dir).await.unwrap();
        assert_ne!(docker.lock().image(), image);
        restart_node(&dir, 1).unwrap();
        start(&dir).await.unwrap();
        assert_eq!(docker.lock().image(), image);
        assert!(!docker.lock().write("kept"), "it is the same volume");
    }

    // A new image in the hosts file stops no node, and applies at the next restart.
    let file = top.path().join("engines.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("\"one\"", "\"three\"")).unwrap();
    docker.lock().images.push("three".into());
    start(&dir).await.unwrap();
    assert_eq!(docker.lock().image(), "one");
    restart_node(&dir, 1).unwrap();
    start(&dir).await.unwrap();
    assert_eq!(docker.lock().image(), "three");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_is_marked_as_new_only_on_a_new_empty_volume() {
    let top = tempfile::tempdir().unwrap();
    let (cluster_dir, docker) = cluster(top.path(), Plan::Startup);
    start(&cluster_dir.dir).await.unwrap();
    assert_eq!(docker.lock().new_marker_owner, Some(UID), "it is its own");

    // An existing volume that is empty may have lost data, so it does not get the `NEW` marker
    // file.
    docker.lock().is_running = false;
    docker.lock().volume = Some(BTreeMap::new());
    start(&cluster_dir.dir).await.unwrap();
    assert_eq!(docker.lock().new_marker_owner, None);

    // The first attempt may have failed between creating the volume and marking it.
    std::fs::remove_file(cluster_dir.node_dir(1).join(PREPARED_MARKER)).unwrap();
    docker.lock().is_running = false;
    docker.lock().volume = Some(BTreeMap::new());
    start(&cluster_dir.dir).await.unwrap();
    assert_eq!(docker.lock().new_marker_owner, Some(UID));

    // A restored node does not get the `NEW` marker file either, although its volume is new.
    let data = cluster_dir.node_dir(1).join("data");
    std::fs::create_dir_all(&data).unwrap();
    std::fs::write(data.join("cluster"), "").unwrap();
    docker.lock().is_running = false;
    docker.lock().volume = None;
    start(&cluster_dir.dir).await.unwrap();
    assert_eq!(docker.lock().new_marker_owner, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_data_is_copied_completely_and_owned_by_the_node() {
    let top = tempfile::tempdir().unwrap();
    let (mut cluster_dir, docker) = cluster(top.path(), Plan::Startup);
    cluster_dir.set_formed(&[1]).unwrap();
    let dir = cluster_dir.dir.clone();
    let data = cluster_dir.node_dir(1).join("data");
    std::fs::create_dir_all(data.join("store")).unwrap();
    for file in ["store/1.sst", "cluster"] {
        std::fs::write(data.join(file), file).unwrap();
    }

    // Simulate an interrupted copy that left part of the data in the volume.
    docker.lock().volume = Some([("half".to_string(), UID)].into());
    start(&dir).await.unwrap();
    let files = docker.lock().volume.clone().unwrap();
    assert!(files.contains_key("store/1.sst"), "{files:?}");
    assert!(!files.contains_key("half"), "{files:?}");
    assert!(files.values().all(|owner| *owner == UID), "{files:?}");
    assert_eq!(docker.lock().synced, Some(files), "before it began");
    assert!(!data.exists());

    // The volume is now the only copy, so the node is lost without it.
    *docker.lock() = FakeDocker {
        images: vec!["one".into()],
        ..FakeDocker::default()
    };
    let gone = start(&dir).await.unwrap_err().to_string();
    assert!(gone.ends_with("is missing"), "{gone}");
    assert!(cluster_dir.is_gone(&cluster_dir.spec.nodes[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_marks_a_host_unreachable_and_a_refusal_does_not() {
    let top = tempfile::tempdir().unwrap();
    let (cluster_dir, _engine) = cluster(top.path(), Plan::Startup);
    let container = Container::open(&cluster_dir.dir, 1, &[]).await.unwrap();
    let own = cluster_dir.node_dir(1);

    let hangs = Err::<(), _>(Error::RequestTimeoutError).context("it cannot be made");
    container.record_start(hangs).unwrap_err();
    let since = unreachable_since(&own);
    assert!(since.is_some());

    // A successful connection alone does not clear the host's "unreachable" marker.
    let container = Container::open(&cluster_dir.dir, 1, &[]).await.unwrap();
    assert_eq!(unreachable_since(&own), since);

    let refuses = Error::DockerResponseServerError {
        status_code: 500,
        message: "no room".into(),
    };
    container
        .record_start::<()>(Err(refuses.into()))
        .unwrap_err();
    assert_eq!(unreachable_since(&own), None);
    let log = std::fs::read_to_string(own.join("log/node.log")).unwrap();
    assert!(log.contains("no room"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_is_placed_on_a_host_with_the_image() {
    let top = tempfile::tempdir().unwrap();
    let (mut cluster_dir, docker) = cluster(top.path(), Plan::Premium);
    cluster_dir.set_formed(&[1, 2, 3]).unwrap();
    std::fs::write(cluster_dir.node_dir(2).join(LOST_MARKER), "").unwrap();
    let (_, node) = add_node(&cluster_dir.dir, false).unwrap();
    assert_eq!(node.home.unwrap().engine, "b");

    docker.lock().images.clear();
    let none = add_node(&cluster_dir.dir, false).unwrap_err().to_string();
    assert!(none.contains("Docker host c has no image one"), "{none}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_node_is_abandoned_while_another_host_is_left() {
    let top = tempfile::tempdir().unwrap();
    let (mut cluster_dir, docker) = cluster(top.path(), Plan::Startup);
    cluster_dir.set_formed(&[1]).unwrap();
    let dir = cluster_dir.dir.clone();
    docker.lock().is_full = true;

    for (at, is_given_up) in [("b", true), ("c", true), ("a", false)] {
        let (_, node) = add_node(&dir, false).unwrap();
        assert_eq!(node.home.as_ref().unwrap().engine, at);
        cluster_dir.reload().unwrap();
        let container = Container::open(&dir, node.id, &[]).await.unwrap();
        let refused = format!("{:#}", container.start(&mut None).await.unwrap_err());
        assert!(refused.contains("no space left"), "{refused}");
        assert!(has_refused(&dir, at));
        assert_eq!(cluster_dir.is_gone(&node), is_given_up, "{at}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_on_an_unreachable_host_is_stopped_by_the_next_stop() {
    let top = tempfile::tempdir().unwrap();
    let (cluster_dir, docker) = cluster(top.path(), Plan::Startup);
    let dir = cluster_dir.dir.clone();
    start(&dir).await.unwrap();
    let service = StatusFile::of(
        &cluster_dir,
        "",
        &BTreeMap::new(),
        &Topology::default(),
        1,
        true,
    );
    service.write(&dir).unwrap();
    drop(cluster_dir);

    let socket = top.path().join("socket");
    let away = top.path().join("away");
    std::fs::rename(&socket, &away).unwrap();
    let may_run = || StatusFile::read(&dir).unwrap().nodes[0].left;
    Cluster::at(&dir).stop().await.unwrap();
    assert!(may_run() && docker.lock().is_running);

    std::fs::rename(&away, &socket).unwrap();
    Cluster::at(&dir).stop().await.unwrap();
    assert!(!may_run() && !docker.lock().is_running);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_container_is_stopped_and_keeps_its_volume() {
    let top = tempfile::tempdir().unwrap();
    let (mut cluster_dir, docker) = cluster(top.path(), Plan::Startup);
    let dir = cluster_dir.dir.clone();
    start(&dir).await.unwrap();
    cluster_dir.set_formed(&[1]).unwrap();

    // Recover as if the Docker host had been unreachable, so that the old container still runs.
    cluster_dir.become_one(1, "another").unwrap();
    for (all, is_kept) in [(false, true), (true, false)] {
        let (_, failed) = sweep(&dir, all).await.unwrap();
        assert!(failed.is_none(), "{failed:?}");
        assert!(!docker.lock().is_running);
        assert_eq!(docker.lock().volume.is_some(), is_kept);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_shard_keeps_its_volume_until_it_is_archived_expired_or_purged() {
    for end in ["archived", "expired", "purged"] {
        let top = tempfile::tempdir().unwrap();
        let (first, docker) = cluster(top.path(), Plan::Startup);
        let root = first.dir.clone();
        drop(first);

        resize::begin(&root, 2, false, |_| None).unwrap();
        let mut shard = ClusterDir::open(&dir_of(&root, 1), &SpecOverrides::default()).unwrap();
        start(&shard.dir).await.unwrap();
        shard.set_formed(&[1]).unwrap();
        drop(shard);

        resize::shrink(&root, 1).unwrap();
        resize::retire(&root).await.unwrap();
        sweep_removed_shards(&root, false).await.unwrap();
        assert!(!docker.lock().is_running);
        assert!(docker.lock().volume.is_some());

        let old = crate::replaced::list(&root).unwrap().remove(0);
        match end {
            "archived" => old.delete_data().unwrap(),
            "expired" => {
                let saved = std::fs::File::open(old.dir.join(crate::spec::FILE)).unwrap();
                saved.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
            _ => Cluster::at(&root).purge().await.unwrap(),
        }

        crate::replaced::tidy(&root);
        sweep_removed_shards(&root, false).await.unwrap();
        assert!(docker.lock().volume.is_none(), "{end}");
        assert_eq!(old.dir.exists(), end != "expired");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_of_a_named_cluster_listens_on_the_service_port() {
    let top = tempfile::tempdir().unwrap();
    drop(cluster(top.path(), Plan::Startup));
    // Give the Docker hosts another address, because the gateway has the service port on 127.0.0.1.
    let text = std::fs::read_to_string(top.path().join("engines.toml")).unwrap();
    let file = top.path().join("others.toml");
    std::fs::write(&file, text.replace("127.0.0.1", "127.0.0.2")).unwrap();
    let overrides = SpecOverrides {
        plan: Some(Plan::Startup),
        port: Some(free_ports(1).unwrap()[0]),
        name: "one.cache.test".into(),
        engines: Some(file),
        ..SpecOverrides::default()
    };

    let mut cluster_dir = ClusterDir::open(&top.path().join("named"), &overrides).unwrap();
    assert_eq!(cluster_dir.spec.nodes[0].client_port, cluster_dir.spec.port);
    let restored = cluster_dir.prepare_node().unwrap();
    assert_eq!(restored.client_port, cluster_dir.spec.port);
}

#[test]
fn a_recurring_failure_is_logged_once() {
    let mut last_error = String::new();
    let fails = |why: &'static str| Err(anyhow::anyhow!(why));
    assert!(log_failure_once(
        &mut last_error,
        "it waits",
        fails("no file")
    ));
    assert!(!log_failure_once(
        &mut last_error,
        "it waits",
        fails("no file")
    ));
    assert!(log_failure_once(
        &mut last_error,
        "it waits",
        fails("no room")
    ));
    assert!(!log_failure_once(&mut last_error, "it waits", Ok(())));
    assert!(log_failure_once(
        &mut last_error,
        "it waits",
        fails("no room")
    ));
}
