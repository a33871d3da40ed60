//! Requests to the API server of one region. This is the only file that uses the `kube` client.
//!
//! Objects are passed as JSON, so fields that the console does not know are never written back.
//! Invariant: every request has a timeout, and no error quotes the kubeconfig or a credential.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::{Method, Request, header};
use futures_util::StreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{ApiResource, DynamicObject, Portforwarder};
use kube::client::AuthError;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::runtime::watcher;
use kube::{Client, Config, Resource as _};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::DuplexStream;
use tokio::time::timeout;

use pontoon_console_provisioning::catalog::kubernetes::RegionConfig;
use pontoon_console_provisioning::limits::{POD_LOG_LEN_MAX, POD_LOG_LINES_MAX};
use pontoon_console_provisioning::{Error, install_crypto_provider};
use pontoon_kube::Cache;

use crate::manifest::{LABEL, Resource};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request, or one page of a list, may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The query string for requests that write a `Cache`. Without strict validation, the API server
/// would silently drop a misspelled field.
const WRITE_QUERY: &str = "fieldManager=pontoon-console&fieldValidation=Strict";

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error("the Kubernetes API refused a request: {message}")]
    Refused { code: u16, message: String },
    #[error("cannot reach the Kubernetes API: {0}")]
    Unreachable(String),
}

impl ApiError {
    pub(crate) fn has_code(&self, expected: u16) -> bool {
        matches!(self, ApiError::Refused { code, .. } if *code == expected)
    }

    fn timed_out() -> ApiError {
        ApiError::Unreachable(format!("timed out after {} s", REQUEST_TIMEOUT.as_secs()))
    }

    fn invalid_reply() -> ApiError {
        ApiError::Unreachable("the reply is not the expected object".into())
    }

    /// Converts an error by its innermost cause, because the `kube` client's outer errors only name
    /// the layer that failed.
    fn of(error: &(dyn std::error::Error + 'static)) -> ApiError {
        if let Some(kube::Error::Api(status)) = error.downcast_ref() {
            return ApiError::Refused {
                code: status.code,
                message: status.message.trim().into(),
            };
        }

        // Replace the messages of the next two error types: they can quote secrets from a
        // credential plugin's environment and output, or from the kubeconfig.
        if error.is::<AuthError>() {
            let why = "cannot obtain credentials; test the region's context with kubectl";
            return ApiError::Unreachable(why.into());
        }
        if let Some(KubeconfigError::Parse(_)) = error.downcast_ref() {
            return ApiError::Unreachable("the kubeconfig is not valid YAML".into());
        }

        let innermost = || ApiError::Unreachable(error.to_string());
        error.source().map_or_else(innermost, ApiError::of)
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Error {
        Error::Conflict(error.to_string())
    }
}

/// The kinds of objects that the console watches.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Watched {
    /// The caches that a console created.
    Caches,
    /// The events about any `Cache`.
    Events,
}

/// A notification from a watch.
pub(crate) enum Change {
    /// An object exists or has changed.
    Applied(Value),
    Deleted(Value),
    /// The initial list is complete: every object that existed when the watch started has been
    /// reported.
    Listed,
}

/// A connection to a port of a pod.
pub(crate) struct Forward {
    pub stream: DuplexStream,
    forwarder: Portforwarder,
}

impl Drop for Forward {
    fn drop(&mut self) {
        self.forwarder.abort();
    }
}

/// A client for the Kubernetes API server of one region, scoped to the region's namespace.
pub(crate) struct Api {
    pub config: RegionConfig,
    /// Built on first use, and again after a failure, so that a changed kubeconfig is read.
    client: tokio::sync::Mutex<Option<Client>>,
}

impl Api {
    pub(crate) fn new(config: RegionConfig) -> Api {
        Api {
            config,
            client: tokio::sync::Mutex::default(),
        }
    }

    async fn client(&self) -> Result<Client, ApiError> {
        let mut slot = self.client.lock().await;
        if let Some(client) = &*slot {
            return Ok(client.clone());
        }

        let mut config = self.load_config().await?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        // Disable the client's automatic retries: callers do their own retrying, and must see when
        // a pod eviction is refused.
        config.default_retry = false;
        install_crypto_provider();

        // Building the client can block, because it runs the credential plugin, if there is one.
        let built = tokio::task::spawn_blocking(|| Client::try_from(config).map_err(Box::new));
        let built = built.await.map_err(|error| ApiError::of(&error))?;
        let client = built.map_err(|error| ApiError::of(&*error))?;
        Ok(slot.insert(client).clone())
    }

    async fn load_config(&self) -> Result<Config, ApiError> {
        let options = KubeConfigOptions {
            context: self.config.context.clone(),
            ..KubeConfigOptions::default()
        };
        let file = match &self.config.kubeconfig {
            Some(path) => Kubeconfig::read_from(path),
            None => Kubeconfig::read(),
        };

        let may_use_pod = self.config.kubeconfig.is_none() && options.context.is_none();
        let loaded = match file {
            Ok(file) => Config::from_custom_kubeconfig(file, &options).await,
            Err(error) if may_use_pod => Config::incluster().map_err(|_| error),
            Err(error) => Err(error),
        };
        loaded.map_err(|error| match error {
            KubeconfigError::Parse(_) => ApiError::of(&error),
            _ => ApiError::Unreachable(error.to_string()),
        })
    }

    /// Discards the cached client if stale credentials may have caused `error`. Returns `error`
    /// unchanged.
    fn invalidate_client(&self, error: ApiError) -> ApiError {
        let is_suspect = error.has_code(401) || matches!(error, ApiError::Unreachable(_));
        if is_suspect && let Ok(mut slot) = self.client.try_lock() {
            *slot = None;
        }
        error
    }

    async fn send(
        &self,
        method: Method,
        url: &str,
        body: Option<&Value>,
    ) -> Result<String, ApiError> {
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        let request = Request::builder()
            .method(method)
            .uri(url)
            .header(header::CONTENT_TYPE, content_type)
            .body(body.map_or_else(Vec::new, |body| body.to_string().into_bytes()))
            .map_err(|error| ApiError::of(&error))?;

        let sent = async {
            let reply = self.client().await?.request_text(request).await;
            reply.map_err(|error| ApiError::of(&error))
        };
        let reply = timeout(REQUEST_TIMEOUT, sent).await;
        let reply = reply.unwrap_or_else(|_| Err(ApiError::timed_out()));
        reply.map_err(|error| self.invalidate_client(error))
    }

    /// Like `send`, but returns `None` if the object does not exist.
    async fn send_optional(&self, method: Method, url: &str) -> Result<Option<String>, ApiError> {
        match self.send(method, url, None).await {
            Err(error) if error.has_code(404) => Ok(None),
            reply => reply.map(Some),
        }
    }

    fn caches_url(&self) -> String {
        Cache::url_path(&(), Some(&self.config.namespace))
    }

    fn core_url(&self, path: std::fmt::Arguments<'_>) -> String {
        format!("/api/v1/namespaces/{}/{path}", self.config.namespace)
    }

    pub(crate) async fn cache(&self, name: &str) -> Result<Option<Resource>, ApiError> {
        let url = format!("{}/{name}", self.caches_url());
        let reply = self.send_optional(Method::GET, &url).await?;
        reply.as_deref().map(parse_cache).transpose()
    }

    pub(crate) async fn create_cache(&self, manifest: &Value) -> Result<Resource, ApiError> {
        let url = format!("{}?{WRITE_QUERY}", self.caches_url());
        match self.send(Method::POST, &url, Some(manifest)).await {
            Err(ApiError::Refused { code: 404, message }) => Err(ApiError::Refused {
                code: 404,
                message: format!(
                    "{message}; check that Pontoon's Helm chart is installed and that the \
                     namespace {} exists",
                    self.config.namespace
                ),
            }),
            reply => parse_cache(&reply?),
        }
    }

    /// Applies a JSON merge patch.
    pub(crate) async fn patch_cache(
        &self,
        name: &str,
        patch: &Value,
    ) -> Result<Resource, ApiError> {
        let url = format!("{}/{name}?{WRITE_QUERY}", self.caches_url());
        parse_cache(&self.send(Method::PATCH, &url, Some(patch)).await?)
    }

    /// Deletes a `Cache`. Kubernetes then deletes the objects that it owns.
    pub(crate) async fn delete_cache(&self, name: &str) -> Result<(), ApiError> {
        let url = format!("{}/{name}", self.caches_url());
        self.send_optional(Method::DELETE, &url).await.map(drop)
    }

    /// Returns the entries of a Secret, or an empty map if the Secret does not exist.
    pub(crate) async fn secret(&self, name: &str) -> Result<BTreeMap<String, String>, ApiError> {
        #[derive(Deserialize)]
        struct Secret {
            #[serde(default)]
            data: BTreeMap<String, ByteString>,
        }

        let url = self.core_url(format_args!("secrets/{name}"));
        let Some(reply) = self.send_optional(Method::GET, &url).await? else {
            return Ok(BTreeMap::new());
        };
        let secret: Secret = serde_json::from_str(&reply).map_err(|_| ApiError::invalid_reply())?;
        let text = |value: ByteString| String::from_utf8_lossy(&value.0).into_owned();
        Ok(secret.data.into_iter().map(|(k, v)| (k, text(v))).collect())
    }

    /// Creates a Secret with one entry, in place of any that has this name.
    pub(crate) async fn put_secret(
        &self,
        name: &str,
        key: &str,
        value: &str,
    ) -> Result<(), ApiError> {
        self.delete_secret(name).await?;

        let secret = json!({ "metadata": { "name": name }, "stringData": { key: value } });
        let url = self.core_url(format_args!("secrets"));
        self.send(Method::POST, &url, Some(&secret)).await.map(drop)
    }

    /// Deletes a Secret if it exists. A console that has never created one needs no right to that.
    pub(crate) async fn delete_secret(&self, name: &str) -> Result<(), ApiError> {
        let url = self.core_url(format_args!("secrets/{name}"));
        if self.send_optional(Method::GET, &url).await?.is_some() {
            self.send_optional(Method::DELETE, &url).await?;
        }
        Ok(())
    }

    /// The last lines of a pod's log.
    pub(crate) async fn log(&self, pod: &str) -> Result<String, ApiError> {
        let url = self.core_url(format_args!(
            "pods/{pod}/log?container=pontoon&tailLines={POD_LOG_LINES_MAX}\
             &limitBytes={POD_LOG_LEN_MAX}"
        ));
        self.send(Method::GET, &url, None).await
    }

    /// Evicts a pod. Fails with status 429 while the disruption budget forbids that.
    pub(crate) async fn evict(&self, pod: &str) -> Result<(), ApiError> {
        let url = self.core_url(format_args!("pods/{pod}/eviction"));
        let eviction =
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
        let reply = self.send(Method::POST, &url, Some(&eviction)).await;
        reply.map(drop)
    }

    pub(crate) async fn forward(&self, pod: &str, port: u16) -> Result<Forward, ApiError> {
        let opened = async {
            let pods = kube::Api::<Pod>::namespaced(self.client().await?, &self.config.namespace);
            let forwarder = pods.portforward(pod, &[port]).await;
            forwarder.map_err(|error| ApiError::of(&error))
        };
        let opened = timeout(REQUEST_TIMEOUT, opened).await;
        let mut forwarder = opened.map_err(|_| ApiError::timed_out())??;
        let stream = forwarder.take_stream(port).expect("the port was requested");
        Ok(Forward { stream, forwarder })
    }

    /// Lists and watches the objects of `kind`, calling `report` for each existing object and each
    /// change. Runs until an error occurs, and returns that error.
    pub(crate) async fn watch(
        &self,
        kind: Watched,
        report: &mut (dyn FnMut(Change) + Send),
    ) -> ApiError {
        let client = match timeout(REQUEST_TIMEOUT, self.client()).await {
            Ok(Ok(client)) => client,
            Ok(Err(error)) => return error,
            Err(_) => return ApiError::timed_out(),
        };

        let all = watcher::Config::default();
        let (resource, config) = match kind {
            Watched::Caches => (ApiResource::erase::<Cache>(&()), all.labels(LABEL)),
            Watched::Events => (
                ApiResource::erase::<Event>(&()),
                all.fields("involvedObject.kind=Cache"),
            ),
        };
        let namespace = &self.config.namespace;
        let api = kube::Api::<DynamicObject>::namespaced_with(client, namespace, &resource);
        let mut events = watcher(api, config).boxed();

        let mut time_limit = REQUEST_TIMEOUT;
        let error = loop {
            let event = match timeout(time_limit, events.next()).await {
                Ok(Some(Ok(event))) => event,
                Ok(Some(Err(error))) => break ApiError::of(&error),
                Ok(None) | Err(_) => break ApiError::timed_out(),
            };
            match event {
                watcher::Event::Init => {}
                watcher::Event::InitApply(object) | watcher::Event::Apply(object) => {
                    report(Change::Applied(json!(object)));
                }
                watcher::Event::Delete(object) => report(Change::Deleted(json!(object))),
                watcher::Event::InitDone => {
                    // The initial list is complete. Drop the timeout, because a watch sends nothing
                    // while nothing changes.
                    time_limit = Duration::MAX;
                    report(Change::Listed);
                }
            }
        };

        self.invalidate_client(error)
    }
}

fn parse_cache(reply: &str) -> Result<Resource, ApiError> {
    let value = serde_json::from_str(reply).ok();
    let cache = value.and_then(Resource::parse);
    cache.ok_or_else(ApiError::invalid_reply)
}
