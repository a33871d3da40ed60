//! TLS between nodes, and from an admin client or a gateway to a node. It is mutual TLS 1.3 with
//! certificates that the cluster's CA signed.
//!
//! Invariant: a handshake succeeds only if the remote end has a certificate of this cluster and,
//! for an outgoing connection, is the intended node. The only exception is a shard session, whose
//! ends are nodes of any two clusters with the same CA.
//! Session resumption is disabled, so every connection is authenticated in full and a renewed CA
//! applies from the next connection.

use super::files::{Pair, Reload, Stamps, cluster_roots};
use super::identity::{Identity, check_cluster_id, node_of};
use super::{Error, provider};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

/// The ALPN protocol name for gRPC, which runs over HTTP/2 (RFC 9113).
pub const ALPN_GRPC: &[u8] = b"h2";
/// The ALPN protocol name for RESP on the peer port: a client session that a standby forwards to
/// the primary, or an admin session.
pub const ALPN_RELAY: &[u8] = b"pontoon-relay/1";
/// The ALPN protocol name for a shard session; see [`crate::shard_transport`].
pub(crate) const ALPN_SHARD: &[u8] = b"pontoon-shard/1";

/// The CA, certificate and key files of a node, an admin client or a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// The cluster's CA, PEM; several certificates while a CA is being replaced.
    pub ca: PathBuf,
    /// This process's certificate and key.
    pub pair: Pair,
}

/// The identity and TLS configurations from one read of the files.
struct Loaded {
    own: Identity,
    server: Arc<rustls::ServerConfig>,
    client: Arc<rustls::ClientConfig>,
    /// For shard sessions, whose other end belongs to another cluster.
    shard_server: Arc<rustls::ServerConfig>,
    chain_verifier: Arc<WebPkiServerVerifier>,
}

/// This process's credentials in the cluster. They can be replaced without closing connections.
pub struct Credentials {
    cluster: Arc<str>,
    files: Files,
    loaded: ArcSwap<Loaded>,
    seen: Mutex<Stamps>,
}

/// An accepted connection, with the peer's identity and the negotiated protocol.
pub struct Accepted {
    /// The stream after the handshake.
    pub stream: tokio_rustls::server::TlsStream<TcpStream>,
    /// The client's identity.
    pub identity: Identity,
    /// Whether the protocol is `ALPN_RELAY`. Otherwise it is `ALPN_GRPC`.
    pub relay: bool,
}

/// A client's connection to a peer port, with a read buffer below TLS.
pub type BufferedStream = tokio_rustls::client::TlsStream<BufReader<TcpStream>>;

/// Like [`Credentials::connect`], or [`Credentials::connect_any`] without a `target`, for a client
/// that may receive as much as a backup.
pub async fn connect_buffered(
    credentials: &Credentials,
    target: Option<u64>,
    tcp: TcpStream,
    alpn: &'static [u8],
) -> std::io::Result<BufferedStream> {
    let socket = BufReader::with_capacity(crate::limits::PEER_READ_LEN, tcp);
    let Some(target) = target else {
        return Ok(credentials.connect_any(socket, alpn).await?.0);
    };
    let name = Identity::Node(target).dns_name(&credentials.cluster);
    credentials.connect_as(&name, socket, alpn).await
}

impl Credentials {
    /// Reads the files. Fails if they cannot be used or belong to another cluster.
    pub fn open(cluster: &str, files: Files) -> Result<Arc<Self>, Error> {
        check_cluster_id(cluster)?;
        let cluster: Arc<str> = cluster.into();
        let stamps = Self::stamps(&files);
        let loaded = Self::load(&cluster, &files)?;
        Ok(Arc::new(Self {
            cluster,
            files,
            loaded: ArcSwap::from_pointee(loaded),
            seen: Mutex::new(stamps),
        }))
    }

    /// The paths of this process's certificate and key.
    #[cfg(test)]
    pub(crate) fn pair(&self) -> &Pair {
        &self.files.pair
    }

    /// The identity in this process's certificate.
    pub fn own(&self) -> Identity {
        self.loaded.load().own
    }

    /// Performs the server side of the handshake. The caller must apply a timeout.
    pub async fn accept(&self, tcp: TcpStream) -> std::io::Result<Accepted> {
        let start = LazyConfigAcceptor::new(Default::default(), tcp).await?;
        let (stream, identity, relay) = self.accept_member(start).await?;
        Ok(Accepted {
            stream,
            identity,
            relay,
        })
    }

    /// Completes the server side of a shard session's handshake. Returns the client's cluster and
    /// node id.
    pub(crate) async fn accept_shard(
        &self,
        start: StartHandshake<TcpStream>,
    ) -> std::io::Result<(tokio_rustls::server::TlsStream<TcpStream>, String, u64)> {
        let server = self.loaded.load().shard_server.clone();
        let stream = start.into_stream(server).await?;

        let chain = stream.get_ref().1.peer_certificates();
        match chain.and_then(<[_]>::first).and_then(node_of) {
            Some((cluster, node)) => Ok((stream, cluster, node)),
            None => Err(permission_denied(
                "a shard session needs a node certificate".into(),
            )),
        }
    }

    /// Performs the client side of a shard session's handshake with any node of `cluster`.
    pub(crate) async fn connect_to_shard(
        &self,
        cluster: &str,
        tcp: TcpStream,
    ) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        let loaded = self.loaded.load_full();
        let mut config = rustls::ClientConfig::clone(&loaded.client);
        // The verifier checks the key usage, and no identity but a node's may act as a server.
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(NodeVerifier {
                inner: loaded.chain_verifier.clone(),
                cluster: cluster.into(),
            }));
        Self::connect_with(config, &any_node_name(cluster), tcp, ALPN_SHARD).await
    }

    /// Completes the server side of the handshake with a member of this cluster. Returns the fields
    /// of [`Accepted`].
    pub(crate) async fn accept_member<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        start: StartHandshake<S>,
    ) -> std::io::Result<(tokio_rustls::server::TlsStream<S>, Identity, bool)> {
        let server = self.loaded.load().server.clone();
        let stream = start.into_stream(server).await?;

        let session = stream.get_ref().1;
        let relay = match session.alpn_protocol() {
            Some(p) if p == ALPN_GRPC => false,
            Some(p) if p == ALPN_RELAY => true,
            _ => {
                return Err(permission_denied(
                    "the peer must use ALPN h2 or pontoon-relay/1".into(),
                ));
            }
        };

        let identity = self.identity_of(session.peer_certificates())?;
        Ok((stream, identity, relay))
    }

    /// Performs the client side of the handshake with node `target`. The caller must apply a
    /// timeout.
    pub async fn connect(
        &self,
        target: u64,
        tcp: TcpStream,
        alpn: &'static [u8],
    ) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        self.connect_as(&Identity::Node(target).dns_name(&self.cluster), tcp, alpn)
            .await
    }

    /// Like [`Credentials::connect`], but accepts any node of the cluster and returns its id. Admin
    /// clients use this when they know only an address.
    pub(super) async fn connect_any<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        tcp: S,
        alpn: &'static [u8],
    ) -> std::io::Result<(tokio_rustls::client::TlsStream<S>, u64)> {
        let stream = self
            .connect_as(&any_node_name(&self.cluster), tcp, alpn)
            .await?;
        match self.identity_of(stream.get_ref().1.peer_certificates())? {
            Identity::Node(id) => Ok((stream, id)),
            Identity::Admin | Identity::Gateway => Err(permission_denied(
                "the server did not present a node certificate".into(),
            )),
        }
    }

    async fn connect_as<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        name: &str,
        tcp: S,
        alpn: &'static [u8],
    ) -> std::io::Result<tokio_rustls::client::TlsStream<S>> {
        let config = rustls::ClientConfig::clone(&self.loaded.load().client);
        Self::connect_with(config, name, tcp, alpn).await
    }

    async fn connect_with<S: AsyncRead + AsyncWrite + Unpin>(
        mut config: rustls::ClientConfig,
        name: &str,
        tcp: S,
        alpn: &'static [u8],
    ) -> std::io::Result<tokio_rustls::client::TlsStream<S>> {
        let name =
            ServerName::try_from(name.to_owned()).map_err(|e| permission_denied(e.to_string()))?;
        config.alpn_protocols = vec![alpn.to_vec()];

        let stream = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await?;
        if stream.get_ref().1.alpn_protocol() != Some(alpn) {
            return Err(permission_denied(format!(
                "the peer does not support {}",
                String::from_utf8_lossy(alpn)
            )));
        }
        Ok(stream)
    }

    fn identity_of(
        &self,
        certificates: Option<&[CertificateDer<'_>]>,
    ) -> std::io::Result<Identity> {
        let leaf = certificates
            .and_then(<[_]>::first)
            .ok_or_else(|| permission_denied("no certificate".into()))?;
        Identity::of(leaf, &self.cluster).map_err(|e| permission_denied(e.to_string()))
    }

    fn stamps(files: &Files) -> Stamps {
        Stamps::of(&[&files.ca, &files.pair.cert, &files.pair.key])
    }

    fn load(cluster: &Arc<str>, files: &Files) -> Result<Loaded, Error> {
        let roots = Arc::new(cluster_roots(&files.ca)?);
        let key = Arc::new(files.pair.load()?);
        let own = Identity::of(key.end_entity_cert()?, cluster)?;

        let inner = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
            .build()
            .map_err(|e| Error::Roots(e.to_string()))?;
        let shard_server = server_config(&key, inner.clone(), &[ALPN_SHARD])?;
        let members = Arc::new(ClusterClientVerifier {
            inner,
            cluster: cluster.clone(),
        });
        let server = server_config(&key, members, &[ALPN_GRPC, ALPN_RELAY])?;

        let chain_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .build()
            .map_err(|e| Error::Roots(e.to_string()))?;
        let mut client = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(NodeVerifier {
                inner: chain_verifier.clone(),
                cluster: cluster.clone(),
            }))
            .with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(key)));
        client.resumption = rustls::client::Resumption::disabled();

        Ok(Loaded {
            own,
            server,
            client: Arc::new(client),
            shard_server,
            chain_verifier,
        })
    }
}

impl Reload for Credentials {
    fn reload(&self) -> Result<bool, Error> {
        let mut seen = self.seen.lock();
        let stamps = Self::stamps(&self.files);
        if stamps == *seen {
            return Ok(false);
        }

        let loaded = Self::load(&self.cluster, &self.files)?;
        let own = self.own();
        if loaded.own != own {
            return Err(Error::Identity {
                cluster: self.cluster.to_string(),
                reason: format!(
                    "it was issued for {}, but this process is {own}",
                    loaded.own
                ),
            });
        }

        self.loaded.store(Arc::new(loaded));
        *seen = stamps;
        Ok(true)
    }

    fn what(&self) -> String {
        format!("peers {}", self.files.pair.cert.display())
    }
}

fn server_config(
    key: &Arc<rustls::sign::CertifiedKey>,
    verifier: Arc<dyn ClientCertVerifier>,
    protocols: &[&[u8]],
) -> Result<Arc<rustls::ServerConfig>, Error> {
    let mut server = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(key.clone())));
    server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    server.send_tls13_tickets = 0;
    server.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    Ok(Arc::new(server))
}

/// Returns the placeholder server name that makes `NodeVerifier` accept any node of the cluster.
/// The name is not a valid [`Identity`], so a certificate issued for it is rejected.
fn any_node_name(cluster: &str) -> String {
    format!("any-node.{cluster}.pontoon")
}

fn permission_denied(reason: String) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::PermissionDenied, reason)
}

/// Verifies that a server is a node of this cluster, by its chain, key usage and name.
#[derive(Debug)]
struct NodeVerifier {
    inner: Arc<WebPkiServerVerifier>,
    cluster: Arc<str>,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let identity = Identity::of(end_entity, &self.cluster).map_err(verification_error)?;
        let expected_name = if server_name.to_str() == any_node_name(&self.cluster) {
            // Any node is acceptable, so expect the name that the certificate itself has. webpki
            // still checks the chain and key usage.
            ServerName::try_from(identity.dns_name(&self.cluster)).map_err(verification_error)?
        } else {
            server_name.to_owned()
        };
        self.inner.verify_server_cert(
            end_entity,
            intermediates,
            &expected_name,
            ocsp_response,
            now,
        )
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Verifies that a client belongs to this cluster, by its chain, key usage and identity.
#[derive(Debug)]
struct ClusterClientVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    cluster: Arc<str>,
}

impl ClientCertVerifier for ClusterClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self
            .inner
            .verify_client_cert(end_entity, intermediates, now)?;
        Identity::of(end_entity, &self.cluster).map_err(verification_error)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

fn verification_error<E: std::fmt::Display>(error: E) -> rustls::Error {
    tracing::warn!(%error, "peer certificate rejected");
    rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure)
}
