//! Performs the plugin handshake, and serves Terraform's gRPC connections.
//!
//! Invariants:
//! - The provider holds an API token, so it listens only on a Unix socket in a private directory.
//! - It exits when Terraform does, and not on Ctrl-C: Terraform still needs the results of the
//!   changes in progress.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::parent_id;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{DuplexStream, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tower::ServiceExt;

use crate::plugin::provider_server::ProviderServer;
use crate::provider::Pontoon;

const SHUTDOWN_PATH: &str = "/plugin.GRPCController/Shutdown";
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const BUFFER_LEN: usize = 64 * 1024;

/// Serves until Terraform asks the provider to exit, or has exited itself.
pub(crate) async fn serve(provider: Pontoon) -> anyhow::Result<()> {
    let parent = parent_id();
    let _ignored = signal(SignalKind::interrupt())?;

    let dir = tempfile::Builder::new()
        .prefix("pontoon-")
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir()?;
    let path = dir.path().join("plugin");
    let listener = UnixListener::bind(&path).with_context(|| {
        let path = path.display();
        format!("cannot listen on {path}; set TMPDIR to a directory with a short path")
    })?;

    // Terraform uses TLS unless that is disabled, and trusts the certificate in the handshake.
    let uses_tls = std::env::var_os("PLUGIN_CLIENT_CERT").is_some_and(|pem| !pem.is_empty());
    let (tls, certificate) = uses_tls.then(self_signed).transpose()?.unzip();
    let certificate = certificate.unwrap_or_default();
    println!("1|6|unix|{}|grpc|{certificate}", path.display());

    let shutdown = Arc::new(Notify::new());
    let requested = shutdown.clone();
    let server = ProviderServer::new(provider);
    let service = tower::service_fn(move |request: Request<Body>| {
        let (server, requested) = (server.clone(), requested.clone());
        async move {
            if request.uri().path() == SHUTDOWN_PATH {
                // Terraform kills the process after the reply, which would leave the socket behind.
                requested.notify_one();
                std::future::pending::<()>().await;
            }
            server.oneshot(request).await
        }
    });

    let incoming = UnixListenerStream::new(listener)
        .map(move |socket| socket.map(|socket| decrypted(socket, tls.clone())));
    tokio::select! {
        served = tonic::transport::Server::builder().serve_with_incoming(service, incoming) => served?,
        () = shutdown.notified() => {}
        () = exit_of(parent) => {}
    }
    Ok(())
}

/// Returns an acceptor with a new certificate, and that certificate as the handshake encodes it.
fn self_signed() -> anyhow::Result<(TlsAcceptor, String)> {
    let new = rcgen::generate_simple_self_signed(["localhost".to_string()])?;
    let key = PrivateKeyDer::Pkcs8(new.signing_key.serialize_der().into());

    let mut config = rustls::ServerConfig::builder_with_provider(pontoon_net::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![new.cert.der().clone()], key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];

    let encoded = BASE64_STANDARD_NO_PAD.encode(new.cert.der());
    Ok((Arc::new(config).into(), encoded))
}

/// Returns the plaintext of a connection, as a stream that tonic accepts.
fn decrypted(mut socket: UnixStream, tls: Option<TlsAcceptor>) -> DuplexStream {
    let (outer, mut inner) = tokio::io::duplex(BUFFER_LEN);
    tokio::spawn(async move {
        match tls {
            Some(tls) => copy_bidirectional(&mut tls.accept(socket).await?, &mut inner).await,
            None => copy_bidirectional(&mut socket, &mut inner).await,
        }
    });
    outer
}

async fn exit_of(parent: u32) {
    while parent_id() == parent {
        tokio::time::sleep(PARENT_CHECK_INTERVAL).await;
    }
}
