//! Tests of container nodes against a fake Docker host, which implements the API, runs nothing and
//! exposes its state.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::{Method, StatusCode, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::sync::watch;

use pontoon_admin_client::Topology;
use pontoon_common::data_dir::NEW;
use pontoon_control::plan::Plan;

use super::*;
use crate::Cluster;
use crate::cluster_dir::{ClusterDir, set_plan};
use crate::spec::{SpecOverrides, add_node, free_ports, restart_node};
use crate::status_file::StatusFile;

/// An engine of four processors, with room for one container.
#[derive(Default)]
pub struct Fake {
    images: Vec<String>,
    /// What its container was made with, if there is one.
    pub made: Option<Value>,
    pub runs: bool,
    /// The files in its volume and whose they are; none, there is no volume.
    volume: Option<BTreeMap<String, u64>>,
    /// Those that were there when it was last synced.
    synced: Option<BTreeMap<String, u64>>,
    /// Whose the file was that told its node at its last start that it is new.
    told_new: Option<u64>,
    /// It begins no container.
    is_full: bool,
    /// The share of the processors that its container was given while it ran.
    pub share: watch::Sender<i64>,
}

/// A file's description, as Docker has it in a header.
const STAT: &str =
    "eyJuYW1lIjoiIiwic2l6ZSI6MCwibW9kZSI6MCwibXRpbWUiOm51bGwsImxpbmtUYXJnZXQiOiIifQ==";

impl Fake {
    /// What it answers; none is "not found".
    fn answer(&mut self, method: &str, uri: &Uri, body: &[u8]) -> Option<Value> {
        let parts = uri.path().split('/');
        let parts: Vec<&str> = parts
            .filter(|p| !p.is_empty() && !p.starts_with("v1."))
            .collect();
        let query = uri.query().unwrap_or_default();
        let done = Some(json!({}));
        match (method, parts.as_slice()) {
            (_, ["version"]) => Some(json!({ "ApiVersion": "1.47" })),
            (_, ["info"]) => Some(json!({ "NCPU": 4 })),
            (_, ["images", name, "json"]) => done.filter(|_| self.has(name)),
            ("GET", ["volumes", name]) => self.volume.as_ref().map(|_| {
                json!({ "Name": name, "Driver": "", "Mountpoint": "", "Labels": {}, "Scope": "local", "Options": {} })
            }),
            ("DELETE", ["volumes", _]) => self.volume.take().and(done),
            // Of one label, as its container has it.
            ("GET", ["containers", "json"]) => {
                let has = |made: &&Value| query.contains(made["Labels"][SERVICE].as_str().unwrap());
                let found = self.made.as_ref().filter(has);
                let found =
                    found.map(|made| json!({ "Names": ["/one"], "Labels": made["Labels"] }));
                Some(found.into_iter().collect())
            }
            ("GET", ["volumes"]) => Some(json!({ "Volumes": [], "Warnings": [] })),
            ("POST", ["containers", "create"]) => {
                let made: Value = serde_json::from_slice(body).unwrap();
                if !self.has(made["Image"].as_str().unwrap()) {
                    return None;
                }
                self.volume.get_or_insert_with(BTreeMap::new);
                self.made = Some(made);
                Some(json!({ "Id": "1", "Warnings": [] }))
            }
            ("DELETE", ["containers", _]) => {
                self.runs = false;
                self.made.take().and(done)
            }
            (_, ["containers", _, "json"]) => self.made.as_ref().map(|made| {
                json!({ "State": { "Running": self.runs }, "Config": { "Labels": made["Labels"] } })
            }),
            (_, ["containers", _, "start"]) if self.made.as_ref()?["Entrypoint"][0] == "sync" => {
                self.synced.clone_from(&self.volume);
                done
            }
            (_, ["containers", _, "wait"]) => Some(json!({ "StatusCode": 0 })),
            (_, ["containers", _, "start"]) => {
                self.runs = true;
                // A node marks its disk, and takes the word that it is new.
                self.write("cluster");
                self.told_new = self.volume.as_mut()?.remove(NEW);
                done
            }
            (_, ["containers", _, "stop"]) => {
                self.runs = false;
                done
            }
            (_, ["containers", _, "update"]) => {
                let update: Value = serde_json::from_slice(body).unwrap();
                self.share.send_replace(update["NanoCpus"].as_i64().unwrap());
                done
            }
            ("HEAD", ["containers", _, "archive"]) => {
                let file = query.rsplit("%2F").next().unwrap();
                done.filter(|_| self.volume.as_ref().is_some_and(|v| v.contains_key(file)))
            }
            ("PUT", ["containers", _, "archive"]) => {
                if !query.contains("etc") {
                    self.unpack(body);
                }
                done
            }
            (_, ["containers", _, "logs"]) => Some(Value::Null),
            _ => panic!("{method} {uri} is not known"),
        }
    }

    fn has(&self, image: &str) -> bool {
        self.images.iter().any(|i| i == image)
    }

    /// Writes a file into the volume. Whether it was not there.
    fn write(&mut self, name: &str) -> bool {
        let volume = self.volume.as_mut().unwrap();
        volume.insert(name.into(), UID).is_none()
    }

    /// Puts the files of an archive into the volume.
    fn unpack(&mut self, archive: &[u8]) {
        let volume = self.volume.as_mut().unwrap();
        for entry in tar::Archive::new(archive).entries().unwrap() {
            let entry = entry.unwrap();
            let name = entry.path().unwrap().display().to_string();
            let name = name.trim_start_matches("data/").to_string();
            volume.insert(name, entry.header().uid().unwrap());
        }
    }

    /// The image of its container.
    fn image(&self) -> String {
        let made = self.made.as_ref().unwrap();
        made["Image"].as_str().unwrap().into()
    }
}

/// A cluster in `dir` that was not begun yet, and its engine, which has three names and the image `one`.
pub fn cluster(dir: &Path, plan: Plan) -> (ClusterDir, Arc<Mutex<Fake>>) {
    let socket = dir.join("socket");
    let file = dir.join("engines.toml");
    let engine = Arc::new(Mutex::new(Fake::default()));
    engine.lock().images.push("one".into());
    let state = engine.clone();
    let answer = move |method: Method, uri: Uri, body: Bytes| async move {
        let mut engine = state.lock();
        let is_refused = engine.is_full && uri.path().ends_with("/start");
        let said = if is_refused {
            Some(json!({ "message": "no space left on device" }))
        } else {
            engine.answer(method.as_str(), &uri, &body)
        };
        let status = match said {
            _ if is_refused => StatusCode::INTERNAL_SERVER_ERROR,
            Some(_) => StatusCode::OK,
            None => StatusCode::NOT_FOUND,
        };
        let text = said.filter(|s| !s.is_null()).map(|s| s.to_string());
        let head = [("X-Docker-Container-Path-Stat", STAT)];
        (status, head, text.unwrap_or_default())
    };
    let listener = UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
    let mut text = "image = \"one\"\n".to_string();
    for name in ["a", "b", "c"] {
        let url = format!("unix://{}", socket.display());
        text +=
            &format!("[[engine]]\nname = \"{name}\"\naddress = \"127.0.0.1\"\nurl = \"{url}\"\n");
    }
    std::fs::write(&file, text).unwrap();
    let wanted = SpecOverrides {
        plan: Some(plan),
        port: Some(free_ports(1).unwrap()[0]),
        // More than the engine has.
        cpu_percent: Some(800),
        engines: Some(file),
        ..SpecOverrides::default()
    };
    let folder = ClusterDir::open(&dir.join("cluster"), &wanted).unwrap();
    (folder, engine)
}

/// Begins node 1, as what stands for it does.
async fn begin(dir: &Path) -> anyhow::Result<()> {
    let container = Container::open(dir, 1, &[]).await?;
    container.heard(container.begin().await).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_is_another_image_on_the_same_volume() {
    let top = tempfile::tempdir().unwrap();
    let (mut folder, engine) = cluster(top.path(), Plan::Startup);
    let dir = folder.dir.clone();
    begin(&dir).await.unwrap();
    folder.set_formed(&[1]).unwrap();
    let share = engine.lock().made.as_ref().unwrap()["HostConfig"]["NanoCpus"].clone();
    assert_eq!(share, 4_000_000_000_i64, "all that the engine has");
    assert!(engine.lock().write("kept"), "it is a new volume");
    for (release, image) in [(Some(Path::new("two")), "two"), (None, "one")] {
        set_plan(&dir, Plan::Startup, (1024, None, None), release).unwrap();
        engine.lock().images.clear();
        let lacks = ready(&dir, 1).await.unwrap_err().to_string();
        assert!(lacks.contains(&format!("no image {image}")), "{lacks}");
        engine.lock().images.push(image.into());
        ready(&dir, 1).await.unwrap();
        // Whoever stands for it was killed: it runs on as it is.
        begin(&dir).await.unwrap();
        assert_ne!(engine.lock().image(), image);
        restart_node(&dir, 1).unwrap();
        begin(&dir).await.unwrap();
        assert_eq!(engine.lock().image(), image);
        assert!(!engine.lock().write("kept"), "it is the same volume");
    }
    // Another image in the file stops no node, and is what the next start takes.
    let file = top.path().join("engines.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("\"one\"", "\"three\"")).unwrap();
    engine.lock().images.push("three".into());
    begin(&dir).await.unwrap();
    assert_eq!(engine.lock().image(), "one");
    restart_node(&dir, 1).unwrap();
    begin(&dir).await.unwrap();
    assert_eq!(engine.lock().image(), "three");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_is_told_that_it_is_new_where_its_volume_was_made_for_it() {
    let top = tempfile::tempdir().unwrap();
    let (folder, engine) = cluster(top.path(), Plan::Startup);
    begin(&folder.dir).await.unwrap();
    assert_eq!(engine.lock().told_new, Some(UID), "it is its own");
    // Who emptied a volume that was there is not known.
    engine.lock().runs = false;
    engine.lock().volume = Some(BTreeMap::new());
    begin(&folder.dir).await.unwrap();
    assert_eq!(engine.lock().told_new, None);
    // What was restored has a past, though the volume is new.
    let data = folder.node_dir(1).join("data");
    std::fs::create_dir_all(&data).unwrap();
    std::fs::write(data.join("cluster"), "").unwrap();
    engine.lock().runs = false;
    engine.lock().volume = None;
    begin(&folder.dir).await.unwrap();
    assert_eq!(engine.lock().told_new, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_data_goes_into_a_volume_whole_and_is_the_nodes_own() {
    let top = tempfile::tempdir().unwrap();
    let (mut folder, engine) = cluster(top.path(), Plan::Startup);
    folder.set_formed(&[1]).unwrap();
    let dir = folder.dir.clone();
    let data = folder.node_dir(1).join("data");
    std::fs::create_dir_all(data.join("store")).unwrap();
    for file in ["store/1.sst", "cluster"] {
        std::fs::write(data.join(file), file).unwrap();
    }
    // Who was killed in the middle had carried a part over.
    engine.lock().volume = Some([("half".to_string(), UID)].into());
    begin(&dir).await.unwrap();
    let held = engine.lock().volume.clone().unwrap();
    assert!(held.contains_key("store/1.sst"), "{held:?}");
    assert!(!held.contains_key("half"), "{held:?}");
    assert!(held.values().all(|owner| *owner == UID), "{held:?}");
    assert_eq!(engine.lock().synced, Some(held), "before it began");
    assert!(!data.exists());
    // From here on the volume is all that there is of it.
    *engine.lock() = Fake {
        images: vec!["one".into()],
        ..Fake::default()
    };
    let gone = begin(&dir).await.unwrap_err().to_string();
    assert!(gone.ends_with("is missing"), "{gone}");
    assert!(folder.is_gone(&folder.spec.nodes[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_that_hangs_is_away_and_one_that_refuses_is_not() {
    let top = tempfile::tempdir().unwrap();
    let (folder, _engine) = cluster(top.path(), Plan::Startup);
    let container = Container::open(&folder.dir, 1, &[]).await.unwrap();
    let own = folder.node_dir(1);
    let hangs = Err::<(), _>(Error::RequestTimeoutError).context("it cannot be made");
    container.heard(hangs).unwrap_err();
    let since = away_since(&own);
    assert!(since.is_some());
    // That it answers to its name says nothing.
    let container = Container::open(&folder.dir, 1, &[]).await.unwrap();
    assert_eq!(away_since(&own), since);
    let refuses = Error::DockerResponseServerError {
        status_code: 500,
        message: "no room".into(),
    };
    container.heard::<()>(Err(refuses.into())).unwrap_err();
    assert_eq!(away_since(&own), None);
    let log = std::fs::read_to_string(own.join("log/node.log")).unwrap();
    assert!(log.contains("no room"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_takes_the_place_of_a_lost_one_where_its_image_is() {
    let top = tempfile::tempdir().unwrap();
    let (mut folder, engine) = cluster(top.path(), Plan::Premium);
    folder.set_formed(&[1, 2, 3]).unwrap();
    std::fs::write(folder.node_dir(2).join(GONE), "").unwrap();
    let (_, node) = add_node(&folder.dir, false).unwrap();
    assert_eq!(node.home.unwrap().engine, "b");
    engine.lock().images.clear();
    let none = add_node(&folder.dir, false).unwrap_err().to_string();
    assert!(none.contains("Docker host c has no image one"), "{none}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_that_its_engine_refuses_is_given_up_while_another_could_have_it() {
    let top = tempfile::tempdir().unwrap();
    let (mut folder, engine) = cluster(top.path(), Plan::Startup);
    folder.set_formed(&[1]).unwrap();
    let dir = folder.dir.clone();
    engine.lock().is_full = true;
    for (at, is_given_up) in [("b", true), ("c", true), ("a", false)] {
        let (_, node) = add_node(&dir, false).unwrap();
        assert_eq!(node.home.as_ref().unwrap().engine, at);
        folder.reload().unwrap();
        let container = Container::open(&dir, node.id, &[]).await.unwrap();
        let refused = format!("{:#}", container.begin().await.unwrap_err());
        assert!(refused.contains("no space left"), "{refused}");
        assert!(has_refused(&dir, at));
        assert_eq!(folder.is_gone(&node), is_given_up, "{at}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_whose_engine_did_not_answer_at_the_stop_is_ended_by_the_next() {
    let top = tempfile::tempdir().unwrap();
    let (folder, engine) = cluster(top.path(), Plan::Startup);
    let dir = folder.dir.clone();
    begin(&dir).await.unwrap();
    let service = StatusFile::of(&folder, "", &BTreeMap::new(), &Topology::default(), 1, true);
    service.write(&dir).unwrap();
    drop(folder);
    let socket = top.path().join("socket");
    let away = top.path().join("away");
    std::fs::rename(&socket, &away).unwrap();
    let may_run = || StatusFile::read(&dir).unwrap().nodes[0].left;
    Cluster::at(&dir).stop().await.unwrap();
    assert!(may_run() && engine.lock().runs);
    std::fs::rename(&away, &socket).unwrap();
    Cluster::at(&dir).stop().await.unwrap();
    assert!(!may_run() && !engine.lock().runs);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_given_up_and_still_runs_is_stopped_and_keeps_its_disk() {
    let top = tempfile::tempdir().unwrap();
    let (mut folder, engine) = cluster(top.path(), Plan::Startup);
    let dir = folder.dir.clone();
    begin(&dir).await.unwrap();
    folder.set_formed(&[1]).unwrap();
    // Its engine was out of reach when another disk was chosen.
    folder.become_one(1, "another").unwrap();
    for (all, is_kept) in [(false, true), (true, false)] {
        let (_, failed) = sweep(&dir, all).await.unwrap();
        assert!(failed.is_none(), "{failed:?}");
        assert!(!engine.lock().runs);
        assert_eq!(engine.lock().volume.is_some(), is_kept);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_takes_the_place_of_all_listens_at_the_port_of_the_name() {
    let top = tempfile::tempdir().unwrap();
    drop(cluster(top.path(), Plan::Startup));
    // The gateway has the port at its own address.
    let text = std::fs::read_to_string(top.path().join("engines.toml")).unwrap();
    let file = top.path().join("others.toml");
    std::fs::write(&file, text.replace("127.0.0.1", "127.0.0.2")).unwrap();
    let wanted = SpecOverrides {
        plan: Some(Plan::Startup),
        port: Some(free_ports(1).unwrap()[0]),
        name: "one.cache.test".into(),
        engines: Some(file),
        ..SpecOverrides::default()
    };
    let mut folder = ClusterDir::open(&top.path().join("named"), &wanted).unwrap();
    assert_eq!(folder.spec.nodes[0].client_port, folder.spec.port);
    let restored = folder.beside().unwrap();
    assert_eq!(restored.client_port, folder.spec.port);
}

#[test]
fn what_cannot_be_done_at_each_look_is_logged_once() {
    let mut said = String::new();
    let fails = |why: &'static str| Err(anyhow::anyhow!(why));
    assert!(tell(&mut said, "it waits", fails("no file")));
    assert!(!tell(&mut said, "it waits", fails("no file")));
    assert!(tell(&mut said, "it waits", fails("no room")));
    assert!(!tell(&mut said, "it waits", Ok(())));
    assert!(tell(&mut said, "it waits", fails("no room")));
}
