//! Measures write latency while a fourth node joins a three-node cluster by snapshot, at half of
//! the peak write rate.
//!
//! The latency is compared with that of the same load just before. After each join, the new node
//! must be a voter, and all four nodes must have the same digest (checksum of the data set). The
//! new node is then removed and the next one joins.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use serde_json::{Value as Json, json};

use pontoon_admin_client::grpc::LAG_MAX;
use pontoon_control::plan::Plan;
use pontoon_proto::{AddRequest, Empty, NodeRequest, PromoteRequest};
use pontoon_supervisor as supervisor;
use pontoon_term::{ExitStatus, print};

use super::goal::Goal;
use super::impact::{self, HalfLoad, OPERATION_TIMEOUT};
use super::poll_until;
use super::process::Process;

/// Measure write latency while a fourth node joins by snapshot
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench join
  pontoon bench join --keys 100000 --before 5 --pairs 3 --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    impact: impact::ImpactArgs,
}

/// The target for the ratio that `P99_RATIO_MAX` limits.
const GOAL: Goal = Goal::AtMost(2.0);
/// Maximum acceptable ratio of the p99 write latency during a join to the p99 before it.
const P99_RATIO_MAX: f64 = 3.0;
/// The id of the first node that joins.
const FIRST_NEW_ID: u64 = 4;

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let half_load = HalfLoad::measure(Plan::Premium, &args.impact).await?;
    let leader = half_load.leader;
    let keys = args.impact.data.keys;
    let pontoon = &half_load.pontoon;
    let dir = &half_load.dir;
    let cluster = pontoon.status()?.cluster_id;

    // Purge the start of the log, so that a new node needs a snapshot. All requests share one admin
    // connection, because running `pontoon admin` repeatedly would take CPU time from the nodes.
    let admin = pontoon.admin_client(leader).await?;
    let refused = |status: tonic::Status| anyhow!("node {leader}: {}", status.message());
    admin.clone().snapshot(Empty {}).await.map_err(refused)?;
    // A short log is not purged, so the load runs until the log is long enough.
    let purge = poll_until("the log to be purged", OPERATION_TIMEOUT, || async {
        let log = admin.clone().log_status(Empty {}).await;
        let purged = log.map_err(refused)?.into_inner().purged;
        Ok((purged > 0).then_some(purged))
    });
    let (_, purged) = half_load.during("until the log was purged", purge).await?;

    let mut pairs = Vec::new();
    let mut digests_match = true;
    for id in FIRST_NEW_ID..FIRST_NEW_ID + args.impact.pairs {
        let join = async {
            let mut node = Node::start(dir, &cluster, id).await?;
            let added = admin.clone().add_learner(node.member.clone()).await;
            added.map_err(refused)?;

            // Promotion is refused until the node has caught up.
            let promoted = poll_until("the new node's promotion", OPERATION_TIMEOUT, || {
                let liveness = node.process.check();
                let mut client = admin.clone();
                let lag_max = LAG_MAX;
                async move {
                    liveness?;
                    Ok(client.promote(PromoteRequest { id, lag_max }).await.ok())
                }
            })
            .await?;

            // The node may still lag by up to `LAG_MAX` entries.
            let index = promoted.into_inner().log_index;
            let new_node_admin = pontoon.admin_client_at(id, &node.member.peer_addr).await?;
            poll_until(
                "the new node to apply its promotion",
                OPERATION_TIMEOUT,
                || async {
                    let status = new_node_admin.clone().status(Empty {}).await?;
                    Ok((status.into_inner().applied >= index).then_some(()))
                },
            )
            .await?;
            Ok(node)
        };
        let (pair, node) = half_load.pair("during the join", join).await?;
        pairs.push(pair);

        // Check that the node received a snapshot that covers the purged entries, and did not catch
        // up by replaying the log.
        let mut new_node_admin = pontoon.admin_client_at(id, &node.member.peer_addr).await?;
        ensure!(
            new_node_admin.status(Empty {}).await?.into_inner().snapshot >= purged,
            "node {id} did not join by snapshot"
        );
        let digest = run_admin_command(dir, "digest").await?;
        digests_match &=
            digest["same"] == json!(true) && digest["nodes"].as_array().map(Vec::len) == Some(4);

        let removed = admin.clone().remove(NodeRequest { id }).await;
        removed.map_err(refused)?;
        node.discard()?;
    }

    let p99_ratio = impact::p99_ratio(&pairs)?;
    let leader_after = pontoon.leader()?.0;
    print(
        args.impact.io.output,
        || {
            format!(
                "A fourth node joins by snapshot at half of the peak write rate: {} keys, log \
                 purged up to index {purged}\n\
                 \n\
                 {}\n\
                 p99 ratio (during / before): {}; all four digests matched each time: {digests_match}; \
                 primary before: node {leader}, after: node {leader_after}\n\
                 target for the p99 ratio, {}",
                keys,
                half_load.table("during the join", &pairs),
                p99_ratio.text(),
                GOAL.text(p99_ratio.median)
            )
        },
        || {
            let mut report = half_load.json(&pairs, p99_ratio);
            report["target"] = GOAL.json(p99_ratio.median);
            report["keys"] = keys.into();
            report["purged"] = purged.into();
            report["same"] = digests_match.into();
            report["primary_before"] = leader.into();
            report["primary_after"] = leader_after.into();
            report
        },
    );

    let passed = digests_match && p99_ratio.median <= P99_RATIO_MAX;
    Ok(if passed {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// The node that joins.
pub(crate) struct Node {
    pub member: AddRequest,
    data: PathBuf,
    process: Process,
}

impl Node {
    pub(crate) async fn start(dir: &Path, cluster: &str, id: u64) -> anyhow::Result<Node> {
        let certs = [
            "certs".to_string(),
            format!("--cluster-id={cluster}"),
            format!("--node={id}"),
            format!("--dir={}", dir.display()),
        ];
        let issued = super::run_pontoon(&certs).await;
        issued.context("cannot issue a certificate for the new node")?;

        let ports = supervisor::free_ports(3)?;
        let [peer, client, metrics] =
            [ports[0], ports[1], ports[2]].map(|port| format!("127.0.0.1:{port}"));
        let path_of = |name: String| dir.join(name).display().to_string();
        let log = dir.join(format!("node-{id}.log"));
        let data = dir.join(format!("joined-{id}"));
        let args = [
            "node".into(),
            format!("--config={}", path_of("node-1/node.toml".into())),
            format!("--node-id={id}"),
            format!("--data-dir={}", data.display()),
            format!("--client-addr={client}"),
            format!("--announced={client}"),
            format!("--peer-addr={peer}"),
            format!("--metrics-addr={metrics}"),
            format!("--peer-cert={}", path_of(format!("node-{id}.pem"))),
            format!("--peer-key={}", path_of(format!("node-{id}.key"))),
            "--bootstrap=false".into(),
            "--members=[]".into(),
            format!("--log-file={}", log.display()),
        ];

        let program = super::node_binary()?;
        let output_path = dir.join(format!("node-{id}.printed"));
        let process = Process::start("the joining node", &program, &args, &output_path)?;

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

    /// Stops the node, and deletes its data.
    pub(crate) fn discard(self) -> anyhow::Result<()> {
        drop(self.process);
        Ok(std::fs::remove_dir_all(&self.data)?)
    }
}

/// Runs `pontoon admin VERB` and parses its JSON output.
async fn run_admin_command(dir: &Path, verb: &str) -> anyhow::Result<Json> {
    let args = [
        "admin".to_string(),
        verb.to_string(),
        "--output=json".to_string(),
        format!("--dir={}", dir.display()),
    ];
    let stdout = super::run_pontoon(&args).await;
    let stdout = stdout.with_context(|| format!("admin {verb}"))?;
    Ok(serde_json::from_slice(&stdout)?)
}
