//! The HTTP client for requests to the identity provider.
//!
//! Invariants:
//! - Requests use HTTPS. Only a provider on loopback may use HTTP, and only to loopback.
//! - Redirects are not followed, and each response is limited in time and size.

use std::path::Path;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, ensure};
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use serde_json::Value;
use url::{Host, Url};

use pontoon_console_provisioning::install_crypto_provider;
use pontoon_net::tls;

/// How long one request may take, including its response body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The maximum size of a response body, in bytes.
const RESPONSE_LEN_MAX: usize = 1 << 20;

/// A failed request, as the standard error type that the OpenID Connect library requires.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub(crate) struct RequestError(anyhow::Error);

/// Adapts `reqwest` to the OpenID Connect library.
pub(crate) struct HttpClient {
    client: reqwest::Client,
    is_issuer_on_loopback: bool,
}

impl HttpClient {
    /// Creates a client that trusts the system's CAs and those in `ca_file`.
    pub(crate) fn new(issuer: &Url, ca_file: Option<&Path>) -> anyhow::Result<HttpClient> {
        install_crypto_provider();
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("pontoon/", env!("CARGO_PKG_VERSION")))
            .timeout(REQUEST_TIMEOUT)
            // Sign-ins are rare, and a code cannot be sent again if an idle connection has broken.
            .pool_max_idle_per_host(0)
            .redirect(reqwest::redirect::Policy::none());

        let is_issuer_on_loopback = is_loopback(issuer);
        if is_issuer_on_loopback {
            builder = builder.no_proxy();
        }
        if let Some(path) = ca_file {
            let mut roots = tls::files::roots(path).context("ca_file")?;
            roots.add_parsable(rustls_native_certs::load_native_certs().certs);
            builder = builder.tls_backend_preconfigured(tls::trusting(roots)?);
        }

        Ok(HttpClient {
            client: builder.build()?,
            is_issuer_on_loopback,
        })
    }

    /// Fails unless credentials can be sent to `url` safely.
    pub(crate) fn check_url(&self, url: &Url) -> anyhow::Result<()> {
        let is_local = self.is_issuer_on_loopback && is_loopback(url);
        ensure!(
            url.scheme() == "https" || (url.scheme() == "http" && is_local),
            "{url} must use https, which is optional only for a provider on loopback"
        );
        Ok(())
    }

    async fn send(&self, request: HttpRequest) -> anyhow::Result<HttpResponse> {
        let request = reqwest::Request::try_from(request)?;
        self.check_url(request.url())?;
        let mut received = self.client.execute(request).await?;

        let mut body = Vec::new();
        while let Some(chunk) = received.chunk().await? {
            ensure!(
                body.len() + chunk.len() <= RESPONSE_LEN_MAX,
                "the response exceeds the limit of {RESPONSE_LEN_MAX} bytes"
            );
            body.extend_from_slice(&chunk);
        }

        let mut response = HttpResponse::new(body);
        *response.status_mut() = received.status();
        *response.headers_mut() = std::mem::take(received.headers_mut());
        Ok(response)
    }
}

impl<'c> AsyncHttpClient<'c> for HttpClient {
    type Error = RequestError;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, RequestError>> + Send + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move { self.send(request).await.map_err(RequestError) })
    }
}

/// The client for the token endpoint. It removes the fields of the response that the console does
/// not use, because providers send them in forms that the library refuses, such as a number in a
/// string.
pub(crate) struct TokenClient<'a>(pub &'a HttpClient);

impl<'c> AsyncHttpClient<'c> for TokenClient<'_> {
    type Error = RequestError;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, RequestError>> + Send + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let mut response = self.0.call(request).await?;
            if let Ok(Value::Object(mut fields)) = serde_json::from_slice(response.body()) {
                fields.retain(|name, value| match name.as_str() {
                    "expires_in" | "scope" => false,
                    "refresh_token" => value.as_str().is_some_and(|token| !token.is_empty()),
                    _ => true,
                });
                *response.body_mut() = Value::Object(fields).to_string().into_bytes();
            }
            Ok(response)
        })
    }
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(ip)) => ip.is_loopback(),
        Some(Host::Ipv6(ip)) => ip.is_loopback(),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_provider_on_loopback_may_omit_tls() {
        let allows = |issuer: &str, url: &str| {
            let client = HttpClient::new(&Url::parse(issuer).unwrap(), None).unwrap();
            client.check_url(&Url::parse(url).unwrap()).is_ok()
        };
        assert!(allows("https://id.test", "https://keys.test"));
        assert!(allows("http://localhost", "http://[::1]/token"));
        assert!(!allows("http://localhost", "http://id.test/token"));
        assert!(!allows("https://id.test", "http://127.0.0.1/token"));
    }
}
