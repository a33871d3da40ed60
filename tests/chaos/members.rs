//! Replaces members during a combined-fault run, and completes interrupted membership changes.
//!
//! Invariant: [`repair_membership`] can recover from any state that an interrupted change leaves.

use std::sync::atomic::Ordering::SeqCst;

use anyhow::{Context, bail};

use crate::cluster::{Cluster, Node};

/// The timeout of one `pontoon admin` request during faults.
pub(crate) const ADMIN_TIMEOUT_MS: &str = "3000";
/// How long a new node may take to catch up.
const CATCH_UP_TIMEOUT_S: &str = "30";

/// Takes one step toward restoring the membership to three healthy voters: it removes, promotes,
/// adds or replaces a member. Also deletes leftover nodes that are not members.
///
/// # Errors
/// Fails if a command fails, and also after every membership change, because more steps may be
/// needed. Callers retry until it returns `Ok`, which means that the membership is intact.
pub(crate) fn repair_membership(cluster: &Cluster) -> anyhow::Result<()> {
    let output = cluster.admin(&["members", "--timeout-ms", ADMIN_TIMEOUT_MS])?;
    let members = output["members"].as_array().context("members")?;
    let id_of = |m: &serde_json::Value| m["id"].as_u64().unwrap_or(0);
    let service = cluster.service()?;
    let nodes = service.nodes;
    let is_intact = |m: &serde_json::Value| !nodes.iter().any(|n| n.id == id_of(m) && n.damaged);

    // An interrupted change leaves either a learner, which was joining or leaving, or both the old
    // and the new voter. In the second case the node that was being replaced is removed.
    let learner = members.iter().find(|m| m["voter"] != true);
    let leaving = cluster.leaving.load(SeqCst);
    let leaver = members.iter().find(|m| id_of(m) == leaving);
    let newest = members.iter().max_by_key(|m| id_of(m));
    let (verb, target) = match (members.len() > 3, learner) {
        (true, Some(target)) => ("remove", Some(target)),
        (true, None) => ("remove", leaver.or(newest)),
        (false, Some(target)) if is_intact(target) => ("promote", Some(target)),
        _ => ("", None),
    };
    if let Some(target) = target {
        let id = id_of(target).to_string();
        cluster.admin(&[verb, "--id", &id, "--timeout-ms", ADMIN_TIMEOUT_MS])?;
        bail!("there was more to do: {verb} {id}");
    }

    for node in &nodes {
        if !members.iter().any(|m| id_of(m) == node.id) {
            cluster.dev(&["remove-node", "--node", &node.id.to_string()])?;
        }
    }

    if members.len() < 3 {
        let has_witness = members.iter().any(|m| m["role"] == "witness");
        let new = NewNode::start(cluster, service.plan == "business" && !has_witness)?;
        cluster.admin(&[&["add"], &new.admin_args()[..]].concat())?;
        bail!("there was more to do: node {} had to be added", new.id);
    }

    let member = |n: &&Node| members.iter().any(|m| id_of(m) == n.id);
    if let Some(node) = nodes.iter().filter(member).find(|n| n.damaged) {
        replace(cluster, node)?;
        bail!("there was more to do: node {} had to be replaced", node.id);
    }
    Ok(())
}

/// A running node that is not a member yet.
struct NewNode {
    id: String,
    peer: String,
    client: String,
    witness: bool,
}

impl NewNode {
    fn start(cluster: &Cluster, witness: bool) -> anyhow::Result<NewNode> {
        let mut add = vec!["add-node"];
        add.extend(witness.then_some("--witness"));
        let new = cluster.dev(&add)?;
        let text = |name: &str| match &new[name] {
            serde_json::Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        Ok(NewNode {
            id: text("id"),
            peer: text("peer_addr"),
            client: text("client_addr"),
            witness,
        })
    }

    /// The arguments that describe this node to `pontoon admin`.
    fn admin_args(&self) -> Vec<&str> {
        let role = if self.witness { "witness" } else { "data" };
        let addrs = ["--peer-addr", &self.peer, "--client-addr", &self.client];
        [&["--id", &self.id, "--role", role], &addrs[..]].concat()
    }
}

/// Replaces the member `old` by a new node with the same role (data node or witness).
///
/// # Errors
/// Fails if a step fails or times out. A later [`repair_membership`] completes or reverts the
/// change.
pub(crate) fn replace(cluster: &Cluster, old: &Node) -> anyhow::Result<()> {
    cluster.leaving.store(old.id, SeqCst);
    let new = NewNode::start(cluster, old.witness)?;
    let old = old.id.to_string();
    let command = ["replace", "--old", &old, "--timeout-s", CATCH_UP_TIMEOUT_S];
    cluster.admin(&[&command, &new.admin_args()[..]].concat())?;
    cluster.dev(&["remove-node", "--node", &old]).map(drop)
}
