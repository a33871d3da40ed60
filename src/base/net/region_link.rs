//! The link file, with which a service reaches its counterpart in another region, and the mutual
//! TLS between them. The link uses the service endpoints, and the protocol name [`ALPN`].
//!
//! Each pair has a CA of its own, whose key is discarded after it has signed the two ends. The
//! credential therefore opens neither a client session nor the peer port, and outlives a restore.
//!
//! Invariant: a handshake succeeds only with the other end of the same link.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::{StartHandshake, TlsConnector};

use pontoon_common::input;
use pontoon_common::limits::PEER_SILENCE_SECONDS;

use crate::limits::PEER_READ_LEN;
use crate::socket::tune;
use crate::tls::provider;
use crate::transport::{BoxFuture, PeerStream, Stream, rehome};

/// The name under which a node looks for the file beside its peer CA.
pub const FILE_NAME: &str = "region-link.json";
/// The file with the link of a pair that has ended after a promotion. It serves only to tell the
/// other service so.
pub const FORMER_FILE_NAME: &str = "region-link-former.json";
/// The ALPN protocol name that distinguishes the link from a client.
pub const ALPN: &[u8] = b"pontoon-region/1";
/// How the error starts if a change of a user applies at the source, but the standby has not
/// confirmed it.
pub const NOT_DELIVERED: &str = "ERR the change is stored, but has not reached the standby region";
const VERSION: u32 = 1;

/// Takes over a connection to the client port that has asked for [`ALPN`]. It closes the connection
/// when the future completes.
pub type Receiver = Arc<dyn Fn(StartHandshake<TcpStream>, BoxFuture<'static, ()>) + Send + Sync>;

/// An end of a link. It does not change with a promotion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum End {
    /// The service that existed first.
    First,
    Second,
}

impl End {
    fn dns_name(self) -> &'static str {
        match self {
            End::First => "first.region.pontoon",
            End::Second => "second.region.pontoon",
        }
    }

    fn other(self) -> End {
        match self {
            End::First => End::Second,
            End::Second => End::First,
        }
    }
}

/// The content of a link file. It has a private key, and so no `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Link {
    version: u32,
    /// Below 2^53, so that any JSON editor keeps it.
    pub id: u64,
    pub end: End,
    /// The other service's endpoint, as `host:port`. If it is empty, the first end uses the one
    /// that the second has announced.
    pub peer: String,
    /// The endpoint that the second end announces, which may not exist when the link is created.
    #[serde(default)]
    pub own: String,
    ca: String,
    certificate: String,
    key: String,
}

impl PeerStream for tokio_rustls::client::TlsStream<BufReader<TcpStream>> {}

impl Link {
    /// Creates both ends of a new link between the services at these endpoints. The `second`
    /// may be empty.
    pub fn create(first: &str, second: &str) -> anyhow::Result<(Link, Link)> {
        let id = rand::random_range(1..1 << 53);
        let mut params = CertificateParams::default();
        let name = format!("Pontoon region link {id}");
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let key = KeyPair::generate()?;
        let ca = params.self_signed(&key)?.pem();
        let issuer = Issuer::new(params, key);

        // The certificates do not expire, because a standby must work when nobody has looked after
        // it. Deleting the link file revokes them.
        let issue = |end: End, peer: &str| {
            let mut params = CertificateParams::new([end.dns_name().into()])?;
            params.extended_key_usages = vec![
                ExtendedKeyUsagePurpose::ServerAuth,
                ExtendedKeyUsagePurpose::ClientAuth,
            ];
            let key = KeyPair::generate()?;
            anyhow::Ok(Link {
                version: VERSION,
                id,
                end,
                peer: peer.into(),
                own: String::new(),
                ca: ca.clone(),
                certificate: params.signed_by(&key, &issuer)?.pem(),
                key: key.serialize_pem(),
            })
        };
        Ok((issue(End::First, second)?, issue(End::Second, first)?))
    }

    /// Reads the file at `path`, if there is one. Blocks.
    pub fn read(path: &Path) -> anyhow::Result<Option<Link>> {
        let shown = path.display();
        let text = match input::read_text(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {shown}"))?,
        };

        let link: Link = parse_secret(&text).with_context(|| format!("{shown} is corrupt"))?;
        link.check().with_context(|| shown.to_string())?;
        Ok(Some(link))
    }

    /// Fails unless this release can use the link.
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.version == VERSION,
            "the link has format version {}, but this release supports only version {VERSION}",
            self.version
        );
        let config = self.client_config();
        config.context("the link's certificates or key are corrupt")?;
        Ok(())
    }

    /// Writes the file durably, for its owner alone. Blocks.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        pontoon_common::fs::replace(path, &text, 0o600).with_context(|| path.display().to_string())
    }

    fn roots(&self) -> anyhow::Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(pontoon_pem::certificates(self.ca.as_bytes())?.remove(0))?;
        Ok(roots)
    }

    fn identity(&self) -> anyhow::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let chain = pontoon_pem::certificates(self.certificate.as_bytes())?;
        let key = pontoon_pem::private_key(self.key.as_bytes());
        Ok((chain, key.context("invalid private key")?))
    }

    fn client_config(&self) -> anyhow::Result<ClientConfig> {
        let (chain, key) = self.identity()?;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(chain, key)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    fn server_config(&self) -> anyhow::Result<ServerConfig> {
        let (chain, key) = self.identity()?;
        let roots = Arc::new(self.roots()?);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build()?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn peer_name(&self) -> anyhow::Result<ServerName<'static>> {
        Ok(self.end.other().dns_name().try_into()?)
    }

    /// Connects to the other end at `endpoint`. The caller must apply a timeout.
    pub async fn connect(&self, endpoint: &str) -> anyhow::Result<Stream> {
        let tcp = TcpStream::connect(endpoint).await?;
        tune(&tcp, PEER_SILENCE_SECONDS)?;

        let connector = TlsConnector::from(Arc::new(self.client_config()?));
        let socket = BufReader::with_capacity(PEER_READ_LEN, tcp);
        let connected = connector.connect(self.peer_name()?, socket).await;
        Ok(Box::new(connected.context(
            "the TLS handshake failed; the other service may be starting, or its allow-list may \
             lack this host. Otherwise the link was revoked, because the source was detached or \
             has created a newer invitation. A standby with a revoked link cannot follow again, \
             so replace it with one from a new invitation, or promote it by force to keep its data",
        )?))
    }

    /// Completes the handshake with the other end, on the calling thread's runtime. The caller must
    /// apply a timeout.
    pub async fn accept(&self, mut start: StartHandshake<TcpStream>) -> anyhow::Result<Stream> {
        rehome(&mut start.io)?;
        let stream = start.into_stream(Arc::new(self.server_config()?)).await?;

        let chain = stream.get_ref().1.peer_certificates();
        let leaf = chain.and_then(<[_]>::first).context("no certificate")?;
        webpki::EndEntityCert::try_from(leaf)?
            .verify_is_valid_for_subject_name(&self.peer_name()?)
            .context("the other service has this service's end of the link")?;
        Ok(Box::new(stream))
    }
}

/// Parses JSON that contains a secret. Unlike the parser's own error, this one quotes no value.
pub fn parse_secret<T: serde::de::DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    serde_json::from_str(text).map_err(|error| {
        anyhow::anyhow!(
            "invalid JSON, or a missing or wrong field, at line {}",
            error.line()
        )
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::LazyConfigAcceptor;

    use super::*;

    /// Whether a byte gets from `client` to `server`.
    async fn connects(client: &Link, server: &Link) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();

        let sending = async {
            let mut stream = client.connect(&endpoint).await?;
            stream.write_u8(7).await?;
            stream.flush().await?;
            anyhow::Ok(stream)
        };
        let receiving = async {
            let (tcp, _) = listener.accept().await?;
            let start = LazyConfigAcceptor::new(Default::default(), tcp).await?;
            anyhow::Ok(server.accept(start).await?.read_u8().await?)
        };
        matches!(tokio::join!(sending, receiving).1, Ok(7))
    }

    #[tokio::test]
    async fn only_the_two_ends_of_a_link_connect() {
        let (first, second) = Link::create("a:1", "b:1").unwrap();
        let (_, stranger) = Link::create("a:1", "b:1").unwrap();
        assert!(connects(&second, &first).await);
        assert!(connects(&first, &second).await);
        assert!(!connects(&first, &first).await);

        // These trust the server, so that it is the server that must refuse them.
        let ca = first.ca.clone();
        assert!(!connects(&Link { ca, ..stranger }, &first).await);
        let end = End::Second;
        let own_key = Link {
            end,
            ..first.clone()
        };
        assert!(!connects(&own_key, &first).await);
    }

    #[test]
    fn a_corrupt_file_is_named_without_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        assert!(Link::read(&path).unwrap().is_none());

        let (link, _) = Link::create("a:1", "b:1").unwrap();
        link.write(&path).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
        assert_eq!(Link::read(&path).unwrap().unwrap().peer, "b:1");

        std::fs::write(&path, text.replace("\"first\"", "\"SECRET\"")).unwrap();
        let error = format!("{:#}", Link::read(&path).err().unwrap());
        assert!(error.contains("is corrupt") && !error.contains("SECRET"));
    }
}
