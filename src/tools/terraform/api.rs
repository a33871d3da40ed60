//! The provider's configuration, and its client for the console's API.
//!
//! Invariants:
//! - A request is repeated only if that is safe, and only once the console has answered another, so
//!   that a wrong address fails at once and a restart of the console does not.
//! - Only the console's own answer says that a resource does not exist; a proxy's 404 is an error.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::Value as Json;
use url::Url;

use pontoon_common::input;

use crate::schema::{Attribute, Type};
use crate::value::text;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a request is repeated while the console does not answer.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(250);
/// The endings of the paths to which a POST can be repeated without an idempotency key.
const REPEATABLE_POSTS: [&str; 3] = ["-checks", "/reshard", "/detach"];

pub(crate) fn attributes() -> Vec<Attribute> {
    let attribute = |name, about| Attribute::new(name, Type::Text, about);
    vec![
        attribute("url", "The console's URL. Defaults to $PONTOON_CONSOLE."),
        attribute("token", "An API token. Defaults to $PONTOON_TOKEN.").sensitive(),
        attribute(
            "ca",
            "The CA certificate that verifies the console, in PEM format. Defaults to the file \
             named by $PONTOON_CONSOLE_CA, or else to the system's trust store.",
        ),
    ]
}

/// Terraform has asked the provider to stop.
#[derive(Debug, thiserror::Error)]
#[error("interrupted; the console completes the change on its own, so apply again later")]
pub(crate) struct Interrupted;

/// An error response of the console.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct Refusal {
    status: StatusCode,
    code: String,
    message: String,
}

/// Turns the error for a resource that does not exist into `None`.
pub(crate) fn if_exists(result: anyhow::Result<Json>) -> anyhow::Result<Option<Json>> {
    let is_missing = |r: &Refusal| r.status == StatusCode::NOT_FOUND && r.code != "no-path";
    match result {
        Err(error) if error.downcast_ref().is_some_and(is_missing) => Ok(None),
        result => result.map(Some),
    }
}

/// The status of the console's refusal, if the result is one.
pub(crate) fn refusal_of<T>(result: &anyhow::Result<T>) -> Option<StatusCode> {
    let refusal: &Refusal = result.as_ref().err()?.downcast_ref()?;
    Some(refusal.status)
}

pub(crate) struct Api {
    http: reqwest::Client,
    url: Url,
    token: String,
    has_answered: AtomicBool,
    is_interrupted: AtomicBool,
}

impl Api {
    pub(crate) fn new(config: &Json) -> anyhow::Result<Api> {
        let required = |name: &str, variable: &str| {
            let given = config[name].as_str().map(String::from);
            let value = given.or_else(|| std::env::var(variable).ok());
            let value = value.map(|value| input::trim(&value).to_string());
            let value = value.filter(|value| !value.is_empty());
            value.with_context(|| format!("{name} is missing or empty; set {name} in the provider block, or set {variable}"))
        };

        let url = Url::parse(&required("url", "PONTOON_CONSOLE")?).ok();
        let url = url.filter(|url| url.scheme() == "https" && url.password().is_none());
        let url = url.context("url must have the form https://HOST:PORT")?;
        let token = required("token", "PONTOON_TOKEN")?;
        ensure!(
            token.bytes().all(|byte| byte.is_ascii_graphic()),
            "token must be a single word, as the console has shown it"
        );

        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(pontoon_net::tls::trusting(roots(config)?)?)
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .build()?;
        Ok(Api {
            http,
            url,
            token,
            has_answered: AtomicBool::new(false),
            is_interrupted: AtomicBool::new(false),
        })
    }

    pub(crate) fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Relaxed);
    }

    /// Waits before the next attempt or poll.
    pub(crate) async fn pause(&self) -> anyhow::Result<()> {
        tokio::time::sleep(PAUSE).await;
        ensure!(!self.is_interrupted.load(Ordering::Relaxed), Interrupted);
        Ok(())
    }

    pub(crate) async fn get(&self, path: &[&str]) -> anyhow::Result<Json> {
        self.send(self.request(Method::GET, path, None)).await
    }

    pub(crate) async fn patch(&self, path: &[&str], body: &Json) -> anyhow::Result<Json> {
        let request = self.request(Method::PATCH, path, None);
        self.send(request.json(body)).await
    }

    /// Deletes a resource. It is no error if that does not exist.
    pub(crate) async fn delete(&self, path: &[&str]) -> anyhow::Result<()> {
        if_exists(self.send(self.request(Method::DELETE, path, None)).await).map(drop)
    }

    /// Builds a request for the segments of a path below `/api/v1`.
    pub(crate) fn request(
        &self,
        method: Method,
        path: &[&str],
        query: Option<&str>,
    ) -> RequestBuilder {
        let mut url = self.url.clone();
        url.set_query(query);
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(["api", "v1"]).extend(path);
        }
        self.http.request(method, url).bearer_auth(&self.token)
    }

    pub(crate) async fn send(&self, request: RequestBuilder) -> anyhow::Result<Json> {
        let request = request.build()?;
        let path = request.url().path();
        let is_repeatable = request.method() != Method::POST
            || request.headers().contains_key("idempotency-key")
            || REPEATABLE_POSTS.iter().any(|end| path.ends_with(end));
        let deadline = Instant::now() + RETRY_TIMEOUT;

        loop {
            let copy = request.try_clone().context("the body is a stream")?;
            let result = self.exchange(copy).await;
            let is_transient = result.as_ref().is_err_and(|error| {
                let refusal = error.downcast_ref::<Refusal>();
                refusal.is_none_or(|r| r.status == StatusCode::TOO_MANY_REQUESTS)
            });
            let may_retry = is_repeatable && self.has_answered.load(Ordering::Relaxed);
            if !is_transient || !may_retry || Instant::now() > deadline {
                return result;
            }
            self.pause().await?;
        }
    }

    async fn exchange(&self, request: reqwest::Request) -> anyhow::Result<Json> {
        let url = &self.url;
        let no_response = |error: reqwest::Error| {
            let reason = anyhow::Error::from(error).root_cause().to_string();
            anyhow!("no response from the console at {url}: {reason}; check url and ca")
        };
        let response = self.http.execute(request).await.map_err(no_response)?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(no_response)?;

        let body = match status {
            StatusCode::NO_CONTENT => Some(Json::Null),
            _ => serde_json::from_slice(&bytes).ok(),
        };
        let body = body.filter(|body| status.is_success() || body["code"].is_string());
        let body = body.with_context(|| {
            format!("{url} returned {status}, which is not an answer of a console; check url")
        })?;

        self.has_answered.store(true, Ordering::Relaxed);
        ensure!(
            status.is_success(),
            Refusal {
                status,
                code: text(&body["code"]).into(),
                message: text(&body["message"]).into(),
            }
        );
        Ok(body)
    }
}

fn roots(config: &Json) -> anyhow::Result<pontoon_net::tls::Roots> {
    let mut roots = pontoon_net::tls::Roots::default();
    let file = std::env::var_os("PONTOON_CONSOLE_CA").filter(|path| !path.is_empty());
    match (config["ca"].as_str(), file) {
        (Some(pem), _) => {
            let certificates = pontoon_pem::server_authorities(pem.as_bytes());
            roots.add_parsable(certificates.map_err(|error| {
                anyhow!("ca holds no certificate ({error}); to read a file, use file(\"ca.pem\")")
            })?);
            ensure!(
                !roots.is_empty(),
                "ca holds only corrupt certificates; copy the CA again"
            );
        }
        (None, Some(path)) => {
            let read = pontoon_net::tls::files::roots(path.as_ref());
            roots = read.map_err(|error| anyhow!("PONTOON_CONSOLE_CA: {error}"))?;
        }
        (None, None) => {
            roots.add_parsable(rustls_native_certs::load_native_certs().certs);
        }
    }
    Ok(roots)
}
