//! Runs the check against an API server that prunes as Kubernetes does: on reading, and for good
//! with each write.

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Json, Router};
use parking_lot::Mutex;

use super::*;

const RELEASE_0_5: &[(&str, &str)] = &[("/status", SEALS)];
const RELEASE_0_4: &[(&str, &str)] = &[
    ("/status", SEALS),
    ("/status", "diskKeyIds"),
    ("/spec", "diskEncryption"),
    ("/spec", "region"),
    ("/spec/settings", "tlsClientCrl"),
];

#[derive(Default)]
struct Server {
    stored: Value,
    /// The fields that the installed definition lacks, with their parents.
    unknown: &'static [(&'static str, &'static str)],
    requests: usize,
}

fn merge(object: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        return object.clone_from(patch);
    };
    for (name, value) in fields {
        merge(&mut object[name], value);
    }
    if let Value::Object(fields) = object {
        fields.retain(|_, value| !value.is_null());
    }
}

impl Server {
    fn pruned(&self, mut object: Value) -> Value {
        for (parent, name) in self.unknown {
            if let Some(Value::Object(fields)) = object.pointer_mut(parent) {
                fields.remove(*name);
            }
        }
        object
    }

    fn patched(&self, patch: &Value) -> Value {
        let mut object = self.stored.clone();
        merge(&mut object, patch);
        self.pruned(object)
    }

    fn write(&mut self, patch: &Value) {
        self.stored = self.patched(patch);
        let version = &mut self.stored["metadata"]["resourceVersion"];
        *version = json!(format!("{}0", version.as_str().unwrap()));
    }
}

async fn handle(
    State(server): State<Arc<Mutex<Server>>>,
    uri: Uri,
    Json(patch): Json<Value>,
) -> (StatusCode, Json<Value>) {
    let mut server = server.lock();
    server.requests += 1;

    let version = &patch["metadata"]["resourceVersion"];
    if version.is_string() && *version != server.stored["metadata"]["resourceVersion"] {
        let status = json!({ "status": "Failure", "reason": "Conflict", "code": 409 });
        return (StatusCode::CONFLICT, Json(status));
    }
    if uri.query().is_some_and(|query| query.contains("dryRun")) {
        return (StatusCode::OK, Json(server.patched(&patch)));
    }
    server.write(&patch);
    (StatusCode::OK, Json(server.stored.clone()))
}

struct Cluster {
    server: Arc<Mutex<Server>>,
    api: Api<DynamicObject>,
}

impl Cluster {
    /// Starts with one cache that the operator has not seen.
    async fn new(spec: &Value) -> Cluster {
        let metadata = json!({ "name": "shop", "uid": "u-1", "resourceVersion": "1" });
        let server = Arc::new(Mutex::new(Server {
            stored: json!({ "metadata": metadata, "spec": spec }),
            ..Server::default()
        }));

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let routes = Router::new().fallback(handle).with_state(server.clone());
        tokio::spawn(pontoon_net::http::serve(listener, routes, 8));

        let _ = (*pontoon_net::tls::provider()).clone().install_default();
        let client = kube::Client::try_from(kube::Config::new(url.parse().unwrap())).unwrap();
        let api = Api::namespaced_with(client, "prod", &Kind::Cache.resource());
        Cluster { server, api }
    }

    /// Starts with one cache that is sealed and recorded.
    async fn settled(spec: &Value) -> Cluster {
        let cluster = Cluster::new(spec).await;
        assert!(matches!(cluster.pass().await, Outcome::Changed(_)));
        assert!(matches!(cluster.pass().await, Outcome::Current(_)));
        cluster
    }

    fn install(&self, unknown: &'static [(&'static str, &'static str)]) {
        self.server.lock().unknown = unknown;
    }

    fn write(&self, patch: Value) {
        self.server.lock().write(&patch);
    }

    fn stored_spec(&self) -> Value {
        self.server.lock().stored["spec"].clone()
    }

    fn watched(&self) -> Arc<Cache> {
        let server = self.server.lock();
        let object = serde_json::from_value(server.pruned(server.stored.clone())).unwrap();
        Arc::new(watches::decode(object))
    }

    async fn pass(&self) -> Outcome {
        let outcome = check(&self.api, self.watched()).await.unwrap();
        if let Outcome::Current(cache) | Outcome::Outdated(cache, _) = &outcome {
            record(&self.api, cache).await.unwrap();
        }
        outcome
    }
}

fn protected(revocations: &str) -> Value {
    json!({
        "plan": "startup",
        "diskEncryption": { "secretName": "key" },
        "region": { "invite": true },
        "settings": { "tlsClientCrl": revocations },
    })
}

#[tokio::test]
async fn hidden_fields_stay_in_force_and_are_written_back() {
    let mut spec = protected("list");
    let cluster = Cluster::settled(&spec).await;

    cluster.install(RELEASE_0_4);
    cluster.write(json!({ "spec": { "plan": "business" } }));
    spec["plan"] = json!("business");
    assert!(cluster.stored_spec()["diskEncryption"].is_null());

    let Outcome::Outdated(cache, problem) = cluster.pass().await else {
        panic!("the older definition was not noticed");
    };
    assert_eq!(json!(cache.spec), spec);
    assert!(problem.contains("spec.diskEncryption, spec.region, spec.settings.tlsClientCrl"));
    assert!(problem.contains("kubectl apply"), "{problem}");

    cluster.install(&[]);
    assert!(matches!(cluster.pass().await, Outcome::Changed(fields) if fields.len() == 3));
    assert_eq!(cluster.stored_spec(), spec);
    assert!(matches!(cluster.pass().await, Outcome::Current(_)));
}

#[tokio::test]
async fn fields_that_were_erased_while_the_operator_was_down_are_written_back() {
    let cluster = Cluster::settled(&protected("list")).await;
    cluster.install(RELEASE_0_4);
    cluster.write(json!({ "metadata": { "labels": { "team": "shop" } } }));
    cluster.install(&[]);

    cluster.pass().await;
    assert_eq!(cluster.stored_spec(), protected("list"));
}

#[tokio::test]
async fn a_user_can_remove_a_field_and_a_settled_cache_needs_no_request() {
    let cluster = Cluster::settled(&protected("list")).await;
    cluster.write(json!({ "spec": { "region": null } }));
    cluster.pass().await;

    let requests = cluster.server.lock().requests;
    assert!(matches!(cluster.pass().await, Outcome::Current(c) if c.spec.region.is_none()));
    assert_eq!(cluster.server.lock().requests, requests);

    cluster.install(RELEASE_0_4);
    assert!(matches!(cluster.pass().await, Outcome::Outdated(c, _) if c.spec.region.is_none()));
}

#[tokio::test]
async fn a_cache_without_a_record_is_left_alone_unless_all_its_fields_are_visible() {
    let cluster = Cluster::new(&protected("list")).await;
    cluster.install(RELEASE_0_4);
    let stale = cluster.watched();
    assert!(matches!(cluster.pass().await, Outcome::Paused(_)));
    assert_eq!(cluster.stored_spec(), protected("list"));

    // A change of the definition causes no event in the watch.
    cluster.install(RELEASE_0_5);
    let outcome = check(&cluster.api, stale).await.unwrap();
    assert!(matches!(outcome, Outcome::Outdated(c, _) if json!(c.spec) == protected("list")));
}

#[tokio::test]
async fn a_field_that_is_too_large_to_record_is_neither_erased_nor_given_up() {
    let spec = protected(&"x".repeat(100_000));
    let cluster = Cluster::settled(&spec).await;
    cluster.install(RELEASE_0_4);
    assert!(matches!(cluster.pass().await, Outcome::Paused(why) if why.contains("tlsClientCrl")));
    assert_eq!(cluster.stored_spec(), spec);

    cluster.write(json!({ "status": { "phase": "Running" } }));
    cluster.install(&[]);
    assert!(matches!(cluster.pass().await, Outcome::Current(c) if c.spec.unreadable.is_some()));

    cluster.write(json!({ "spec": spec }));
    cluster.pass().await;
    assert!(matches!(cluster.pass().await, Outcome::Current(c) if c.spec.unreadable.is_none()));
}
