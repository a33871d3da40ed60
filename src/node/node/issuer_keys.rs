//! Downloads the keys with which an issuer signs its tokens.
//!
//! Invariants: an address from a rule is reached only over HTTPS, without redirects, and as
//! `--allow-outbound` permits. The pod's own token goes only to its Kubernetes API server.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, ensure};
use futures_util::future::BoxFuture;
use reqwest::{Client, ClientBuilder, RequestBuilder, Url};
use serde_json::Value;

use pontoon_common::{background, input};
use pontoon_login::keys::KeySet;
use pontoon_login::{KUBERNETES, KeySource};
use pontoon_net::{outbound, tls};

const RESPONSE_LEN_MAX: usize = 1024 * 1024;
/// The directory in which Kubernetes gives a pod its credentials.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

pub(crate) fn fetch(source: KeySource) -> BoxFuture<'static, anyhow::Result<KeySet>> {
    Box::pin(async move {
        let json = match source.keys_url.as_deref() {
            Some(KUBERNETES) => from_kubernetes().await?,
            Some(url) => get(url, &source).await?,
            None => get(&discover(&source).await?, &source).await?,
        };
        Ok(KeySet::from_published(&json)?)
    })
}

/// Finds the address of the keys by OpenID Connect Discovery.
async fn discover(source: &KeySource) -> anyhow::Result<String> {
    let base = source.issuer.trim_end_matches('/');
    let metadata = get(&format!("{base}/.well-known/openid-configuration"), source).await?;
    ensure!(
        metadata["issuer"] == *source.issuer,
        "the discovery document names another issuer; copy the claim iss of a token into the rule"
    );

    let url = metadata["jwks_uri"].as_str().map(String::from);
    url.context("the discovery document has no jwks_uri; add keys_url to the rule")
}

async fn get(url: &str, source: &KeySource) -> anyhow::Result<Value> {
    let url = Url::parse(url).context("the address of the keys is invalid")?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let port = url.port().unwrap_or(443);
    let found = tokio::net::lookup_host((host, port)).await;
    let found: Vec<SocketAddr> = found
        .with_context(|| format!("cannot resolve {host}"))?
        .collect();
    let allowed = outbound::Policy::current().select(host, port, found)?;

    let ca = source.ca.clone();
    let roots = background::blocking(move || roots(ca.as_deref())).await??;
    let client = builder(roots)?.resolve_to_addrs(host, &allowed).build()?;
    read_json(client.get(url)).await.map_err(with_advice)
}

fn with_advice(error: anyhow::Error) -> anyhow::Error {
    if !format!("{error:#}").contains("CaUsedAsEndEntity") {
        return error;
    }
    error.context("the issuer's server presents a CA's certificate; give it one with CA:FALSE")
}

fn roots(ca: Option<&str>) -> anyhow::Result<tls::Roots> {
    if let Some(pem) = ca {
        return tls::Roots::parse(pem);
    }
    let mut roots = tls::Roots::default();
    roots.add_parsable(rustls_native_certs::load_native_certs().certs);
    Ok(roots)
}

async fn from_kubernetes() -> anyhow::Result<Value> {
    let variable = |name| {
        let advice = "this node does not run in a Kubernetes pod; give the rule another keys_url";
        std::env::var(name).context(advice)
    };
    let host = variable("KUBERNETES_SERVICE_HOST")?;
    let port = variable("KUBERNETES_SERVICE_PORT")?;
    let authority = match host.parse() {
        Ok(ip) => SocketAddr::new(ip, port.parse()?).to_string(),
        Err(_) => format!("{host}:{port}"),
    };

    let (token, roots) = background::blocking(|| {
        let directory = Path::new(SERVICE_ACCOUNT);
        let token = input::read_token(directory.join("token"));
        let token = token.context("cannot read the pod's service account token")?;
        ensure!(
            !token.is_empty(),
            "the pod's service account token is empty"
        );
        anyhow::Ok((token, tls::files::roots(&directory.join("ca.crt"))?))
    })
    .await??;

    let client = builder(roots)?.build()?;
    let request = client.get(format!("https://{authority}/openid/v1/jwks"));
    read_json(request.bearer_auth(token)).await
}

fn builder(roots: tls::Roots) -> anyhow::Result<ClientBuilder> {
    Ok(Client::builder()
        .user_agent(concat!("pontoon/", env!("CARGO_PKG_VERSION")))
        .tls_backend_preconfigured(tls::trusting(roots)?)
        .https_only(true)
        .redirect(reqwest::redirect::Policy::none())
        // A proxy would resolve the name again, to an address that has not been checked.
        .no_proxy())
}

async fn read_json(request: RequestBuilder) -> anyhow::Result<Value> {
    let mut response = request.send().await?;
    let status = response.status();
    ensure!(status.is_success(), "{} returned {status}", response.url());

    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        ensure!(
            body.len() <= RESPONSE_LEN_MAX,
            "the response is larger than 1 MiB"
        );
    }
    serde_json::from_str(&input::decode(&body)?).context("the response is not JSON")
}
