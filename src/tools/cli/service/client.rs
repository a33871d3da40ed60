//! Finds the console and sends requests to its REST API.
//!
//! **Invariant**: the token in a console's directory is sent only to a server that the console's CA
//! or `--ca` verifies. The system's roots apply only with both `--url` and `--token-file`.

mod reply;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use reqwest::{Method, StatusCode};
use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_console_controller::proxy::HEARTBEAT_HEADER;
use pontoon_net::tls;
use pontoon_term::Output;
use pontoon_term::progress::waited;

use crate::console::{address, https};
use crate::failure::coded;
use reply::Reply;

/// The console's URL if there is no --url and no address file in --dir. Consoles of earlier
/// releases do not write that file.
const DEFAULT_URL: &str = "https://localhost:8443";
/// Timeout for connecting to the console; also the TCP keepalive interval.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the console sends a heartbeat during a long request, in seconds. Heartbeats keep a
/// proxy from closing the connection.
const HEARTBEAT_INTERVAL_S: u64 = 10;
/// The error code for a console that does not respond.
pub(super) const UNREACHABLE: &str = "unreachable";
/// The advice after a lost response. The console completes a change even if its client disconnects.
const CHECK_BEFORE_RETRY: &str =
    "the request may still have been applied, so check before you retry";

#[derive(Debug, clap::Args)]
pub(super) struct ConsoleArgs {
    /// Console URL [default: the address recorded in --dir, or else https://localhost:8443]
    #[arg(long, env = "PONTOON_CONSOLE", value_parser = parse_url)]
    url: Option<String>,
    /// Console directory on this machine, from which the address, CA and API token are read
    #[arg(long, value_name = "DIR", env = "PONTOON_CONSOLE_DIR")]
    #[arg(required_unless_present = "token_file")]
    dir: Option<PathBuf>,
    /// CA certificate that verifies the console (PEM) [default: the CA in --dir; with --url and
    /// --token-file, also the system's trust store]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// File whose first line is an API token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

fn parse_url(text: &str) -> Result<String, String> {
    match url::Url::parse(text) {
        Ok(url) if url.scheme() == "https" && url.has_host() => {
            Ok(text.trim().trim_end_matches('/').to_string())
        }
        _ => Err("expected https://HOST:PORT".into()),
    }
}

impl ConsoleArgs {
    /// Fetches `/api/v1/{path}` and prints it, as JSON or as the text that `format` makes of it.
    pub(super) async fn show(&self, path: &str, format: fn(&Json) -> String) -> anyhow::Result<()> {
        let console = self.open()?;
        let response = console.get(path).await?;
        console.print(&response, &format(&response));
        Ok(())
    }

    /// Creates a client for the console's API, without sending a request.
    pub(super) fn open(&self) -> anyhow::Result<Client> {
        let (token, token_file) = self.token()?;
        // Set no request timeout: the console replies to a request to fork a service only when the
        // fork is complete.
        let mut http = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls_config()?)
            .https_only(true)
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_keepalive(CONNECT_TIMEOUT);

        let (url, shown) = match (&self.url, self.recorded_address()?) {
            (Some(url), _) => (url.clone(), url.clone()),
            (None, Some(addr)) => {
                // Connect to the recorded address under the name `localhost`: the console's
                // certificate always covers that name, but may not cover the IP address.
                http = http.resolve("localhost", addr).no_proxy();
                let url = format!("https://localhost:{}", addr.port());
                (url, format!("https://{addr}"))
            }
            (None, None) => (DEFAULT_URL.into(), format!("{DEFAULT_URL} (the default)")),
        };

        Ok(Client {
            http: http.build()?,
            url,
            shown,
            token,
            token_file,
            output: self.output,
        })
    }

    fn tls_config(&self) -> anyhow::Result<rustls::ClientConfig> {
        if let Some(ca) = &self.ca {
            return Ok(tls::trusting(tls::files::roots(ca)?)?);
        }

        let uses_system_roots = self.url.is_some() && self.token_file.is_some();
        let mut roots = if uses_system_roots && self.dir.is_none() {
            tls::Roots::default()
        } else {
            tls::files::roots(&self.file(None, "ca.pem")?)?
        };
        if uses_system_roots {
            roots.add_parsable(rustls_native_certs::load_native_certs().certs);
        }

        let mut config = tls::trusting(roots)?;
        if self.dir.is_some() {
            config.alpn_protocols = vec![b"http/1.1".to_vec(), https::BUILT_IN_ALPN.to_vec()];
        }
        Ok(config)
    }

    fn recorded_address(&self) -> anyhow::Result<Option<SocketAddr>> {
        match (&self.url, &self.dir) {
            (None, Some(dir)) => {
                // Refuse a copy of a console's directory: it has the original's address and token,
                // so the command would act on the original console.
                pontoon_supervisor::refuse_copies(&dir.join("services"))?;
                address::read(dir)
            }
            _ => Ok(None),
        }
    }

    fn file(&self, given: Option<&Path>, name: &str) -> anyhow::Result<PathBuf> {
        let in_dir = || self.dir.as_ref().map(|dir| dir.join(name));
        let path = given.map(Path::to_path_buf).or_else(in_dir);
        path.context("pass --dir, or --token-file with --url or --ca")
    }

    /// Reads the API token, and returns it with the path of its file.
    fn token(&self) -> anyhow::Result<(String, PathBuf)> {
        let file = self.file(self.token_file.as_deref(), "token")?;
        if let (None, Some(dir), Ok(false)) = (&self.token_file, &self.dir, file.try_exists()) {
            let console_dir = dir.join("console");
            let fix = if console_dir.join("token").exists() {
                format!("this cluster's console uses {}", console_dir.display())
            } else {
                "pass the same --dir as to `pontoon console`".into()
            };
            bail!("{} is not a console directory: {fix}", dir.display());
        }

        let text = input::read_text(&file).with_context(|| file.display().to_string())?;
        let token = input::trim(input::trim(&text).lines().next().unwrap_or_default());
        ensure!(
            !token.is_empty() && !token.contains(char::is_control),
            "{} does not contain an API token; put the token on its first line",
            file.display()
        );
        Ok((token.to_string(), file))
    }
}

/// A connection to a console, and the format in which its responses are shown.
pub(super) struct Client {
    http: reqwest::Client,
    url: String,
    /// The address as error messages show it.
    shown: String,
    token: String,
    token_file: PathBuf,
    pub output: Output,
}

impl Client {
    /// Sends a GET request for `/api/v1/{path}` and returns the response's body.
    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Json> {
        self.send(Method::GET, path, None).await
    }

    /// Sends one request and returns the response's body.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Json>,
    ) -> anyhow::Result<Json> {
        let is_mutation = !method.is_safe();
        let mut request = self.request(method, path);
        if let Some(body) = body {
            request = request.json(&body);
        }

        let exchange = async { Reply::read(request.send().await?).await };
        let reply = self.wait_for(exchange, is_mutation).await?;
        match reply.body {
            Some(body) if reply.status.is_success() => Ok(body),
            _ => Err(self.error_of(&reply, is_mutation)),
        }
    }

    /// Sends a GET request and returns the successful response, whose body the caller streams.
    pub(super) async fn download(&self, path: &str) -> anyhow::Result<reqwest::Response> {
        let request = self.request(Method::GET, path);
        let response = self.wait_for(request.send(), false).await?;
        let kind = response.headers().get(reqwest::header::CONTENT_TYPE);
        let is_page = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        if response.status().is_success() && !is_page {
            return Ok(response);
        }

        let reply = self.wait_for(Reply::read(response), false).await?;
        Err(self.error_of(&reply, false))
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.http
            .request(method, format!("{}/api/v1/{path}", self.url))
            .bearer_auth(&self.token)
            .header(HEARTBEAT_HEADER, HEARTBEAT_INTERVAL_S)
    }

    /// Shows progress during `exchange`, and explains a failure of the connection.
    async fn wait_for<T>(
        &self,
        exchange: impl Future<Output = reqwest::Result<T>>,
        is_mutation: bool,
    ) -> anyhow::Result<T> {
        let result = match self.output {
            Output::Text => waited("waiting for the console...", exchange).await,
            Output::Json => exchange.await,
        };

        result.map_err(|error| {
            let was_reached = !error.is_connect();
            let reason = anyhow::Error::from(error).root_cause().to_string();
            let at = &self.shown;
            let fix = fix_for(&reason, was_reached, is_mutation);
            let message = format!("no response from the console at {at}: {reason}; {fix}");
            coded(UNREACHABLE, message)
        })
    }

    fn error_of(&self, reply: &Reply, is_mutation: bool) -> anyhow::Error {
        let status = reply.status;
        let Some(body) = &reply.body else {
            let at = &self.shown;
            let cause = reply::explain(status);
            let message = format!("{at} returned {status} with a body that is not JSON: {cause}");
            return match (reply::is_gateway_error(status), is_mutation) {
                (true, true) => coded(UNREACHABLE, format!("{message}; {CHECK_BEFORE_RETRY}")),
                (true, false) => coded(UNREACHABLE, message),
                (false, _) => anyhow::Error::msg(message),
            };
        };

        let code = body["code"].as_str().unwrap_or("failed");
        let reason = body["message"].as_str().unwrap_or(status.as_str());
        match status {
            StatusCode::UNAUTHORIZED => {
                coded(code, format!("{}: {reason}", self.token_file.display()))
            }
            _ => coded(code, reason),
        }
    }

    /// Prints the command's result: `json` or `text`, as `--output` says.
    pub(super) fn print(&self, json: &Json, text: &str) {
        pontoon_term::print(self.output, || text.into(), || json.clone());
    }

    /// Prints a progress message on standard error, as a line of JSON with `--output json`.
    pub(super) fn progress(&self, text: &str) {
        let line = match self.output {
            Output::Text => text.into(),
            Output::Json => json!({ "progress": text }).to_string(),
        };
        let _ = pontoon_term::write_line(std::io::stderr(), self.output, &line);
    }
}

/// Encodes text as one segment of a path, or as the value of a query parameter.
pub(super) fn url_encode(text: &str) -> String {
    let form: String = url::form_urlencoded::byte_serialize(text.as_bytes()).collect();
    form.replace('+', "%20")
}

/// Suggests a fix for a console that does not respond.
fn fix_for(reason: &str, was_reached: bool, is_mutation: bool) -> &'static str {
    match (was_reached, is_mutation) {
        _ if reason.contains("certificate") => {
            "use a --url that matches the console's certificate, and pass its CA with --dir or \
             --ca"
        }
        (false, _) => "start the console, or pass its address with --url",
        (true, true) => CHECK_BEFORE_RETRY,
        (true, false) => "try again",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_dir(dir: &Path) -> ConsoleArgs {
        ConsoleArgs {
            url: None,
            dir: Some(dir.into()),
            ca: None,
            token_file: None,
            output: Output::Text,
        }
    }

    #[test]
    fn a_directory_without_a_token_names_the_right_one() {
        let dir = tempfile::tempdir().unwrap();
        let error = in_dir(dir.path()).token().unwrap_err().to_string();
        assert!(
            error.contains("same --dir as to `pontoon console`"),
            "{error}"
        );

        // `pontoon dev --console` keeps the console's files in a `console` subdirectory.
        let console_dir = dir.path().join("console");
        std::fs::create_dir(&console_dir).unwrap();
        std::fs::write(console_dir.join("token"), "secret\n").unwrap();
        let error = in_dir(dir.path()).token().unwrap_err().to_string();
        assert!(
            error.ends_with(&console_dir.display().to_string()),
            "{error}"
        );
        assert_eq!(in_dir(&console_dir).token().unwrap().0, "secret");
    }

    #[test]
    fn a_token_is_read_as_editors_save_it() {
        let dir = tempfile::tempdir().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(dir.path().join("token"), bytes).unwrap();
            in_dir(dir.path()).token().map(|(token, _)| token)
        };
        let text = "\u{feff} secret \r\nfor the build server\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(text.as_bytes()).unwrap(), "secret");
        assert_eq!(read(&utf16).unwrap(), "secret");
        let error = read(b"\n").unwrap_err().to_string();
        assert!(error.contains("does not contain an API token"), "{error}");
    }

    #[test]
    fn the_url_flag_overrides_the_recorded_address_and_that_the_default() {
        let dir = tempfile::tempdir().unwrap();
        tls::ca::Authority::create(dir.path(), "test").unwrap();
        std::fs::write(dir.path().join("token"), "secret\n").unwrap();
        let mut args = in_dir(dir.path());
        assert_eq!(args.open().unwrap().url, DEFAULT_URL);
        address::record(dir.path(), "127.0.0.2:9000".parse().unwrap()).unwrap();
        assert_eq!(args.open().unwrap().shown, "https://127.0.0.2:9000");
        args.url = Some("https://localhost:1".into());
        assert_eq!(args.open().unwrap().url, "https://localhost:1");
    }

    #[test]
    fn a_url_must_use_https() {
        let known = parse_url("https://console.example.com:8443/");
        assert_eq!(known.unwrap(), "https://console.example.com:8443");
        for wrong in ["localhost:8443", "http://localhost:8443", "https://"] {
            assert!(parse_url(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn text_cannot_leave_its_path_segment() {
        assert_eq!(url_encode("a+b c/?#"), "a%2Bb%20c%2F%3F%23");
    }

    #[test]
    fn an_unreachable_console_comes_with_a_fix() {
        let refused = fix_for("Connection refused", false, true);
        assert!(refused.starts_with("start the console"), "{refused}");
        let lost = fix_for("connection reset", true, true);
        assert!(lost.contains("check before you retry"), "{lost}");
        let untrusted = fix_for("invalid peer certificate: UnknownIssuer", false, true);
        assert!(untrusted.contains("--ca"), "{untrusted}");
    }
}
