//! Tests of the watcher against mock nodes, over real `Admin` streams with mutual TLS.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::server::TlsStream;
use tonic::{Request, Response, Status};

use pontoon_net::tls::ca::Authority;
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::{Credentials, Files};
use pontoon_proto::admin_server::{Admin, AdminServer};
use pontoon_proto::{
    AddRequest, ArchivedTo, ChangeReply, DigestReply, DigestRequest, Empty, EntriesRequest,
    LogEntries, LogStatusReply, Member, NodeRequest, Noted, PromoteRequest, ReplaceRequest,
    SnapshotChunk, SnapshotReply, StatusReply,
};

use super::topology::{Address, Topology};
use super::{Watcher, grpc};

const CLUSTER: &str = "toy";

/// An Admin service that reports the status set by the test, and refuses all other calls.
struct MockAdmin {
    statuses: watch::Receiver<StatusReply>,
}

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type Statuses = ReplyStream<StatusReply>;

fn refuse<T>() -> Result<Response<T>, Status> {
    Err(Status::failed_precondition("refused by the mock"))
}

#[tonic::async_trait]
impl Admin for MockAdmin {
    type WatchStream = Statuses;

    async fn status(&self, _: Request<Empty>) -> Result<Response<StatusReply>, Status> {
        Ok(Response::new(self.statuses.borrow().clone()))
    }

    async fn watch(&self, _: Request<Empty>) -> Result<Response<Statuses>, Status> {
        let mut receiver = self.statuses.clone();
        receiver.mark_changed();
        let statuses = futures_util::stream::unfold(receiver, async |mut receiver| {
            receiver.changed().await.ok()?;
            let status = receiver.borrow_and_update().clone();
            Some((Ok(status), receiver))
        });
        Ok(Response::new(Box::pin(statuses)))
    }

    type BaseStream = ReplyStream<SnapshotChunk>;

    async fn base(&self, _: Request<Empty>) -> Result<Response<Self::BaseStream>, Status> {
        refuse()
    }

    type EntriesStream = ReplyStream<LogEntries>;

    async fn entries(
        &self,
        _: Request<EntriesRequest>,
    ) -> Result<Response<Self::EntriesStream>, Status> {
        refuse()
    }

    async fn archived(&self, _: Request<ArchivedTo>) -> Result<Response<Noted>, Status> {
        refuse()
    }

    async fn add_learner(&self, _: Request<AddRequest>) -> Result<Response<ChangeReply>, Status> {
        refuse()
    }

    async fn promote(&self, _: Request<PromoteRequest>) -> Result<Response<ChangeReply>, Status> {
        refuse()
    }

    async fn remove(&self, _: Request<NodeRequest>) -> Result<Response<ChangeReply>, Status> {
        refuse()
    }

    async fn transfer(&self, _: Request<NodeRequest>) -> Result<Response<ChangeReply>, Status> {
        refuse()
    }

    async fn replace(&self, _: Request<ReplaceRequest>) -> Result<Response<ChangeReply>, Status> {
        refuse()
    }

    async fn digest(&self, _: Request<DigestRequest>) -> Result<Response<DigestReply>, Status> {
        refuse()
    }

    async fn snapshot(&self, _: Request<Empty>) -> Result<Response<SnapshotReply>, Status> {
        refuse()
    }

    async fn log_status(&self, _: Request<Empty>) -> Result<Response<LogStatusReply>, Status> {
        refuse()
    }
}

/// Adapts a TLS stream to tonic's server.
struct Io(TlsStream<TcpStream>);

impl tonic::transport::server::Connected for Io {
    type ConnectInfo = ();
    fn connect_info(&self) {}
}

impl AsyncRead for Io {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Io {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// The CA and certificates of a cluster of mock nodes.
struct Cluster {
    dir: tempfile::TempDir,
    authority: Authority,
}

/// A running mock node, which stops when dropped.
struct Node {
    peer: String,
    statuses: watch::Sender<StatusReply>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Cluster {
    fn new() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), CLUSTER).unwrap();
        authority
            .issue_admin(CLUSTER)
            .unwrap()
            .write(dir.path(), "admin")
            .unwrap();
        Cluster { dir, authority }
    }

    fn files(&self, name: &str) -> Files {
        let file = |end: &str| self.dir.path().join(format!("{name}.{end}"));
        let pair = Pair {
            cert: file("pem"),
            key: file("key"),
        };
        Files {
            ca: self.dir.path().join("ca.pem"),
            pair,
        }
    }

    fn credentials(&self, name: &str) -> Arc<Credentials> {
        Credentials::open(CLUSTER, self.files(name)).unwrap()
    }

    /// Starts node `id` at `addr`.
    async fn node(&self, id: u64, addr: &str, first: StatusReply) -> Node {
        let name = format!("node-{id}");
        self.authority
            .issue_node(CLUSTER, id)
            .unwrap()
            .write(self.dir.path(), &name)
            .unwrap();
        let credentials = self.credentials(&name);

        let listener = TcpListener::bind(addr).await.unwrap();
        let peer = listener.local_addr().unwrap().to_string();
        let (statuses, receiver) = watch::channel(first);
        let incoming = futures_util::stream::unfold(listener, move |listener| {
            let credentials = credentials.clone();
            async move {
                loop {
                    let (tcp, _) = listener.accept().await.unwrap();
                    if let Ok(accepted) = credentials.accept(tcp).await {
                        return Some((Ok::<_, std::io::Error>(Io(accepted.stream)), listener));
                    }
                }
            }
        });

        let admin = AdminServer::new(MockAdmin { statuses: receiver });
        let server = tonic::transport::Server::builder().serve_with_incoming(admin, incoming);
        let task = tokio::spawn(async move { drop(server.await) });
        Node {
            peer,
            statuses,
            task,
        }
    }
}

fn status(id: u64, role: &str, term: u64) -> StatusReply {
    StatusReply {
        id,
        role: role.into(),
        serving: role == "primary",
        term,
        ..StatusReply::default()
    }
}

fn address(node: &Node) -> Address {
    Address {
        client: format!("client of {}", node.peer),
        peer: node.peer.clone(),
    }
}

/// Waits until the topology satisfies the condition, and fails the test on a timeout.
async fn wait_until(
    view: &mut watch::Receiver<Topology>,
    what: &str,
    condition: impl FnMut(&Topology) -> bool,
) {
    let seen = tokio::time::timeout(Duration::from_secs(20), view.wait_for(condition)).await;
    assert!(seen.is_ok(), "never seen: {what}");
}

fn primary(view: &Topology) -> Option<u64> {
    view.primary.map(|(id, _)| id)
}

#[tokio::test]
async fn status_changes_and_restarts_are_observed() {
    let cluster = Cluster::new();
    let one = cluster
        .node(1, "127.0.0.1:0", status(1, "primary", 1))
        .await;
    // Use a separate IP address, so that no other test takes the port during the restart.
    let two = cluster
        .node(2, "127.0.0.5:0", status(2, "standby", 1))
        .await;
    let nodes = BTreeMap::from([(1, address(&one)), (2, address(&two))]);
    let watch = Watcher::start(cluster.credentials("admin"), nodes, true);
    let mut view = watch.view();
    wait_until(&mut view, "node 1 serves", |v| primary(v) == Some(1)).await;

    two.statuses.send(status(2, "primary", 2)).unwrap();
    wait_until(&mut view, "node 2 serves", |v| primary(v) == Some(2)).await;

    // The watcher notices the closed stream, and reconnects when the node restarts.
    let peer = two.peer.clone();
    let old_address = address(&two);
    drop(two);
    wait_until(&mut view, "node 2 is gone", |v| !v.nodes[&2].connected).await;

    let _two = cluster.node(2, &peer, status(2, "primary", 3)).await;
    wait_until(&mut view, "node 2 is back", |v| {
        primary(v) == Some(2) && v.nodes[&2].connected
    })
    .await;
    assert_eq!(
        view.borrow().target(),
        Some((2, old_address.client.as_str()))
    );
}

#[tokio::test]
async fn members_that_the_primary_names_are_followed_and_others_are_not() {
    let cluster = Cluster::new();
    let one = cluster
        .node(1, "127.0.0.1:0", status(1, "standby", 1))
        .await;
    let four = cluster
        .node(4, "127.0.0.1:0", status(4, "standby", 1))
        .await;
    let watch = Watcher::start(
        cluster.credentials("admin"),
        BTreeMap::from([(1, address(&one)), (9, address(&four))]),
        false,
    );
    let mut view = watch.view();

    let member = |id, node: &Node| Member {
        id,
        peer_addr: node.peer.clone(),
        client_addr: address(node).client,
        ..Member::default()
    };
    let members = vec![member(1, &one), member(4, &four)];
    one.statuses
        .send(StatusReply {
            members,
            ..status(1, "primary", 2)
        })
        .unwrap();

    wait_until(&mut view, "node 4 is connected", |v| {
        v.nodes.get(&4).is_some_and(|o| o.connected)
    })
    .await;
    assert!(
        !view.borrow().nodes.contains_key(&9),
        "node 9 is not a member"
    );
}

#[tokio::test]
async fn a_node_with_the_wrong_certificate_is_rejected() {
    let cluster = Cluster::new();
    let two = cluster
        .node(2, "127.0.0.1:0", status(1, "primary", 9))
        .await;
    let admin = cluster.credentials("admin");
    let timeout = Duration::from_secs(10);

    assert!(
        grpc::connect(&admin, &two.peer, Some(1), timeout)
            .await
            .is_err()
    );
    assert!(
        grpc::connect(&admin, &two.peer, Some(2), timeout)
            .await
            .is_ok()
    );
    assert!(
        grpc::connect(&admin, &two.peer, None, timeout)
            .await
            .is_ok()
    );

    let other = Cluster::new();
    assert!(
        grpc::connect(&other.credentials("admin"), &two.peer, None, timeout)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn a_refusal_keeps_its_message() {
    let cluster = Cluster::new();
    let one = cluster
        .node(1, "127.0.0.1:0", status(1, "primary", 1))
        .await;
    let admin = cluster.credentials("admin");
    let mut client = grpc::connect(&admin, &one.peer, None, Duration::from_secs(10))
        .await
        .unwrap();
    let status = client.remove(NodeRequest { id: 7 }).await.unwrap_err();
    assert_eq!(status.message(), "refused by the mock");
}
