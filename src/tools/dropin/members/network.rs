//! The connections between members: their certificates, and which node runs on which host.
//!
//! Every member derives the same CA from the secret, and issues its own certificates. A node is
//! known by its id, and is dialled at the host that last answered with that id, so that hosts can
//! be renamed.
//!
//! Invariant: a process without the secret can neither connect to a member nor pose as one.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use parking_lot::Mutex;

use pontoon_admin_client::grpc;
use pontoon_common::ids::NodeId;
use pontoon_common::input;
use pontoon_net::tls::ca::{self, Authority, Issued};
use pontoon_net::tls::files::{self, Pair};
use pontoon_net::tls::peer::{Credentials, Files};
use pontoon_net::transport::{BoxFuture, Dial, Protocol, Stream, TlsDial};
use pontoon_proto::{Empty, StatusReply};

use super::hosts::Host;

/// All groups have this cluster id, so that a server keeps its id when it gets members. Their CAs
/// keep groups apart.
pub(crate) const CLUSTER_ID: &str = "server";
const TLS_DIR: &str = "pontoon/tls";
/// Anybody can get a member's certificate, and try to guess the secret from it.
const SECRET_LEN_MIN: usize = 32;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The default of a node's longest election timeout.
const DIAL_TIMEOUT: Duration = Duration::from_millis(400);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30 * 24 * 3600);

/// A host's status, or why it has not answered.
pub(crate) struct Answer {
    pub host: Host,
    pub status: anyhow::Result<StatusReply>,
}

/// Asks hosts for their status.
pub(crate) struct Prober {
    secret: String,
    credentials: Arc<Credentials>,
    clients: Mutex<BTreeMap<Host, grpc::Client>>,
    /// The peer address of each node in the last answers.
    addresses: Mutex<BTreeMap<Host, NodeId>>,
}

/// The network of one node.
pub(crate) struct Network {
    pub prober: Prober,
    node_id: NodeId,
    dial: TlsDial,
}

fn authority(secret: &str) -> anyhow::Result<Authority> {
    std::fs::create_dir_all(TLS_DIR)?;
    Ok(ca::derive(
        Path::new(TLS_DIR),
        "pontoon server",
        secret.as_bytes(),
    )?)
}

fn write_certificate(issued: &Issued, name: &str) -> anyhow::Result<Files> {
    let (cert, key) = issued.write(Path::new(TLS_DIR), name)?;
    Ok(Files {
        ca: Path::new(TLS_DIR).join(ca::CA_CERT),
        pair: Pair { cert, key },
    })
}

fn issue_admin(secret: &str) -> anyhow::Result<Files> {
    write_certificate(&authority(secret)?.issue_admin(CLUSTER_ID)?, "admin")
}

fn issue_node(secret: &str, id: NodeId) -> anyhow::Result<Files> {
    write_certificate(&authority(secret)?.issue_node(CLUSTER_ID, id)?, "node")
}

fn open_credentials(issued: Files) -> anyhow::Result<Arc<Credentials>> {
    let credentials = Credentials::open(CLUSTER_ID, issued)?;
    files::watch(&credentials, files::POLL_EVERY);
    Ok(credentials)
}

/// Reads the secret, without the white space around it.
pub(crate) fn read_secret(path: &Path) -> anyhow::Result<String> {
    let secret = input::read_token(path);
    let secret = secret.with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(
        secret.len() >= SECRET_LEN_MIN,
        "{} must have at least {SECRET_LEN_MIN} random characters; create it with `openssl rand \
         -hex 32`, and give all members the same file",
        path.display()
    );
    Ok(secret)
}

impl Prober {
    pub(crate) fn new(secret: String) -> anyhow::Result<Prober> {
        Ok(Prober {
            credentials: open_credentials(issue_admin(&secret)?)?,
            secret,
            clients: Mutex::default(),
            addresses: Mutex::default(),
        })
    }

    /// Asks all hosts at once, including this one.
    pub(crate) async fn probe(&self, hosts: &[Host]) -> Vec<Answer> {
        self.clients.lock().retain(|host, _| hosts.contains(host));
        self.addresses.lock().retain(|host, _| hosts.contains(host));

        let answers = hosts.iter().map(|host| async {
            let status = tokio::time::timeout(PROBE_TIMEOUT, self.status_of(host)).await;
            Answer {
                host: host.clone(),
                status: status.context("it does not answer").flatten(),
            }
        });
        join_all(answers).await
    }

    async fn status_of(&self, host: &Host) -> anyhow::Result<StatusReply> {
        // A connection is put back only after it has worked.
        let known = self.clients.lock().remove(host);
        let mut client = match known {
            Some(client) => client,
            None => grpc::connect(&self.credentials, &host.peer_addr, None, PROBE_TIMEOUT).await?,
        };
        let status = client.status(Empty {}).await;
        let status = status.map_err(|error| anyhow::anyhow!("{}", error.message()))?;
        let status = status.into_inner();
        self.clients.lock().insert(host.clone(), client);

        let mut addresses = self.addresses.lock();
        addresses.retain(|_, id| *id != status.id);
        addresses.insert(host.clone(), status.id);
        Ok(status)
    }
}

impl Network {
    pub(crate) fn start(prober: Prober, node_id: NodeId) -> anyhow::Result<Arc<Network>> {
        let dial = TlsDial {
            credentials: open_credentials(issue_node(&prober.secret, node_id)?)?,
            time: DIAL_TIMEOUT,
        };
        let network = Arc::new(Network {
            prober,
            node_id,
            dial,
        });

        tokio::spawn(network.clone().renew_certificates());
        Ok(network)
    }

    pub(crate) fn credentials(&self) -> Arc<Credentials> {
        self.dial.credentials.clone()
    }

    async fn renew_certificates(self: Arc<Self>) {
        let secret = &self.prober.secret;
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = issue_admin(secret).and(issue_node(secret, self.node_id)) {
                tracing::warn!("cannot renew the certificates in {TLS_DIR}: {error:#}");
            }
        }
    }
}

impl Dial for Network {
    fn dial(
        &self,
        target: NodeId,
        recorded: String,
        protocol: Protocol,
    ) -> BoxFuture<'static, io::Result<Stream>> {
        let addresses = self.prober.addresses.lock();
        let found = addresses.iter().find(|(_, id)| **id == target);
        let address = found.map_or(recorded, |(host, _)| host.peer_addr.clone());
        self.dial.dial(target, address, protocol)
    }
}
