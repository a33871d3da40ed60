//! `pontoon health`: checks that a client listener responds. Container health checks run this.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use rustls::AlertDescription;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use pontoon_common::input;
use pontoon_net::tls;
use pontoon_resp_client::{AsyncClient, Error};
use pontoon_term::{ExitStatus, Output, print};

use crate::client_certificate::ClientCertificateArgs;

/// The longest reply to AUTH or PING, in bytes.
const REPLY_LEN_MAX: usize = 512;

/// Check that a node or gateway responds to clients
///
/// Connects over TLS and sends PING. Without a password, any reply counts as healthy, including a
/// request to authenticate or for a client certificate. With --password-file, PING must succeed; through a gateway or a
/// standby, that shows that a primary is available.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon health --addr localhost:6379 --ca ca.pem
  pontoon health --addr localhost:6379 --ca ca.pem --password-file password      requires a primary")]
pub(super) struct Args {
    /// Address to check; the server's certificate must be valid for its host
    #[arg(
        long,
        value_name = "HOST:PORT", value_parser = crate::lenient::trimmed,
        default_value = "localhost:6379",
        env = "PONTOON_HEALTH_ADDR"
    )]
    addr: String,
    /// CA certificate that verifies the server (PEM)
    #[arg(long, value_name = "FILE", env = "PONTOON_HEALTH_CA")]
    ca: PathBuf,
    #[command(flatten)]
    certificate: ClientCertificateArgs,
    /// File whose first line is the password of the `default` user
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Timeout, in milliseconds
    #[arg(long, value_name = "MS", value_parser = input::milliseconds, default_value_t = 2500)]
    timeout_ms: u64,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let timeout = Duration::from_millis(args.timeout_ms);
    let line = pontoon_term::runtime(1)?
        .block_on(async { tokio::time::timeout(timeout, ping(args)).await })
        .map_err(|_| anyhow!("timed out after {} ms", args.timeout_ms))
        .and_then(|result| result.or_else(|error| excuse_missing_certificate(args, error)))
        .with_context(|| format!("{} is not healthy", args.addr))?;

    print(
        Output::Text,
        || format!("{} is healthy: {line}", args.addr),
        || serde_json::Value::Null,
    );
    Ok(ExitStatus::Yes)
}

/// Treats a request for a client certificate as a healthy reply, like a request for a password.
/// Returns any other error unchanged.
fn excuse_missing_certificate(args: &Args, error: anyhow::Error) -> anyhow::Result<String> {
    let required = rustls::Error::AlertReceived(AlertDescription::CertificateRequired);
    let cause = error.downcast_ref::<std::io::Error>();
    if cause.and_then(|cause| cause.get_ref()?.downcast_ref()) != Some(&required) {
        return Err(error);
    }

    let message = "the server requires a client certificate";
    ensure!(args.password_file.is_none(), "{message}; pass --cert FILE");
    Ok(message.into())
}

/// Connects, sends PING and returns the first line of the reply.
async fn ping(args: &Args) -> anyhow::Result<String> {
    let host = args
        .addr
        .rsplit_once(':')
        .map_or(args.addr.as_str(), |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_string())?;
    let mut config = tls::trusting(tls::files::roots(&args.ca)?)?;
    if let Some(pair) = args.certificate.to_pair() {
        let identity = tls::files::client_identity(&pair)?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    let tcp = TcpStream::connect(&args.addr).await?;
    let stream = tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect(name, tcp)
        .await?;
    let mut client = AsyncClient::new(stream, REPLY_LEN_MAX, None);

    if let Some(path) = &args.password_file {
        let password = input::read_password(path).with_context(|| path.display().to_string())?;
        let line = exchange(&mut client, &["AUTH", &password]).await?;
        let hint = match input::trim(&password) {
            "" => " (the first line of the password file is blank)",
            trimmed if trimmed != password => " (the password file has spaces around the password)",
            _ => "",
        };
        ensure!(line.starts_with('+'), "AUTH failed: {line}{hint}");
    }

    let line = exchange(&mut client, &["PING"]).await?;
    let is_healthy = line.starts_with('+') || args.password_file.is_none() && line.starts_with('-');
    ensure!(is_healthy, "unexpected reply to PING: {line:?}");
    Ok(line)
}

/// Sends a request and reads one line.
async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(
    client: &mut AsyncClient<S>,
    words: &[&str],
) -> anyhow::Result<String> {
    client.send(&[words]).await?;
    let cause = match client.read_line().await {
        Ok(line) => return Ok(line),
        Err(Error::TooLarge { .. }) => bail!("the reply is not valid RESP"),
        Err(error) => std::io::Error::from(error),
    };
    Err(cause).context("the connection was closed without a reply")
}
