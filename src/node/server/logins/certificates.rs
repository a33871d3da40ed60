//! Client certificates: the TLS handshake that asks for one, and the login that follows it.
//!
//! Invariant: no TLS session is resumed while certificates are requested. A resumed session proves
//! only that some certificate was valid under some earlier policy.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};

use pontoon_common::background;
use pontoon_login::certificates::{Authorities, Refusal, Trust, UserField};
use pontoon_login::certificates::{verify_tls12_signature, verify_tls13_signature};
use pontoon_net::tls::{Identity, files, provider};

use super::documents::{AUTHORITIES, REVOCATIONS};
use super::{AUTH_CLIENTS, CLIENT_CA, CLIENT_CRL, Settings, USER_FIELD, now_s};
use crate::clients::Client;
use crate::hooks::ShardMembership;
use crate::tls_policy::Versions;
use crate::{Server, Session, authorize, staleness};

/// The bytes of CA names in a handshake. With more, clients choose a certificate without them.
const SUBJECTS_LEN_MAX: usize = 16 * 1024;
/// How long a standby waits for the latest users before it reports a name as unknown.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// A value of `tls-auth-clients`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Mode {
    #[default]
    No,
    Optional,
    Yes,
}

/// The texts from which a [`Policy`] is built.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Sources {
    mode: String,
    user_field: String,
    authorities: String,
    revocations: String,
    pub cluster_ca: Vec<CertificateDer<'static>>,
}

#[derive(Default)]
pub(crate) struct Policy {
    pub mode: Mode,
    user_field: Option<UserField>,
    pub(super) trust: Trust,
    subjects: Vec<DistinguishedName>,
    /// Counts the changes of the policy on this node.
    pub(super) version: u64,
}

impl Sources {
    fn read(&mut self, settings: &Settings) {
        self.mode = AUTH_CLIENTS.read(settings);
        self.user_field = USER_FIELD.read(settings);
        self.authorities = CLIENT_CA.read(settings);
        self.revocations = CLIENT_CRL.read(settings);
    }
}

impl Policy {
    /// The policy of a configuration file, for a drop-in server that is still loading.
    pub(crate) fn of_file(settings: &Settings) -> Policy {
        let mut sources = Sources::default();
        sources.read(settings);
        Policy::new(&sources, 0)
    }

    /// The names of the users that a verified certificate may sign in as.
    pub(crate) fn user_names(&self, leaf: &CertificateDer<'_>) -> Vec<Vec<u8>> {
        let names = self.user_field.map(|field| field.names(leaf));
        let names = names.filter(|names| !names.is_ambiguous);
        names.unwrap_or_default().names
    }

    fn new(sources: &Sources, version: u64) -> Policy {
        // CONFIG SET has validated the texts. If one is unreadable even so, trust no CA.
        let authorities = AUTHORITIES.parse(&sources.authorities);
        let revocations = REVOCATIONS.parse(&sources.revocations);
        let (authorities, revocations) = match (&*authorities, &*revocations) {
            (Ok(authorities), Ok(revocations)) => (authorities.clone(), revocations.clone()),
            _ => Default::default(),
        };
        let cluster = Authorities::from_der(sources.cluster_ca.clone()).unwrap_or_default();
        let trust = Trust::new(authorities, revocations, &cluster);

        let mut subjects = trust.subjects();
        let subjects_len: usize = subjects.iter().map(|name| name.as_ref().len()).sum();
        if subjects_len > SUBJECTS_LEN_MAX {
            subjects.clear();
        }

        Policy {
            // Release 0.1.0 stored any value and ignored it, so a mode without a CA has no effect.
            mode: if sources.authorities.is_empty() {
                Mode::No
            } else {
                sources.mode.parse().unwrap_or(Mode::Yes)
            },
            user_field: match sources.user_field.as_str() {
                "CN" => Some(UserField::CommonName),
                "URI" => Some(UserField::Uri),
                _ => None,
            },
            trust,
            subjects,
            version,
        }
    }
}

pub(super) fn adopt(server: &Server, settings: &Settings) {
    update(server, |sources| sources.read(settings));
}

/// Follows the cluster's CA, which can be replaced while the node runs.
pub(super) async fn follow_cluster_ca(server: Weak<Server>) {
    loop {
        tokio::time::sleep(files::POLL_EVERY).await;
        let Some(server) = server.upgrade() else {
            return;
        };
        let _ = background::blocking(move || read_cluster_ca(&server)).await;
    }
}

pub(super) fn read_cluster_ca(server: &Server) {
    let mut paths = server.options.certificates.iter();
    let path = paths.find(|(purpose, _)| *purpose == "ca");
    if let Some(certificates) = path.and_then(|(_, path)| files::certificates(path).ok()) {
        update(server, |sources| sources.cluster_ca = certificates);
    }
}

fn update(server: &Server, change: impl FnOnce(&mut Sources)) {
    let logins = &server.live.logins;
    let mut sources = logins.sources.lock();
    let before = sources.clone();
    change(&mut sources);
    if *sources == before {
        return;
    }

    let old = logins.certificates.load_full();
    let new = Arc::new(Policy::new(&sources, old.version + 1));
    logins.certificates.store(new.clone());
    logins.changed.notify_one();

    // The clients that connected while the node was loading must connect under the real settings.
    let is_different = (old.mode, old.user_field) != (new.mode, new.user_field);
    if is_different && new.mode != Mode::No && !server.engine.leading() {
        let is_provisional = |client: &Client| client.credentials.is_provisional.load(Relaxed);
        for client in server.clients.select(is_provisional) {
            client.kill();
        }
    }
}

/// Returns the configuration for a handshake under `policy`. It is `plain` if no certificate is
/// requested.
pub(crate) fn handshake_config(
    server: &Arc<Server>,
    policy: &Arc<Policy>,
    plain: &Arc<ServerConfig>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    if policy.mode == Mode::No {
        return Ok(plain.clone());
    }
    let versions = server.live.tls.versions();
    verifying_config(Some(server.clone()), versions, policy, plain)
}

/// Like `plain`, but requests a certificate. A drop-in server that is loading has no `server` yet.
pub(crate) fn verifying_config(
    server: Option<Arc<Server>>,
    versions: Versions,
    policy: &Arc<Policy>,
    plain: &ServerConfig,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let verifier = HandshakeVerifier {
        server,
        policy: policy.clone(),
        algorithms: provider().signature_verification_algorithms,
    };
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&versions.supported())?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(plain.cert_resolver.clone());
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

struct HandshakeVerifier {
    server: Option<Arc<Server>>,
    policy: Arc<Policy>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl std::fmt::Debug for HandshakeVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "HandshakeVerifier({:?})", self.policy.mode)
    }
}

impl ClientCertVerifier for HandshakeVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.policy.mode == Mode::Yes
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.policy.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let chain = [std::slice::from_ref(leaf), intermediates].concat();
        let verified = self.policy.trust.verify(&chain, now.as_secs());
        match (verified, &self.server) {
            (Err(refusal), None) => Err(refusal.into()),
            (Err(refusal), Some(server)) if !is_admin(server, &self.policy, &chain) => {
                report(server, leaf, &refusal);
                Err(refusal.into())
            }
            _ => Ok(ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Whether a chain is the service's admin certificate, with which the console's imports connect. It
/// passes the handshake, but signs no user in.
fn is_admin(server: &Server, policy: &Policy, chain: &[CertificateDer<'_>]) -> bool {
    let mut clusters = vec![server.view.borrow().cluster_id.clone()];
    if let Some(directory) = server.shard_directory() {
        clusters.extend(
            directory
                .shards
                .iter()
                .map(|shard| shard.cluster_id.clone()),
        );
    }

    let is_admin_of = |id: &String| matches!(Identity::of(&chain[0], id), Ok(Identity::Admin));
    clusters.iter().any(is_admin_of) && policy.trust.is_from_cluster(chain, now_s())
}

/// Counts a refused certificate. Anyone can present one, so at most one is logged each second.
fn report(server: &Server, leaf: &[u8], refusal: &Refusal) {
    let logins = &server.live.logins;
    logins.refused_certificates.fetch_add(1, Relaxed);

    let now_s = now_s();
    if logins.refusal_logged_s.swap(now_s, Relaxed) != now_s {
        let name = UserField::CommonName
            .names(leaf)
            .names
            .pop()
            .unwrap_or_default();
        let name = String::from_utf8_lossy(&name[..name.len().min(64)]);
        tracing::info!(common_name = ?name, "client certificate refused: {refusal}");
    }
}

/// The result of a client's TLS handshake.
pub(crate) struct Handshake {
    pub mode: Mode,
    /// Empty if the client has presented no certificate.
    pub chain: Chain,
}

pub(crate) type Chain = Arc<[CertificateDer<'static>]>;

/// The certificate of an open connection.
#[derive(Clone)]
pub(super) struct Presented {
    pub chain: Chain,
    /// The version of the policy that has last verified the chain.
    pub version: u64,
    /// The last Unix second in which the chain is valid.
    pub expires_s: u64,
    /// The user that the certificate has signed in as.
    user: Option<Bytes>,
}

/// Records a new client's certificate, and signs its session in if that names a user. Returns false
/// if the connection must be closed.
pub(crate) async fn admit(server: &Server, session: &mut Session, handshake: Handshake) -> bool {
    let credentials = &session.client.credentials;
    let is_loading = server.engine.era() == 0;
    credentials.is_provisional.store(is_loading, Relaxed);

    // The policy may have changed during the handshake.
    let policy = server.live.logins.certificates.load_full();
    let Handshake { mode, chain } = handshake;
    if chain.is_empty() {
        return policy.mode == Mode::No || policy.mode == mode;
    }
    let Ok(expires_s) = policy.trust.verify(&chain, now_s()) else {
        return is_admin(server, &policy, &chain);
    };

    let names = policy.user_field.map(|field| field.names(&chain[0]));
    let mut names = names.unwrap_or_default();
    let find_user = || {
        let users = server.users.load();
        let mut found = names.names.iter().filter_map(|name| users.get(name));
        let user = found.find(|user| user.enabled && !names.is_ambiguous);
        user.map(|user| user.name.clone())
    };
    if !names.names.is_empty() && find_user().is_none() && !server.engine.leading() {
        // The user may be newer than this node's data.
        if is_loading {
            return false;
        }
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, staleness::fetch_read_index(server)).await;
    }
    let user = find_user();

    // rustls keeps a copy of the chain too.
    let chain_len: usize = chain.iter().map(|der| der.len()).sum();
    session.client.footprint.certificate.set(2 * chain_len);
    *credentials.certificate.lock() = Some(Box::new(Presented {
        chain,
        version: policy.version,
        expires_s,
        user: user.clone(),
    }));

    if let Some(user) = user {
        server.set_early_login(&session.client, false);
        session.log_in(&user);
    } else if let Some(name) = names.names.pop() {
        server.live.logins.unknown_names.fetch_add(1, Relaxed);
        authorize::log_unknown_certificate(server, session, name.into());
    }
    true
}

/// The user that a client's certificate has signed in as.
pub(crate) fn user_of(client: &Client) -> Option<Bytes> {
    client.credentials.certificate.lock().as_ref()?.user.clone()
}
