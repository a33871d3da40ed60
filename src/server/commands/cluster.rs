//! The CLUSTER command. In redirect mode the service appears as a cluster with one shard, whose
//! master is the primary. Otherwise it replies like Redis without cluster mode.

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
const FIXED: CommandError = CommandError::new(
    "ERR the cluster has a single shard; use pontoon admin to change its members",
);
/// Told of no slots some drivers forget all nodes for good; told of an error they ask another, or again.
const NO_MASTER: CommandError =
    CommandError::new("CLUSTERDOWN no primary is known at this moment: try again");

pub const COMMANDS: &[(&str, Handler)] = &[
    ("cluster|info", |x, a, o| enabled(x, a, o, info)),
    ("cluster|slots", |x, a, o| enabled(x, a, o, slots)),
    ("cluster|shards", |x, a, o| enabled(x, a, o, shards)),
    ("cluster|nodes", |x, a, o| enabled(x, a, o, nodes)),
    ("cluster|replicas", |x, a, o| enabled(x, a, o, replicas)),
    ("cluster|slaves", |x, a, o| enabled(x, a, o, replicas)),
    ("cluster|keyslot", |x, a, o| enabled(x, a, o, keyslot)),
    ("cluster|countkeysinslot", |x, a, o| {
        enabled(x, a, o, countkeysinslot)
    }),
    ("cluster|getkeysinslot", |x, a, o| {
        enabled(x, a, o, getkeysinslot)
    }),
    ("cluster|myid", |x, a, o| enabled(x, a, o, myid)),
    ("cluster|myshardid", |x, a, o| enabled(x, a, o, myshardid)),
    ("cluster|links", |x, a, o| enabled(x, a, o, links)),
    ("cluster|count-failure-reports", |x, a, o| {
        enabled(x, a, o, count_failure_reports)
    }),
    ("cluster|help", |x, a, o| enabled(x, a, o, help)),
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

/// Subcommands that only read, which cluster clients need.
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

fn enabled(
    x: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    run: Handler,
) -> Result<(), CommandError> {
    if x.server.live.redirects() {
        run(x, args, out)
    } else {
        Err(DISABLED)
    }
}

fn refuse(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    enabled(x, args, out, |_, _, _| Err(FIXED))
}

/// 40 hexadecimal digits that stand for a part of the cluster: the same at every node and at every start.
fn name(cluster_id: &str, part: &str) -> String {
    let hash = Sha256::digest(format!("{cluster_id}/{part}"));
    hex::encode(&hash[..20])
}

fn node_name(view: &ClusterView, id: u64) -> String {
    name(&view.cluster_id, &format!("node {id}"))
}

fn shard_name(view: &ClusterView) -> String {
    name(&view.cluster_id, "shard")
}

/// Host and port of an announced address; an IPv6 address without its brackets, as Redis writes it.
pub fn split(announced: &str) -> (&str, i64) {
    match announced.rsplit_once(':') {
        Some((host, port)) => (
            host.trim_start_matches('[').trim_end_matches(']'),
            port.parse().unwrap_or(0),
        ),
        None => (announced, 0),
    }
}

/// The members, the leader first where one is known.
fn members(view: &ClusterView) -> Vec<Peer> {
    let leads = |p: &Peer| view.leader.as_ref().is_some_and(|l| l.id == p.id);
    let mut members = view.members.clone();
    members.sort_by_key(|p| (!leads(p), p.id));
    members
}

fn leader_id(view: &ClusterView) -> Option<u64> {
    view.leader.as_ref().map(|l| l.id)
}

/// Whether a member is gone, as far as this node knows: only who leads hears of the others.
fn is_lost(x: &Exec<'_>, facts: &RaftStats, member: &Peer) -> bool {
    let is_silent = |f: &(String, u64, bool)| f.0 == member.announced && !f.2;
    x.leading() && facts.followers.iter().any(is_silent)
}

fn info(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = x.server.view.borrow().clone();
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

fn slots(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = x.server.view.borrow().clone();
    if view.leader.is_none() {
        return Err(NO_MASTER);
    }
    let facts = (x.server.facts)();
    let mut members = members(&view);
    // Drivers read from whom it names, and some wait until they are connected to all.
    members.retain(|member| !is_lost(x, &facts, member));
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

fn shards(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = x.server.view.borrow().clone();
    let members = members(&view);
    let facts = (x.server.facts)();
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
        let leads = leader_id(&view) == Some(member.id);
        let follower = facts.followers.iter().find(|f| f.0 == member.announced);
        let offset = follower.filter(|_| !leads).map_or(facts.applied, |f| f.1);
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
        out.bulk(if leads { b"master" } else { b"replica" });
        out.bulk(b"replication-offset");
        out.int(offset as i64);
        out.bulk(b"health");
        out.bulk(if is_lost(x, &facts, member) {
            b"fail"
        } else {
            b"online"
        });
    }
    Ok(())
}

/// A member's line of CLUSTER NODES, without its line end.
fn line(view: &ClusterView, member: &Peer, is_lost: bool) -> String {
    let (host, port) = split(&member.announced);
    let leads = leader_id(view) == Some(member.id);
    let mine = if member.id == view.node_id {
        "myself,"
    } else {
        ""
    };
    let (role, of) = if leads {
        ("master", "-".to_string())
    } else {
        let of = leader_id(view).map_or("-".into(), |id| node_name(view, id));
        ("slave", of)
    };
    let (fail, link) = if is_lost {
        (",fail", "disconnected")
    } else {
        ("", "connected")
    };
    let slots = if leads {
        format!(" 0-{}", SLOTS - 1)
    } else {
        String::new()
    };
    format!(
        "{} {host}:{port}@{port} {mine}{role}{fail} {of} 0 0 {} {link}{slots}",
        node_name(view, member.id),
        view.term
    )
}

fn nodes(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = x.server.view.borrow().clone();
    let facts = (x.server.facts)();
    let text: String = members(&view)
        .iter()
        .map(|m| line(&view, m, is_lost(x, &facts, m)) + "\n")
        .collect();
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn replicas(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = x.server.view.borrow().clone();
    let facts = (x.server.facts)();
    let asked = member_named(&view, args[2])?;
    if leader_id(&view) != Some(asked) {
        return Err(CommandError::new("ERR The specified node is not a master"));
    }
    let others: Vec<Peer> = members(&view)
        .into_iter()
        .filter(|m| m.id != asked)
        .collect();
    out.array(others.len());
    others
        .iter()
        .for_each(|m| out.bulk(line(&view, m, is_lost(x, &facts, m)).as_bytes()));
    Ok(())
}

fn member_named(view: &ClusterView, wanted: &[u8]) -> Result<u64, CommandError> {
    view.members
        .iter()
        .find(|m| node_name(view, m.id).as_bytes() == wanted)
        .map(|m| m.id)
        .ok_or_else(|| CommandError::text(format!("ERR Unknown node {}", quoted(wanted))))
}

fn keyslot(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.int(slot::of(args[2]).into());
    Ok(())
}

fn slot_of_number(n: i64, otherwise: CommandError) -> Result<u16, CommandError> {
    match n {
        0..SLOTS => Ok(n as u16),
        _ => Err(otherwise),
    }
}

/// The keys of a slot, at most `max`. Looks at every key: slots are not indexed here.
fn keys_of(x: &mut Exec<'_>, wanted: u16, max: usize) -> Vec<Vec<u8>> {
    let mut ctx = x.core.ctx(0);
    ctx.look_at_all();
    let now = ctx.now;
    let wait = ctx.wait;
    let keys = ctx
        .ks
        .keys(0)
        .filter(|e| !e.expired(now) && slot::of(e.name()) == wanted)
        .map(|e| e.name().to_vec())
        .take(max)
        .collect();
    x.wait = x.wait.max(wait);
    keys
}

fn countkeysinslot(
    x: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let wanted = slot_of_number(int(args[2])?, CommandError::new("ERR Invalid slot"))?;
    out.len_int(keys_of(x, wanted, usize::MAX).len());
    Ok(())
}

fn getkeysinslot(
    x: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    const INVALID: CommandError = CommandError::new("ERR Invalid slot or number of keys");
    let wanted = int(args[2])?;
    let max = int(args[3])?;
    let wanted = slot_of_number(wanted, INVALID)?;
    let max = usize::try_from(max).map_err(|_| INVALID)?;
    let keys = keys_of(x, wanted, max);
    out.array(keys.len());
    keys.iter().for_each(|key| out.bulk(key));
    Ok(())
}

fn myid(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let view = x.server.view.borrow().clone();
    out.bulk(node_name(&view, view.node_id).as_bytes());
    Ok(())
}

fn myshardid(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.bulk(shard_name(&x.server.view.borrow()).as_bytes());
    Ok(())
}

/// There is no cluster bus, so no links.
fn links(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.array(0);
    Ok(())
}

fn count_failure_reports(
    x: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    member_named(&x.server.view.borrow(), args[2])?;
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
    use crate::testing::{Shell, server_knowing};
    use crate::tests::World;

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
    fn addresses() {
        assert_eq!(split("[::1]:70"), ("::1", 70));
        assert_eq!(split("host:6379"), ("host", 6379));
    }

    #[test]
    fn a_standby_that_is_gone_is_nobody_to_read_from() {
        for reachable in [true, false] {
            let facts = move || RaftStats {
                followers: vec![("10.0.0.2:6379".into(), 7, reachable)],
                ..RaftStats::default()
            };
            let server = server_knowing(|o| o.redirect = true, Arc::new(facts));
            let mut s = Shell::of(&server);
            let slots = s.run("cluster slots");
            assert_eq!(slots.contains("\"10.0.0.2\""), reachable, "{slots}");
            let shards = s.run("cluster shards");
            assert_eq!(shards.contains("\"fail\""), !reachable, "{shards}");
            let nodes = s.text("cluster nodes");
            assert_eq!(nodes.contains(" slave,fail "), !reachable, "{nodes}");
            // By their number monitoring learns of it, too.
            let count = s.info("replication", "connected_slaves");
            assert_eq!(count, u8::from(reachable).to_string());
        }
    }

    #[test]
    fn while_nobody_leads_drivers_keep_the_nodes_that_they_know() {
        let world = World::new(false);
        world.server.live.redirect.store(true, Relaxed);
        let mut s = Shell::of(&world.server);
        assert_eq!(s.run("cluster slots"), format!("-{}", NO_MASTER.as_str()));
    }
}
