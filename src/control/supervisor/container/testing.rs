//! A fake Docker host for tests. It serves the Docker API from in-memory state, and runs no
//! containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::{Method, StatusCode, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::sync::watch;

use pontoon_common::data_dir::NEW;
use pontoon_control::plan::Plan;

use super::*;
use crate::{ClusterDir, SpecOverrides, free_ports};

/// A Docker host with four cores that holds at most one container.
#[derive(Default)]
pub(super) struct FakeDocker {
    pub images: Vec<String>,
    /// The request that created its container, if there is one.
    pub container: Option<Value>,
    pub is_running: bool,
    /// The name and owner's user ID of each file in the volume; `None` if there is no volume.
    pub volume: Option<BTreeMap<String, u64>>,
    /// The content of `volume` at the last sync.
    pub synced: Option<BTreeMap<String, u64>>,
    /// The user ID that owned the `NEW` marker file at the last start; `None` if there was no
    /// marker.
    pub new_marker_owner: Option<u64>,
    /// The disk is full, so starting a container fails.
    pub is_full: bool,
    /// The last CPU limit that was set on the running container, in NanoCPUs.
    pub cpu_limit: watch::Sender<i64>,
}

/// The metadata of a file, as Docker encodes it in a response header.
const STAT: &str =
    "eyJuYW1lIjoiIiwic2l6ZSI6MCwibW9kZSI6MCwibXRpbWUiOm51bGwsImxpbmtUYXJnZXQiOiIifQ==";

impl FakeDocker {
    /// Handles a request. `None` stands for Not Found.
    fn handle(&mut self, method: &str, uri: &Uri, body: &[u8]) -> Option<Value> {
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
            // Return the container only if the request's filter matches its service label.
            ("GET", ["containers", "json"]) => {
                let has = |body: &&Value| query.contains(body["Labels"][SERVICE].as_str().unwrap());
                let found = self.container.as_ref().filter(has);
                let found =
                    found.map(|body| json!({ "Names": ["/one"], "Labels": body["Labels"] }));
                Some(found.into_iter().collect())
            }
            ("GET", ["volumes"]) => Some(json!({ "Volumes": [], "Warnings": [] })),
            ("POST", ["containers", "create"]) => {
                let container: Value = serde_json::from_slice(body).unwrap();
                if !self.has(container["Image"].as_str().unwrap()) {
                    return None;
                }
                self.volume.get_or_insert_with(BTreeMap::new);
                self.container = Some(container);
                Some(json!({ "Id": "1", "Warnings": [] }))
            }
            ("DELETE", ["containers", _]) => {
                self.is_running = false;
                self.container.take().and(done)
            }
            (_, ["containers", _, "json"]) => self.container.as_ref().map(|container| {
                json!({ "State": { "Running": self.is_running }, "Config": { "Labels": container["Labels"] } })
            }),
            (_, ["containers", _, "start"]) if self.container.as_ref()?["Entrypoint"][0] == "sync" => {
                self.synced.clone_from(&self.volume);
                done
            }
            (_, ["containers", _, "wait"]) => Some(json!({ "StatusCode": 0 })),
            (_, ["containers", _, "start"]) => {
                self.is_running = true;
                // Like a real node, claim the data directory and consume the marker of a new node.
                self.write("cluster");
                self.new_marker_owner = self.volume.as_mut()?.remove(NEW);
                done
            }
            (_, ["containers", _, "stop"]) => {
                self.is_running = false;
                done
            }
            (_, ["containers", _, "update"]) => {
                let update: Value = serde_json::from_slice(body).unwrap();
                self.cpu_limit.send_replace(update["NanoCpus"].as_i64().unwrap());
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

    /// Writes a file into the volume, and returns whether it is new.
    pub(super) fn write(&mut self, name: &str) -> bool {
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
    pub(super) fn image(&self) -> String {
        let container = self.container.as_ref().unwrap();
        container["Image"].as_str().unwrap().into()
    }
}

/// Creates a cluster in `dir` without starting it. Its fake Docker host is listed under three
/// names, and has the image `one`.
pub(super) fn cluster(dir: &Path, plan: Plan) -> (ClusterDir, Arc<Mutex<FakeDocker>>) {
    let socket = dir.join("socket");
    let file = dir.join("engines.toml");
    let docker = Arc::new(Mutex::new(FakeDocker::default()));
    docker.lock().images.push("one".into());

    let state = docker.clone();
    let handle = move |method: Method, uri: Uri, body: Bytes| async move {
        let mut docker = state.lock();
        let is_refused = docker.is_full && uri.path().ends_with("/start");
        let response = if is_refused {
            Some(json!({ "message": "no space left on device" }))
        } else {
            docker.handle(method.as_str(), &uri, &body)
        };
        let status = match response {
            _ if is_refused => StatusCode::INTERNAL_SERVER_ERROR,
            Some(_) => StatusCode::OK,
            None => StatusCode::NOT_FOUND,
        };
        let text = response.filter(|s| !s.is_null()).map(|s| s.to_string());
        let head = [("X-Docker-Container-Path-Stat", STAT)];
        (status, head, text.unwrap_or_default())
    };

    let listener = UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(handle)).await });

    let mut text = "image = \"one\"\n".to_string();
    for name in ["a", "b", "c"] {
        let url = format!("unix://{}", socket.display());
        text +=
            &format!("[[engine]]\nname = \"{name}\"\naddress = \"127.0.0.1\"\nurl = \"{url}\"\n");
    }
    std::fs::write(&file, text).unwrap();

    let overrides = SpecOverrides {
        plan: Some(plan),
        port: Some(free_ports(1).unwrap()[0]),
        // Ask for eight cores, which is more than the fake host's four.
        cpu_percent: Some(800),
        engines: Some(file),
        ..SpecOverrides::default()
    };
    let cluster_dir = ClusterDir::open(&dir.join("cluster"), &overrides).unwrap();
    (cluster_dir, docker)
}
