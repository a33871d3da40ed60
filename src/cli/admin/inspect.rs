//! Read-only admin commands: status, members, digests, snapshots and log statistics.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use futures_util::future::join_all;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use pontoon_control::colocation::sharing;
use pontoon_proto::{DigestRequest, Empty, Member, StatusReply};
use pontoon_term::table;
use pontoon_term::{ExitStatus, Output, print};

use super::modes::Modes;
use super::target::{Cluster, Node};

/// A node, or the command's usual choice.
#[derive(Debug, clap::Args)]
pub struct Which {
    /// Node id
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
}

/// How to compare digests.
#[derive(Debug, clap::Args)]
pub struct Digest {
    /// Maximum number of attempts to read all nodes at the same log index
    #[arg(long, value_name = "N", default_value_t = 20)]
    rounds: u32,
}

fn row<const N: usize>(cells: [&dyn ToString; N]) -> Vec<String> {
    cells.iter().map(|c| c.to_string()).collect()
}

fn none_or(id: u64) -> String {
    if id == 0 {
        "-".to_string()
    } else {
        id.to_string()
    }
}

/// A status as JSON, every field of the protocol.
fn status_json(s: &StatusReply, addr: &str) -> Value {
    json!({
        "id": s.id, "addr": addr, "cluster_id": s.cluster_id, "role": s.role, "state": s.state, "term": s.term,
        "leader": s.leader, "serving": s.serving, "epoch": s.epoch, "last_log": s.last_log, "committed": s.committed,
        "applied": s.applied, "durable": s.durable, "snapshot": s.snapshot, "purged": s.purged,
        "log_bytes": s.log_bytes, "keys": s.keys, "used_memory": s.used_memory, "uptime_s": s.uptime_s, "expired_before": s.expired_before,
        "wall_ms": s.wall_ms, "sync_worst_us": s.sync_worst_us, "refuses_at": s.refuses_at,
        "version": s.version, "vocabulary_known": s.vocabulary_known.max(1), "members": s.members.iter().map(member_json).collect::<Vec<_>>(),
    })
}

fn member_json(m: &Member) -> Value {
    json!({
        "id": m.id, "role": m.role, "voter": m.voter, "matched": m.matched, "reachable": m.reachable,
        "peer_addr": m.peer_addr, "client_addr": m.client_addr, "announced": m.announced,
    })
}

/// Which voters share a host, by the addresses that they have for one another; for people. At addresses of this machine alone, as
/// those of `pontoon dev`, all do so by design.
fn shared(members: &[Member]) -> Vec<String> {
    let is_local = |m: &Member| {
        let at = m.peer_addr.parse::<SocketAddr>();
        at.is_ok_and(|at| at.ip().is_loopback())
    };
    let voters = members.iter().filter(|m| m.voter && !is_local(m));
    sharing(voters.filter_map(|m| Some((m.id, m.peer_addr.rsplit_once(':')?.0))))
}

/// `status`.
pub async fn status(cluster: &Cluster, output: Output) -> anyhow::Result<ExitStatus> {
    let answers = cluster.ask_all().await;
    if answers.nodes.is_empty() {
        bail!("{}", answers.summary());
    }
    let serves = answers
        .nodes
        .values()
        .any(|n| n.status.role == "primary" && n.status.serving);
    // What lags behind says what was in force before.
    let vocabulary = answers.nodes.values().map(|n| n.status.vocabulary);
    let vocabulary = vocabulary.fold(1, u32::max);
    let modes = Modes::of_primary(cluster, &answers).await;
    let notices = modes
        .as_ref()
        .map_or_else(|e| vec![format!("{e:#}")], Modes::notices);
    let durability = modes.as_ref().ok().and_then(Modes::durability);
    print(
        output,
        || {
            let mut rows = vec![row([
                &"node",
                &"role",
                &"state",
                &"term",
                &"leader",
                &"last",
                &"committed",
                &"applied",
                &"durable",
                &"purged",
                &"log",
                &"keys",
                &"memory",
                &"up",
                &"address",
            ])];
            for n in answers.nodes.values() {
                let s = &n.status;
                let role = if s.role == "primary" && !s.serving {
                    "primary (not serving)"
                } else {
                    &s.role
                };
                rows.push(row([
                    &s.id,
                    &role,
                    &s.state,
                    &s.term,
                    &none_or(s.leader),
                    &s.last_log,
                    &s.committed,
                    &s.applied,
                    &s.durable,
                    &s.purged,
                    &HumanBytes(s.log_bytes),
                    &s.keys,
                    &HumanBytes(s.used_memory),
                    &format!("{} s", s.uptime_s),
                    &n.addr,
                ]));
            }
            let mut text = table(&rows);
            let known = answers.nodes.values().map(|n| &n.status);
            let known =
                known.map(|s| format!("node {} supports {}", s.id, s.vocabulary_known.max(1)));
            let known = known.collect::<Vec<_>>().join(", ");
            text.push_str(&format!("\ncluster version: {vocabulary} ({known})"));
            if let Some(durability) = &durability {
                text.push_str(&format!("\ndurability: {durability}"));
            }
            let leader = answers.nodes.values().find(|n| n.status.serving);
            for said in leader.map_or(Vec::new(), |n| shared(&n.status.members)) {
                text.push_str(&format!("\n{said}"));
            }
            for (addr, why) in &answers.silent {
                text.push_str(&format!("\n{addr} is unreachable: {why}"));
            }
            for notice in &notices {
                text.push_str(&format!("\n{notice}"));
            }
            if !serves {
                text.push_str("\nno primary is available");
            }
            text
        },
        || {
            json!({
                "serving": serves,
                "modes": modes.as_ref().ok().map(Modes::names),
                "notices": notices,
                "durability": durability,
                "vocabulary": vocabulary,
                "nodes": answers.nodes.values().map(|n| status_json(&n.status, &n.addr)).collect::<Vec<_>>(),
                "silent": answers.silent.iter().map(|(a, why)| json!({ "addr": a, "reason": why })).collect::<Vec<_>>(),
            })
        },
    );
    Ok(if serves {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// `members`.
pub async fn members(cluster: &Cluster, output: Output) -> anyhow::Result<ExitStatus> {
    let leader = cluster.leader().await?;
    let last = leader.status.last_log;
    print(
        output,
        || {
            let mut rows = vec![row([
                &"node",
                &"role",
                &"voter",
                &"matched",
                &"behind",
                &"reachable",
                &"peer",
                &"clients",
                &"announced",
            ])];
            for m in &leader.status.members {
                rows.push(row([
                    &m.id,
                    &m.role,
                    &yes(m.voter),
                    &m.matched,
                    &last.saturating_sub(m.matched),
                    &yes(m.reachable),
                    &m.peer_addr,
                    &m.client_addr,
                    &m.announced,
                ]));
            }
            table(&rows)
        },
        || {
            json!({
                "leader": leader.status.id, "term": leader.status.term, "last_log": last,
                "members": leader.status.members.iter().map(member_json).collect::<Vec<_>>(),
            })
        },
    );
    Ok(ExitStatus::Yes)
}

fn yes(b: bool) -> &'static str {
    if b { "yes" } else { "no" }
}

/// `digest`: the data nodes at one applied index. They answer where they are, and then all are asked for the highest
/// index seen. A node that cannot tell any more, since writes go on, answers for a later one: asked again, visibly. The
/// number of keys is that of now, and at the leader it counts what is not committed.
pub async fn digest(
    cluster: &Cluster,
    args: &Digest,
    output: Output,
) -> anyhow::Result<ExitStatus> {
    let answers = cluster.ask_all().await;
    let leader = cluster.leader().await?;
    let voters: Vec<u64> = leader
        .status
        .members
        .iter()
        .filter(|m| m.role != "witness")
        .map(|m| m.id)
        .collect();
    let mut nodes: Vec<Node> = answers
        .nodes
        .into_values()
        .filter(|n| voters.contains(&n.status.id))
        .collect();
    let absent: Vec<u64> = voters
        .iter()
        .copied()
        .filter(|id| !nodes.iter().any(|n| n.status.id == *id))
        .collect();
    if !absent.is_empty() {
        bail!(
            "cannot compare digests: nodes {absent:?} are unreachable; start or remove them first"
        );
    }
    let timeout_ms = u64::try_from(cluster.timeout.as_millis())?;
    let mut at = 0;
    for round in 1..=args.rounds.max(1) {
        let request = DigestRequest { at, timeout_ms };
        let replies = join_all(nodes.iter_mut().map(|n| {
            let id = n.status.id;
            async move {
                let reply = cluster
                    .call_within(cluster.timeout * 2, n.client.digest(request))
                    .await;
                reply
                    .with_context(|| format!("node {id}"))
                    .map(|reply| (id, reply))
            }
        }))
        .await
        .into_iter()
        .collect::<anyhow::Result<Vec<_>>>()?;
        let highest = replies.iter().map(|(_, r)| r.applied).max().unwrap_or(0);
        if replies.iter().all(|(_, r)| r.applied == highest) {
            let same = replies.windows(2).all(|w| w[0].1.digest == w[1].1.digest);
            print(
                output,
                || {
                    let mut rows = vec![row([&"node", &"applied", &"keys", &"digest"])];
                    rows.extend(
                        replies
                            .iter()
                            .map(|(id, r)| row([id, &r.applied, &r.keys, &r.digest])),
                    );
                    format!(
                        "{}\n{}",
                        table(&rows),
                        if same {
                            "all digests match"
                        } else {
                            "DIGESTS DIFFER"
                        }
                    )
                },
                || {
                    json!({ "same": same, "applied": highest, "nodes": replies.iter().map(|(id, r)| {
                        json!({ "id": id, "applied": r.applied, "keys": r.keys, "digest": r.digest })
                    }).collect::<Vec<_>>() })
                },
            );
            return Ok(if same {
                ExitStatus::Yes
            } else {
                ExitStatus::No
            });
        }
        eprintln!(
            "round {round}: nodes replied at different log indexes ({}); retrying",
            replies
                .iter()
                .map(|(id, r)| format!("{id}@{}", r.applied))
                .collect::<Vec<_>>()
                .join(" ")
        );
        at = highest;
    }
    bail!(
        "the nodes were not at the same log index in any of {} rounds; pause writes or raise \
         --rounds",
        args.rounds
    )
}

/// `snapshot`: at a node, or at the leader.
pub async fn snapshot(
    cluster: &Cluster,
    which: &Which,
    output: Output,
) -> anyhow::Result<ExitStatus> {
    let mut node = match which.node {
        Some(id) => cluster.node(id).await?,
        None => cluster.leader().await?,
    };
    let id = node.status.id;
    let reply = cluster
        .call_within(
            Duration::from_secs(600).max(cluster.timeout),
            node.client.snapshot(Empty {}),
        )
        .await
        .with_context(|| format!("node {id}"))?;
    print(
        output,
        || {
            let place = if reply.path.is_empty() {
                String::new()
            } else {
                format!(", in {}", reply.path)
            };
            format!(
                "node {id}: snapshot at index {}, {}{place}",
                reply.index,
                HumanBytes(reply.bytes)
            )
        },
        || json!({ "id": id, "index": reply.index, "bytes": reply.bytes, "path": reply.path }),
    );
    Ok(ExitStatus::Yes)
}

/// `log`: of one node or of all.
pub async fn log(cluster: &Cluster, which: &Which, output: Output) -> anyhow::Result<ExitStatus> {
    let mut nodes = match which.node {
        Some(id) => vec![cluster.node(id).await?],
        None => {
            let answers = cluster.ask_all().await;
            for (addr, why) in &answers.silent {
                eprintln!("{addr} is unreachable: {why}");
            }
            answers.nodes.into_values().collect()
        }
    };
    if nodes.is_empty() {
        bail!("no node is reachable");
    }
    let mut logs = Vec::new();
    for node in &mut nodes {
        let id = node.status.id;
        let reply = cluster
            .call(node.client.log_status(Empty {}))
            .await
            .with_context(|| format!("node {id}"))?;
        logs.push((id, reply));
    }
    print(
        output,
        || {
            let mut rows = vec![row([
                &"node",
                &"first",
                &"last",
                &"purged",
                &"in store",
                &"segments",
                &"size",
                &"syncs",
                &"sync p50",
                &"sync p99",
            ])];
            rows.extend(logs.iter().map(|(id, l)| {
                row([
                    id,
                    &l.first,
                    &l.last,
                    &l.purged,
                    &l.durable_in_store,
                    &l.segments,
                    &HumanBytes(l.bytes),
                    &l.syncs,
                    &format!("{} us", l.sync_p50_us),
                    &format!("{} us", l.sync_p99_us),
                ])
            }));
            table(&rows)
        },
        || {
            let node = |(id, l): &(u64, pontoon_proto::LogStatusReply)| {
                json!({
                    "id": id, "first": l.first, "last": l.last, "purged": l.purged, "bytes": l.bytes,
                    "segments": l.segments, "syncs": l.syncs, "sync_p50_us": l.sync_p50_us,
                    "sync_p99_us": l.sync_p99_us, "durable_in_store": l.durable_in_store,
                    "store_backlog_bytes": l.store_backlog_bytes,
                })
            };
            json!({ "nodes": logs.iter().map(node).collect::<Vec<_>>() })
        },
    );
    Ok(ExitStatus::Yes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_that_share_a_host_are_named() {
        let member = |id, peer_addr: &str, voter| Member {
            id,
            peer_addr: peer_addr.into(),
            voter,
            ..Member::default()
        };
        let mut members = vec![
            member(1, "10.0.0.11:7379", true),
            member(2, "10.0.0.12:7379", true),
            member(3, "10.0.0.11:31000", true),
            member(4, "10.0.0.12:31000", false),
        ];
        let said = "nodes 1 and 3 share the host 10.0.0.11: if it goes down, so do they";
        assert_eq!(shared(&members), [said]);
        members.remove(0);
        assert!(shared(&members).is_empty(), "one that does not vote");
        let local = [1, 2].map(|id| member(id, &format!("127.0.0.1:3100{id}"), true));
        assert!(shared(&local).is_empty(), "`pontoon dev` has no other host");
    }
}
