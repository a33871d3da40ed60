//! Obtains the certificate that services present to clients from an ACME server (RFC 8555), such as
//! Let's Encrypt, and renews it when a third of its lifetime is left.
//!
//! Services use the files in `acme/` in the console's directory as if an operator had supplied
//! them, and reload them when they change. The first certificate comes from the console's own CA.
//! The current certificate stays in use until the server issues a new one, and whenever that fails.
//! Names are validated by an HTTP challenge on port 80 or through the console's DNS server.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use axum::body::Body;
use axum::extract::{Path as Of, State};
use axum::http::{Request, Response, StatusCode};
use axum::routing::get;
use instant_acme::{
    Account, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType,
    HttpClient, Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use pontoon_common::backoff::doubling;
use pontoon_common::secret;
use pontoon_common::time::stamp;
use pontoon_net::http;
use pontoon_net::tls::ca::{Authority, Issued};
use pontoon_net::tls::files;
use pontoon_supervisor::{Endpoint, ExternalCert};

use super::{Console, now_ms};

/// The folder, within the console's.
const FOLDER: &str = "acme";
/// What the certificate and its key are called in it.
const NAME: &str = "service";
/// What an answer of the server may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// What the server may take to look at the proofs, and to issue.
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
/// The largest request to it, bytes.
const REQUEST_LEN_MAX: usize = 1 << 20;
/// Connections served at once on port 80 while a challenge is pending.
const CHALLENGE_CONNECTIONS_MAX: usize = 64;
/// The pause after the first failure; it doubles up to a day, so that no server's bound on failures is reached.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

/// Which server, and for what.
#[derive(Debug, Clone)]
pub struct Options {
    /// Its directory's address.
    pub directory: String,
    /// Where it reaches a person, such as `mailto:ops@example.com`.
    pub contact: Vec<String>,
    /// A CA that its own certificate is verified with, besides those of this machine.
    pub server_ca: Option<PathBuf>,
    /// The host in the URIs of services, which leads to the gateways.
    pub host: String,
    /// Where the server's questions about the host are answered.
    pub http: SocketAddr,
    /// The zone whose names services have, all of which the certificate is for.
    pub zone: Option<String>,
    /// What clients verify the certificate with; none is what this machine trusts.
    pub root: Option<PathBuf>,
}

/// What is being proven.
#[derive(Default)]
pub struct Challenges {
    /// By a question's token, what port 80 answers.
    pages: Mutex<Vec<(String, String)>>,
    /// What the name server answers as the zone's text.
    texts: Mutex<Vec<String>>,
}

impl Challenges {
    /// The texts of `_acme-challenge` in the zone.
    pub fn texts(&self) -> Vec<String> {
        self.texts.lock().clone()
    }
}

/// What the files hold.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Issue {
    directory: String,
    names: Vec<String>,
}

impl Options {
    /// The names of the certificate.
    fn names(&self) -> Vec<String> {
        let Some(zone) = &self.zone else {
            return vec![self.host.clone()];
        };
        let is_within = self
            .host
            .strip_suffix(zone)
            .and_then(|h| h.strip_suffix('.'));
        let all = format!("*.{zone}");
        match is_within {
            Some(label) if !label.contains('.') => vec![all],
            _ => vec![all, self.host.clone()],
        }
    }

    fn issue(&self) -> Issue {
        Issue {
            directory: self.directory.clone(),
            names: self.names(),
        }
    }

    /// Like [`Options::endpoint`], as the supervisor's `--service-*` flags.
    ///
    /// # Errors
    /// When the certificate cannot be created.
    pub fn prepare(&self, dir: &Path, own: &Authority) -> anyhow::Result<Vec<String>> {
        Ok(self.endpoint(dir, own)?.to_args())
    }

    /// The host and certificate files that services use. If the console's directory `dir` has no
    /// certificate yet, issues one from the console's own CA.
    ///
    /// # Errors
    /// When the certificate cannot be created.
    pub fn endpoint(&self, dir: &Path, own: &Authority) -> anyhow::Result<Endpoint> {
        let dir = dir.join(FOLDER);
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        let file = |name: &str| dir.join(name);
        // What is written last: one that was killed before that begins anew.
        if !file("ca.pem").exists() {
            own.issue_server(&self.names())?.write(&dir, NAME)?;
            std::fs::write(file("ca.pem"), own.cert_pem())?;
        }
        Ok(Endpoint::External(ExternalCert {
            cert: file("service.pem"),
            key: file("service.key"),
            ca: file("ca.pem"),
            host: self.host.clone(),
        }))
    }
}

/// Keeps the certificate in the console's folder `dir` valid, for as long as the console is there.
pub async fn keep(console: Weak<Console>, dir: PathBuf, options: Options) {
    let dir = dir.join(FOLDER);
    let mut failures = 0;
    loop {
        let wait = match until_due(&dir, &options) {
            Duration::ZERO => {
                let Some(console) = console.upgrade() else {
                    return;
                };
                match renew(&console.proofs, &dir, &options).await {
                    Ok(ends_s) => {
                        let ends = stamp(u64::try_from(ends_s * 1000).unwrap_or(0));
                        let names = options.names().join(" and ");
                        let text = format!(
                            "{} issued a certificate for {names}, valid until {ends}",
                            options.directory
                        );
                        console.note(None, "certificate", &text);
                        failures = 0;
                        continue;
                    }
                    Err(error) => {
                        let delay = doubling(RETRY_DELAY, DAY, failures);
                        failures += 1;
                        let text = format!(
                            "cannot obtain a certificate from {}; keeping the current one and \
                             retrying in {} s: {error:#}",
                            options.directory,
                            delay.as_secs()
                        );
                        console.note(None, "problem", &text);
                        delay
                    }
                }
            }
            // A clock may be set meanwhile.
            wait => wait.min(DAY),
        };
        tokio::time::sleep(wait).await;
    }
}

/// How long the certificate in `dir` is good for.
fn until_due(dir: &Path, options: &Options) -> Duration {
    let known = std::fs::read(dir.join("issue.json")).ok();
    let known: Option<Issue> = known.and_then(|text| serde_json::from_slice(&text).ok());
    if known != Some(options.issue()) {
        return Duration::ZERO;
    }
    let due = files::renewal(&dir.join("service.pem")).unwrap_or(0);
    let left = due.saturating_mul(1000).saturating_sub(now_ms());
    Duration::from_millis(u64::try_from(left).unwrap_or(0))
}

/// A new certificate in the place of the one in `dir`: when it ends, Unix seconds.
async fn renew(proofs: &Arc<Challenges>, dir: &Path, options: &Options) -> anyhow::Result<i64> {
    let account = account(dir, options).await?;
    let names = options.names();
    let identifiers: Vec<_> = names.iter().cloned().map(Identifier::Dns).collect();
    let mut order = account.new_order(&NewOrder::new(&identifiers)).await?;
    // Nobody is answered any more once it is over, however it ends.
    let listening = prove(&mut order, proofs, options).await;
    let ready = match &listening {
        Ok(_) => {
            order
                .poll_ready(&RetryPolicy::new().timeout(ORDER_TIMEOUT))
                .await
        }
        Err(_) => Ok(OrderStatus::Invalid),
    };
    proofs.pages.lock().clear();
    proofs.texts.lock().clear();
    drop(listening?);
    if ready? != OrderStatus::Ready {
        bail!("{}", refusal(&mut order).await);
    }
    let key = rcgen::KeyPair::generate()?;
    let mut request = rcgen::CertificateParams::new(names)?;
    // rcgen's default subject has a common name that is not in the order, which CAs reject.
    request.distinguished_name = rcgen::DistinguishedName::new();
    order
        .finalize_csr(request.serialize_request(&key)?.der())
        .await?;
    let chain = order
        .poll_certificate(&RetryPolicy::new().timeout(ORDER_TIMEOUT))
        .await?;
    let issued = Issued {
        cert_pem: chain,
        key_pem: key.serialize_pem(),
    };
    // What clients verify it with is found before it takes the place of the one that is in use.
    let (next, _) = issued.write(dir, "next")?;
    let ca = root(&next, options)?;
    let (file, _) = issued.write(dir, NAME)?;
    let write = |name: &str, text: &str| {
        secret::write(&dir.join(name), text).with_context(|| name.to_string())
    };
    write("ca.pem", &ca)?;
    write("issue.json", &serde_json::to_string(&options.issue())?)?;
    files::ends(&file).context("cannot read the expiry time of the new certificate")
}

/// What clients verify the certificate in `file` with, PEM.
fn root(file: &Path, options: &Options) -> anyhow::Result<String> {
    if let Some(path) = &options.root {
        return pontoon_common::input::read_text(path).with_context(|| path.display().to_string());
    }
    let chain = files::certificates(file)?;
    let trusted = rustls_native_certs::load_native_certs().certs;
    let found = files::roots_of(&chain, &trusted);
    ensure!(
        !found.is_empty(),
        "this machine does not trust the root CA of the new certificate; pass the CA that clients \
         should trust with --acme-root FILE"
    );
    let pem = |der: &&rustls::pki_types::CertificateDer<'_>| files::pem(der);
    Ok(found.iter().map(pem).collect())
}

/// The account at the server, made at the first time.
async fn account(dir: &Path, options: &Options) -> anyhow::Result<Account> {
    let client =
        || -> anyhow::Result<_> { Ok(Account::builder_with_http(Box::new(Client::new(options)?))) };
    let path = dir.join("account.json");
    #[derive(Serialize, Deserialize)]
    struct Known {
        directory: String,
        credentials: AccountCredentials,
    }
    let known = std::fs::read(&path).ok();
    let known: Option<Known> = known.and_then(|text| serde_json::from_slice(&text).ok());
    if let Some(known) = known.filter(|k| k.directory == options.directory) {
        return Ok(client()?.from_credentials(known.credentials).await?);
    }
    let contact: Vec<&str> = options.contact.iter().map(String::as_str).collect();
    let new = NewAccount {
        contact: &contact,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let made = client()?
        .create(&new, options.directory.clone(), None)
        .await;
    let (account, credentials) = made.context("cannot create an ACME account")?;
    let known = Known {
        directory: options.directory.clone(),
        credentials,
    };
    secret::write(&path, &serde_json::to_string(&known)?)
        .with_context(|| path.display().to_string())?;
    Ok(account)
}

/// Port 80, while it is listened on.
struct Listening(Option<tokio::task::JoinHandle<()>>);

impl Drop for Listening {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

/// Puts what proves each name where the server looks, and tells it.
async fn prove(
    order: &mut Order,
    proofs: &Arc<Challenges>,
    options: &Options,
) -> anyhow::Result<Listening> {
    let mut listening = Listening(None);
    let mut all = order.authorizations();
    while let Some(one) = all.next().await {
        let mut one = one?;
        if one.status == AuthorizationStatus::Valid {
            continue;
        }
        let kind = if one.wildcard {
            ChallengeType::Dns01
        } else {
            ChallengeType::Http01
        };
        let challenge = one.challenge(kind.clone());
        let mut challenge = challenge
            .with_context(|| format!("the ACME server does not offer a {kind:?} challenge"))?;
        let proof = challenge.key_authorization();
        match kind {
            ChallengeType::Dns01 => proofs.texts.lock().push(proof.dns_value()),
            _ => {
                let page = (challenge.token.clone(), proof.as_str().to_string());
                proofs.pages.lock().push(page);
                if listening.0.is_none() {
                    listening.0 = Some(listen(proofs.clone(), options.http).await?);
                }
            }
        }
        challenge.set_ready().await?;
    }
    Ok(listening)
}

async fn listen(
    proofs: Arc<Challenges>,
    at: SocketAddr,
) -> anyhow::Result<tokio::task::JoinHandle<()>> {
    let answer = async |State(proofs): State<Arc<Challenges>>, Of(token): Of<String>| {
        let pages = proofs.pages.lock();
        let page = pages.iter().find(|(t, _)| *t == token);
        page.map(|(_, text)| text.clone())
            .ok_or(StatusCode::NOT_FOUND)
    };
    let routes = axum::Router::new()
        .route("/.well-known/acme-challenge/{token}", get(answer))
        .with_state(proofs);
    let listener = tokio::net::TcpListener::bind(at).await;
    let listener =
        listener.with_context(|| format!("cannot listen on {at} for ACME challenges"))?;
    let serving = http::serve(listener, routes, CHALLENGE_CONNECTIONS_MAX);
    Ok(tokio::spawn(serving))
}

/// Why names were not taken for ours.
async fn refusal(order: &mut Order) -> String {
    let mut why = Vec::new();
    let mut all = order.authorizations();
    while let Some(one) = all.next().await {
        let Ok(mut one) = one else { continue };
        let Ok(state) = one.refresh().await else {
            continue;
        };
        let problems = state.challenges.iter().filter_map(|c| c.error.as_ref());
        why.extend(problems.map(|p| format!("{}: {p}", state.identifier())));
    }
    if why.is_empty() {
        "the ACME server did not validate the challenges in time".into()
    } else {
        why.join("; ")
    }
}

/// How the server is reached: as everything else is from here.
struct Client(reqwest::Client);

impl Client {
    fn new(options: &Options) -> anyhow::Result<Client> {
        crate::install_crypto_provider();
        let mut client = reqwest::Client::builder()
            .timeout(REQUEST_TIMEOUT)
            .https_only(true);
        if let Some(path) = &options.server_ca {
            let text = pontoon_common::input::read_text(path);
            let text = text.with_context(|| path.display().to_string())?;
            let ca = reqwest::Certificate::from_pem_bundle(text.as_bytes())?;
            client = client.tls_certs_merge(ca);
        }
        Ok(Client(client.build()?))
    }
}

type Answer = Result<BytesResponse, instant_acme::Error>;

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<bytes::Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send>> {
        let client = self.0.clone();
        Box::pin(async move {
            let sent = async {
                let (parts, body) = request.into_parts();
                let body = axum::body::to_bytes(Body::new(body), REQUEST_LEN_MAX).await?;
                let request = reqwest::Request::try_from(Request::from_parts(parts, body))?;
                anyhow::Ok(client.execute(request).await?)
            };
            match sent.await {
                Ok(answer) => Ok(Response::<reqwest::Body>::from(answer).into()),
                Err(error) => Err(instant_acme::Error::Other(error.into())),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(host: &str, zone: Option<&str>) -> Options {
        Options {
            directory: "https://acme.test/directory".into(),
            contact: Vec::new(),
            server_ca: None,
            host: host.into(),
            http: ([127, 0, 0, 1], 0).into(),
            zone: zone.map(Into::into),
            root: None,
        }
    }

    #[test]
    fn a_certificate_is_for_the_host_and_for_the_names_of_services() {
        assert_eq!(options("db.test", None).names(), ["db.test"]);
        let zone = Some("cache.test");
        assert_eq!(
            options("gateway.cache.test", zone).names(),
            ["*.cache.test"]
        );
        assert_eq!(
            options("db.test", zone).names(),
            ["*.cache.test", "db.test"]
        );
        assert_eq!(options("notcache.test", zone).names().len(), 2);
    }

    #[test]
    fn one_of_the_consoles_own_is_there_until_the_servers_is_and_then_it_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let own = Authority::create(dir.path(), "own").unwrap();
        let wish = options("db.test", None);
        let flags = wish.prepare(dir.path(), &own).unwrap();
        let acme = dir.path().join(FOLDER);
        assert!(flags[0].ends_with("acme/service.pem") && flags[3] == "--service-host=db.test");
        assert_eq!(until_due(&acme, &wish), Duration::ZERO);
        // As if the server had given it: good for two thirds of its time, unless other names are wanted.
        std::fs::write(
            acme.join("issue.json"),
            serde_json::to_vec(&wish.issue()).unwrap(),
        )
        .unwrap();
        let left = until_due(&acme, &wish);
        let whole = pontoon_net::tls::ca::LEAF_VALID;
        assert!(
            left < whole * 2 / 3 && left > whole * 2 / 3 - DAY * 2,
            "{left:?}"
        );
        assert_eq!(
            until_due(&acme, &options("other.test", None)),
            Duration::ZERO
        );
        let before = std::fs::read(acme.join("service.pem")).unwrap();
        wish.prepare(dir.path(), &own).unwrap();
        assert_eq!(std::fs::read(acme.join("service.pem")).unwrap(), before);
    }
}
