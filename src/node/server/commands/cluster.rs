//! The CLUSTER command. In redirect mode, where standbys reply with `-MOVED`, the service appears
//! as a Redis cluster with one shard, whose master is the primary. Otherwise CLUSTER fails as it
//! does on a standalone Redis.

use sha2::{Digest, Sha256};

use pontoon_engine::command::args::int;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_keyspace::Keys;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::slot;

use crate::dispatch::{Exec, Handler};
use crate::{ClusterView, Peer, RaftStats};

const SLOTS: i64 = 16384;

const DISABLED: CommandError = CommandError::new("ERR This instance has cluster support disabled");
const SINGLE_SHARD: CommandError = CommandError::new(
    "ERR the cluster has a single shard; use pontoon admin to change its members",
);
/// The reply to CLUSTER SLOTS while no primary is known. It is an error because drivers retry after
/// an error, whereas an empty slot list makes some of them forget all nodes permanently.
const NO_MASTER: CommandError =
    CommandError::new("CLUSTERDOWN no primary is known at this moment: try again");

pub const COMMANDS: &[(&str, Handler)] = &[
    ("cluster|info", |exec, args, out| {
        if_enabled(exec, args, out, info)
    }),
    ("cluster|slots", |exec, args, out| {
        if_enabled(exec, args, out, slots)
    }),
    ("cluster|shards", |exec, args, out| {
        if_enabled(exec, args, out, shards)
    }),
    ("cluster|nodes", |exec, args, out| {
        if_enabled(exec, args, out, nodes)
    }),
    ("cluster|replicas", |exec, args, out| {
        if_enabled(exec, args, out, replicas)
    }),
    ("cluster|slaves", |exec, args, out| {
        if_enabled(exec, args, out, replicas)
    }),
    ("cluster|keyslot", |exec, args, out| {
        if_enabled(exec, args, out, keyslot)
    }),
    ("cluster|countkeysinslot", |exec, args, out| {
        if_enabled(exec, args, out, countkeysinslot)
    }),
    ("cluster|getkeysinslot", |exec, args, out| {
        if_enabled(exec, args, out, getkeysinslot)
    }),
    ("cluster|myid", |exec, args, out| {
        if_enabled(exec, args, out, myid)
    }),
    ("cluster|myshardid", |exec, args, out| {
        if_enabled(exec, args, out, myshardid)
    }),
    ("cluster|links", |exec, args, out| {
        if_enabled(exec, args, out, links)
    }),
    ("cluster|count-failure-reports", |exec, args, out| {
        if_enabled(exec, args, out, count_failure_reports)
    }),
    ("cluster|help", |exec, args, out| {
        if_enabled(exec, args, out, help)
    }),
    ("cluster|addslots", refuse),
    ("cluster|addslotsrange", refuse),
    ("cluster|bumpepoch", refuse),
    ("cluster|delslots", refuse),
    ("cluster|delslotsrange", refuse),
    ("cluster|failover", refuse),
    ("cluster|flushslots", refuse),
    ("cluster|forget", refuse),
    ("cluster|meet", refuse),
    ("cluster|replicate", refuse),
    ("cluster|reset", refuse),
    ("cluster|saveconfig", refuse),
    ("cluster|set-config-epoch", refuse),
    ("cluster|setslot", refuse),
];

/// Whether `name` is one of the read-only CLUSTER subcommands, which cluster clients need.
pub fn reads_only(name: &str) -> bool {
    matches!(
        name,
        "cluster|slots"
            | "cluster|shards"
            | "cluster|nodes"
            | "cluster|info"
            | "cluster|keyslot"
            | "cluster|myid"
            | "cluster|countkeysinslot"
            | "cluster|getkeysinslot"
            | "cluster|links"
            | "cluster|replicas"
            | "cluster|slaves"
            | "cluster|count-failure-reports"
            | "cluster|myshardid"
            | "cluster|help"
    )
}

fn if_enabled(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    run: Handler,
) -> Result<(), CommandError> {
    if exec.server.live.redirects() {
        run(exec, args, out)
    } else {
        Err(DISABLED)
    }
}

fn refuse(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if_enabled(exec, args, out, |_, _, _| Err(SINGLE_SHARD))
}

/// Derives the 40-digit ID of a node or shard. It is the same on every node and after restarts.
fn derive_id(cluster_id: &str, part: &str) -> String {
    let hash = Sha256::digest(format!("{cluster_id}/{part}"));
    hex::encode(&hash[..20])
}

fn node_name(view: &ClusterView, id: u64) -> String {
    derive_id(&view.cluster_id, &format!("node {id}"))
}

fn shard_name(view: &ClusterView) -> String {
    derive_id(&view.cluster_id, "shard")
}

/// Splits an announced address into host and port. An IPv6 host is returned without brackets, as
/// Redis writes it.
pub fn split(announced: &str) -> (&str, i64) {
    match announced.rsplit_once(':') {
        Some((host, port)) => (
            host.trim_start_matches('[').trim_end_matches(']'),
            port.parse().unwrap_or(0),
        ),
        None => (announced, 0),
    }
}

/// Returns the members, with the primary first if one is known.
fn members(view: &ClusterView) -> Vec<Peer> {
    let is_primary = |p: &Peer| view.leader.as_ref().is_some_and(|l| l.id == p.id);
    let mut members = view.members.clone();
    members.sort_by_key(|p| (!is_primary(p), p.id));
    members
}

fn leader_id(view: &ClusterView) -> Option<u64> {
    view.leader.as_ref().map(|l| l.id)
}

/// Whether a member is known to be unreachable. Only the primary has that information.
fn is_unreachable(exec: &Exec<'_>, raft_stats: &RaftStats, member: &Peer) -> bool {
    let is_down =
        |(addr, _, reachable): &(String, u64, bool)| *addr == member.announced && !reachable;
    exec.leading() && raft_stats.followers.iter().any(is_down)
}

fn info(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = exec.server.view.borrow().clone();
    let (state, ok) = match view.leader {
        Some(_) => ("ok", SLOTS),
        None => ("fail", 0),
    };

    let text = format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:1\r\n\
         cluster_current_epoch:{term}\r\ncluster_my_epoch:{term}\r\ncluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
        SLOTS - ok,
        view.members.len(),
        term = view.term,
    );
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn slots(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = exec.server.view.borrow().clone();
    if view.leader.is_none() {
        return Err(NO_MASTER);
    }

    let raft_stats = (exec.server.facts)();
    let mut members = members(&view);
    // Leave out unreachable members: drivers read from every listed node, and some wait until they
    // are connected to all of them.
    members.retain(|member| !is_unreachable(exec, &raft_stats, member));

    out.array(1);
    out.array(2 + members.len());
    out.int(0);
    out.int(SLOTS - 1);
    for member in &members {
        let (host, port) = split(&member.announced);
        out.array(4);
        out.bulk(host.as_bytes());
        out.int(port);
        out.bulk(node_name(&view, member.id).as_bytes());
        out.map(0);
    }
    Ok(())
}

fn shards(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = exec.server.view.borrow().clone();
    let members = members(&view);
    let raft_stats = (exec.server.facts)();

    out.array(1);
    out.map(2);
    out.bulk(b"slots");
    out.array(2);
    out.int(0);
    out.int(SLOTS - 1);

    out.bulk(b"nodes");
    out.array(members.len());
    for member in &members {
        let (host, port) = split(&member.announced);
        let is_primary = leader_id(&view) == Some(member.id);
        let follower = raft_stats
            .followers
            .iter()
            .find(|(addr, ..)| *addr == member.announced);
        let offset = follower
            .filter(|_| !is_primary)
            .map_or(raft_stats.applied, |(_, matched, _)| *matched);

        out.map(7);
        out.bulk(b"id");
        out.bulk(node_name(&view, member.id).as_bytes());
        out.bulk(b"tls-port");
        out.int(port);
        out.bulk(b"ip");
        out.bulk(host.as_bytes());
        out.bulk(b"endpoint");
        out.bulk(host.as_bytes());
        out.bulk(b"role");
        out.bulk(if is_primary { b"master" } else { b"replica" });
        out.bulk(b"replication-offset");
        out.int(offset as i64);
        out.bulk(b"health");
        out.bulk(if is_unreachable(exec, &raft_stats, member) {
            b"fail"
        } else {
            b"online"
        });
    }
    Ok(())
}

/// Formats a member's line of CLUSTER NODES, without the trailing newline.
fn node_line(view: &ClusterView, member: &Peer, is_unreachable: bool) -> String {
    let (host, port) = split(&member.announced);
    let is_primary = leader_id(view) == Some(member.id);
    let myself = if member.id == view.node_id {
        "myself,"
    } else {
        ""
    };
    let (role, primary_name) = if is_primary {
        ("master", "-".to_string())
    } else {
        let primary_name = leader_id(view).map_or("-".into(), |id| node_name(view, id));
        ("slave", primary_name)
    };
    let (fail, link) = if is_unreachable {
        (",fail", "disconnected")
    } else {
        ("", "connected")
    };
    let slots = if is_primary {
        format!(" 0-{}", SLOTS - 1)
    } else {
        String::new()
    };

    format!(
        "{} {host}:{port}@{port} {myself}{role}{fail} {primary_name} 0 0 {} {link}{slots}",
        node_name(view, member.id),
        view.term
    )
}

fn nodes(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = exec.server.view.borrow().clone();
    let raft_stats = (exec.server.facts)();
    let text: String = members(&view)
        .iter()
        .map(|m| node_line(&view, m, is_unreachable(exec, &raft_stats, m)) + "\n")
        .collect();
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn replicas(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let view = exec.server.view.borrow().clone();
    let raft_stats = (exec.server.facts)();
    let id = member_named(&view, args[2])?;
    if leader_id(&view) != Some(id) {
        return Err(CommandError::new("ERR The specified node is not a master"));
    }

    let others: Vec<Peer> = members(&view).into_iter().filter(|m| m.id != id).collect();
    out.array(others.len());
    others.iter().for_each(|m| {
        out.bulk(node_line(&view, m, is_unreachable(exec, &raft_stats, m)).as_bytes())
    });
    Ok(())
}

fn member_named(view: &ClusterView, name: &[u8]) -> Result<u64, CommandError> {
    view.members
        .iter()
        .find(|m| node_name(view, m.id).as_bytes() == name)
        .map(|m| m.id)
        .ok_or_else(|| CommandError::text(format!("ERR Unknown node {}", quoted(name))))
}

fn keyslot(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.int(slot::of(args[2]).into());
    Ok(())
}

fn slot_of_number(n: i64, error: CommandError) -> Result<u16, CommandError> {
    match n {
        0..SLOTS => Ok(n as u16),
        _ => Err(error),
    }
}

/// Returns up to `max` keys of a hash slot. This scans every key, because there is no index by
/// slot.
fn keys_in_slot(exec: &mut Exec<'_>, slot: u16, max: usize) -> Vec<Vec<u8>> {
    let mut ctx = exec.core.ctx(0);
    ctx.look_at_all();
    let now = ctx.now;
    let wait = ctx.wait;

    let keys = ctx
        .ks
        .keys(0)
        .filter(|e| !e.expired(now) && slot::of(e.name()) == slot)
        .map(|e| e.name().to_vec())
        .take(max)
        .collect();
    exec.wait = exec.wait.max(wait);
    keys
}

fn countkeysinslot(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let slot = slot_of_number(int(args[2])?, CommandError::new("ERR Invalid slot"))?;
    out.len_int(keys_in_slot(exec, slot, usize::MAX).len());
    Ok(())
}

fn getkeysinslot(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    const INVALID: CommandError = CommandError::new("ERR Invalid slot or number of keys");
    let slot = int(args[2])?;
    let max = int(args[3])?;
    let slot = slot_of_number(slot, INVALID)?;
    let max = usize::try_from(max).map_err(|_| INVALID)?;

    let keys = keys_in_slot(exec, slot, max);
    out.array(keys.len());
    keys.iter().for_each(|key| out.bulk(key));
    Ok(())
}

fn myid(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = exec.server.view.borrow().clone();
    out.bulk(node_name(&view, view.node_id).as_bytes());
    Ok(())
}

fn myshardid(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.bulk(shard_name(&exec.server.view.borrow()).as_bytes());
    Ok(())
}

/// Handles CLUSTER LINKS. The list is always empty, because Pontoon has no cluster bus.
fn links(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.array(0);
    Ok(())
}

fn count_failure_reports(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    member_named(&exec.server.view.borrow(), args[2])?;
    out.int(0);
    Ok(())
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "CLUSTER",
        &[
            ("COUNTKEYSINSLOT <slot>", "Count the keys in a slot."),
            (
                "GETKEYSINSLOT <slot> <count>",
                "List up to <count> keys of a slot.",
            ),
            ("INFO", "Show the state of the cluster."),
            ("KEYSLOT <key>", "Show the hash slot of a key."),
            ("LINKS", "Always empty: there is no cluster bus."),
            ("MYID", "Show the ID of this node."),
            ("MYSHARDID", "Show the ID of the shard."),
            ("NODES", "List the nodes, one per line."),
            ("REPLICAS <node-id>", "List the standbys."),
            ("SHARDS", "Show the shard and its nodes."),
            ("SLOTS", "Show which nodes serve the slots."),
        ],
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::testing::{Shell, TestNode, server_with_raft_stats};

    #[test]
    fn names_are_40_digits_and_differ() {
        let view = ClusterView {
            cluster_id: "c".into(),
            ..ClusterView::default()
        };
        let names = [node_name(&view, 1), node_name(&view, 2), shard_name(&view)];
        assert!(names.iter().all(|n| n.len() == 40));
        assert!(names[0] != names[1] && names[1] != names[2]);
        assert_eq!(node_name(&view, 1), names[0]);
    }

    #[test]
    fn splits_host_and_port() {
        assert_eq!(split("[::1]:70"), ("::1", 70));
        assert_eq!(split("host:6379"), ("host", 6379));
    }

    #[test]
    fn an_unreachable_standby_is_not_offered_for_reads() {
        for reachable in [true, false] {
            let raft_stats = move || RaftStats {
                followers: vec![("10.0.0.2:6379".into(), 7, reachable)],
                ..RaftStats::default()
            };
            let server = server_with_raft_stats(|out| out.redirect = true, Arc::new(raft_stats));
            let mut shell = Shell::of(&server);

            let slots = shell.run("cluster slots");
            assert_eq!(slots.contains("\"10.0.0.2\""), reachable, "{slots}");
            let shards = shell.run("cluster shards");
            assert_eq!(shards.contains("\"fail\""), !reachable, "{shards}");
            let nodes = shell.text("cluster nodes");
            assert_eq!(nodes.contains(" slave,fail "), !reachable, "{nodes}");

            // Monitoring tools detect a lost standby by a drop in `connected_slaves`.
            let count = shell.info("replication", "connected_slaves");
            assert_eq!(count, u8::from(reachable).to_string());
        }
    }

    #[test]
    fn cluster_slots_fails_without_a_primary() {
        let node = TestNode::new(false);
        node.server.live.redirect.store(true, Relaxed);
        let mut shell = Shell::of(&node.server);
        assert_eq!(
            shell.run("cluster slots"),
            format!("-{}", NO_MASTER.as_str())
        );
    }
}
