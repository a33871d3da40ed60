//! Measures write latency while a fourth node joins a three-node cluster by snapshot, at half of
//! the peak write rate.
//!
//! The latency is compared with that of the same load just before. After each join the node must be
//! a voter and all four digests must match; the node is then removed and the next one joins.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use serde_json::{Value as Json, json};

use pontoon_admin_client::grpc::LAG_MAX;
use pontoon_control::plan::Plan;
use pontoon_proto::{AddRequest, Empty, NodeRequest, PromoteRequest};
use pontoon_supervisor as supervisor;
use pontoon_supervisor::self_exec::ours;
use pontoon_term::{ExitStatus, print};

use super::impact::{self, HalfLoad, OPERATION_TIMEOUT};
use super::process::Process;
use super::until;

/// Measure write latency while a fourth node joins by snapshot
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench join
  pontoon bench join --keys 100000 --before 5 --pairs 3 --output json")]
pub struct Args {
    #[command(flatten)]
    half: impact::Args,
}

/// How many times as long as before a write may take at the 99th percentile.
const SLOWER_MAX: f64 = 3.0;
/// The id of the first node that joins.
const NEW: u64 = 4;

/// Carries it out.
pub async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let half = HalfLoad::measure(Plan::Premium, &args.half).await?;
    let leader = half.leader;
    let keys = args.half.data.keys;
    let pontoon = &half.pontoon;
    let dir = &half.dir;
    let cluster = pontoon.service()?.cluster_id;

    // The log begins behind what a new node needs. By a connection that is there: to begin a process again and again
    // would take cores from what is measured.
    let operator = pontoon.operator(leader).await?;
    let refused = |status: tonic::Status| anyhow!("node {leader}: {}", status.message());
    operator.clone().snapshot(Empty {}).await.map_err(refused)?;
    // A log that is short is not purged: more is written until it is long enough.
    let purge = until("the log to be purged", OPERATION_TIMEOUT, || async {
        let log = operator.clone().log_status(Empty {}).await;
        let purged = log.map_err(refused)?.into_inner().purged;
        Ok((purged > 0).then_some(purged))
    });
    let (_, purged) = half.during("until the log was purged", purge).await?;
    let mut pairs = Vec::new();
    let mut same = true;
    for id in NEW..NEW + args.half.pairs {
        let joins = async {
            let mut node = Node::begin(dir, &cluster, id).await?;
            let added = operator.clone().add_learner(node.member.clone()).await;
            added.map_err(refused)?;
            // Refused until it has caught up.
            let promoted = until("the new node's promotion", OPERATION_TIMEOUT, || {
                let runs = node.process.check();
                let mut asked = operator.clone();
                let lag_max = LAG_MAX;
                async move {
                    runs?;
                    Ok(asked.promote(PromoteRequest { id, lag_max }).await.ok())
                }
            })
            .await?;
            // It was promoted with some entries to go.
            let index = promoted.into_inner().log_index;
            let own = pontoon.operator_at(id, &node.member.peer_addr).await?;
            until(
                "the new node to apply its promotion",
                OPERATION_TIMEOUT,
                || async {
                    let status = own.clone().status(Empty {}).await?;
                    Ok((status.into_inner().applied >= index).then_some(()))
                },
            )
            .await?;
            Ok(node)
        };
        let (pair, node) = half.pair("during the join", joins).await?;
        pairs.push(pair);
        // A node that had replayed the log would have no snapshot of the purged entries.
        let mut own = pontoon.operator_at(id, &node.member.peer_addr).await?;
        ensure!(
            own.status(Empty {}).await?.into_inner().snapshot >= purged,
            "node {id} did not join by snapshot"
        );
        let digest = admin(dir, "digest").await?;
        same &=
            digest["same"] == json!(true) && digest["nodes"].as_array().map(Vec::len) == Some(4);
        let removed = operator.clone().remove(NodeRequest { id }).await;
        removed.map_err(refused)?;
        drop(node.process);
        std::fs::remove_dir_all(&node.data)?;
    }
    let slower = impact::slower(&pairs)?;
    let leads = pontoon.leader()?.0;
    print(
        args.half.output,
        || {
            format!(
                "A fourth node joins by snapshot at half of the peak write rate: {} keys, log \
                 purged up to index {purged}\n\
                 \n\
                 {}\n\
                 p99 ratio (during / before): {}; all four digests matched each time: {same}; \
                 primary before: node {leader}, after: node {leads}",
                keys,
                half.table("during the join", &pairs),
                slower.text()
            )
        },
        || {
            let mut all = half.json(&pairs, slower);
            all["keys"] = keys.into();
            all["purged"] = purged.into();
            all["same"] = same.into();
            all["primary_before"] = leader.into();
            all["primary_after"] = leads.into();
            all
        },
    );
    let good = same && slower.median <= SLOWER_MAX;
    Ok(if good {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// The node that joins.
struct Node {
    member: AddRequest,
    data: PathBuf,
    process: Process,
}

impl Node {
    async fn begin(dir: &Path, cluster: &str, id: u64) -> anyhow::Result<Node> {
        let certs = [
            "certs".to_string(),
            format!("--cluster-id={cluster}"),
            format!("--node={id}"),
            format!("--dir={}", dir.display()),
        ];
        let made = ours(&certs, OPERATION_TIMEOUT).await;
        made.context("cannot issue a certificate for the new node")?;
        let ports = supervisor::free_ports(3)?;
        let [peer, client, metrics] =
            [ports[0], ports[1], ports[2]].map(|port| format!("127.0.0.1:{port}"));
        let at = |name: String| dir.join(name).display().to_string();
        let log = dir.join(format!("node-{id}.log"));
        let data = dir.join(format!("joined-{id}"));
        let args = [
            "node".into(),
            format!("--config={}", at("node-1/node.toml".into())),
            format!("--node-id={id}"),
            format!("--data-dir={}", data.display()),
            format!("--client-addr={client}"),
            format!("--announced={client}"),
            format!("--peer-addr={peer}"),
            format!("--metrics-addr={metrics}"),
            format!("--peer-cert={}", at(format!("node-{id}.pem"))),
            format!("--peer-key={}", at(format!("node-{id}.key"))),
            "--bootstrap=false".into(),
            "--members=[]".into(),
            format!("--log-file={}", log.display()),
        ];
        let program = std::env::current_exe()?;
        let printed = dir.join(format!("node-{id}.printed"));
        let process = Process::begin("the joining node", &program, &args, &printed)?;
        let member = AddRequest {
            id,
            peer_addr: peer,
            client_addr: client.clone(),
            announced: client,
            witness: false,
        };
        Ok(Node {
            member,
            data,
            process,
        })
    }
}

/// What `pontoon admin` answers.
async fn admin(dir: &Path, verb: &str) -> anyhow::Result<Json> {
    let args = [
        "admin".to_string(),
        verb.to_string(),
        "--output=json".to_string(),
        format!("--dir={}", dir.display()),
    ];
    let said = ours(&args, OPERATION_TIMEOUT).await;
    let said = said.with_context(|| format!("admin {verb}"))?;
    Ok(serde_json::from_slice(&said)?)
}
