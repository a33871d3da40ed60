//! The CLUSTER command. A service with shards, or in redirect mode, appears as a Redis cluster; see
//! `topology`. Otherwise CLUSTER fails as it does on a standalone Redis.

mod topology;

use std::ops::RangeInclusive;

use pontoon_engine::command::args::int;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_keyspace::shard::is_hidden;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::slot;

use self::topology::{Node, Shard, Topology};
use crate::dispatch::{Exec, Handler};
use crate::endpoints::split;

const SLOTS: i64 = 16384;

const DISABLED: CommandError = CommandError::new("ERR This instance has cluster support disabled");
const SINGLE_SHARD: CommandError = CommandError::new(
    "ERR the cluster has a single shard; use pontoon admin to change its members",
);
const MANAGED_SHARDS: CommandError = CommandError::new(
    "ERR Pontoon assigns the slots itself; use pontoon admin to change the members of a shard",
);
/// The reply to CLUSTER SLOTS while no primary is known. It is an error because drivers retry after
/// an error, whereas an empty slot list makes some of them forget all nodes permanently.
const NO_MASTER: CommandError =
    CommandError::new("CLUSTERDOWN no primary is known at this moment: try again");

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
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

fn if_enabled(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    run: Handler,
) -> Result<(), CommandError> {
    if crate::shards::speaks_cluster(exec.server, exec.session) {
        run(exec, args, out)
    } else {
        Err(DISABLED)
    }
}

fn refuse(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if_enabled(exec, args, out, |exec, _, _| match exec.server.shards() {
        Some(_) => Err(MANAGED_SHARDS),
        None => Err(SINGLE_SHARD),
    })
}

fn info(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let topology = Topology::of(exec);
    let shards = &topology.shards;
    // Drivers refuse to use a cluster in the state `fail`, so other shards do not affect it.
    let state = if topology.own_shard().is_available {
        "ok"
    } else {
        "fail"
    };
    let available = shards.iter().filter(|shard| shard.is_available);
    let ok = available
        .flat_map(|shard| &shard.slots)
        .map(|range| range.len() as i64)
        .sum::<i64>();

    let text = format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\ncluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
        SLOTS - ok,
        topology.nodes().count(),
        shards
            .iter()
            .filter(|shard| !shard.slots.is_empty())
            .count(),
        epoch = topology.epoch,
    );
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn slots(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let topology = Topology::of(exec);
    if topology.own_shard().primary().is_none() {
        return Err(NO_MASTER);
    }

    let shards = topology.shards.iter();
    let mut ranges: Vec<_> = shards
        .flat_map(|shard| shard.slots.iter().map(move |range| (range, shard)))
        .collect();
    ranges.sort_by_key(|(range, _)| range.start());

    out.array(ranges.len());
    for (range, shard) in ranges {
        // Leave out unreachable nodes: drivers read from every listed node, and some wait until
        // they are connected to all of them.
        let reachable = || shard.nodes.iter().filter(|node| !node.is_unreachable);
        out.array(2 + reachable().count());
        write_range(range, out);

        for node in reachable() {
            let (host, port) = split(&node.address);
            out.array(4);
            out.bulk(host.as_bytes());
            out.int(port);
            out.bulk(node.name.as_bytes());
            out.map(0);
        }
    }
    Ok(())
}

fn write_range(range: &RangeInclusive<u16>, out: &mut ReplyBuffer) {
    out.int((*range.start()).into());
    out.int((*range.end()).into());
}

fn shards(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let topology = Topology::of(exec);
    out.array(topology.shards.len());
    for shard in &topology.shards {
        out.map(2);
        out.bulk(b"slots");
        out.array(2 * shard.slots.len());
        shard.slots.iter().for_each(|range| write_range(range, out));

        out.bulk(b"nodes");
        out.array(shard.nodes.len());
        shard.nodes.iter().for_each(|node| write_node(node, out));
    }
    Ok(())
}

/// Writes a node as CLUSTER SHARDS describes it.
fn write_node(node: &Node, out: &mut ReplyBuffer) {
    let (host, port) = split(&node.address);
    out.map(7);
    out.bulk(b"id");
    out.bulk(node.name.as_bytes());
    out.bulk(b"tls-port");
    out.int(port);
    out.bulk(b"ip");
    out.bulk(host.as_bytes());
    out.bulk(b"endpoint");
    out.bulk(host.as_bytes());
    out.bulk(b"role");
    out.bulk(if node.is_primary {
        b"master"
    } else {
        b"replica"
    });
    out.bulk(b"replication-offset");
    out.int(node.offset as i64);
    out.bulk(b"health");
    out.bulk(if node.is_unreachable {
        b"fail"
    } else {
        b"online"
    });
}

/// Formats a node's line of CLUSTER NODES, without the trailing newline.
fn node_line(topology: &Topology, shard: &Shard, node: &Node) -> String {
    let (host, port) = split(&node.address);
    let myself = if node.name == topology.own_name {
        "myself,"
    } else {
        ""
    };
    let (role, primary_name, slots) = if node.is_primary {
        (
            "master",
            "-",
            shard
                .slots
                .iter()
                .map(|range| format!(" {}-{}", range.start(), range.end()))
                .collect(),
        )
    } else {
        let primary_name = shard.primary().map_or("-", |primary| &primary.name);
        ("slave", primary_name, String::new())
    };
    let (fail, link) = if node.is_unreachable {
        (",fail", "disconnected")
    } else {
        ("", "connected")
    };

    format!(
        "{} {host}:{port}@{port} {myself}{role}{fail} {primary_name} 0 0 {} {link}{slots}",
        node.name, topology.epoch
    )
}

fn nodes(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let topology = Topology::of(exec);
    let line = |(shard, node)| node_line(&topology, shard, node) + "\n";
    let text: String = topology.nodes().map(line).collect();
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn replicas(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let topology = Topology::of(exec);
    let (shard, node) = node_named(&topology, args[2])?;
    if !node.is_primary {
        return Err(CommandError::new("ERR The specified node is not a master"));
    }

    out.array(shard.nodes.len() - 1);
    for replica in &shard.nodes[1..] {
        out.bulk(node_line(&topology, shard, replica).as_bytes());
    }
    Ok(())
}

fn node_named<'a>(
    topology: &'a Topology,
    name: &[u8],
) -> Result<(&'a Shard, &'a Node), CommandError> {
    let found = topology
        .nodes()
        .find(|(_, node)| node.name.as_bytes() == name);
    found.ok_or_else(|| CommandError::text(format!("ERR Unknown node {}", quoted(name))))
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

/// Returns up to `max` keys of a hash slot in the selected database. This scans every key, because
/// there is no index by slot.
fn keys_in_slot(exec: &mut Exec<'_>, slot: u16, max: usize) -> Vec<Vec<u8>> {
    let mut ctx = exec.core.ctx(exec.session.db);
    ctx.look_at_all();
    let now = ctx.now;
    let wait = ctx.wait;

    let keys = ctx
        .ks
        .keys(ctx.db)
        .filter(|e| !e.expired(now) && slot::of(e.name()) == slot && !is_hidden(ctx.ks, e.name()))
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
    out.bulk(Topology::of(exec).own_name.as_bytes());
    Ok(())
}

fn myshardid(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.bulk(Topology::of(exec).own_shard().name.as_bytes());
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
    node_named(&Topology::of(exec), args[2])?;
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
            ("SHARDS", "Show the shards and their nodes."),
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
    use crate::RaftStats;
    use crate::testing::{Shell, TestNode, server_with_raft_stats};

    #[test]
    fn names_are_40_digits_and_differ() {
        let mut shell = Shell::of(&crate::testing::server(|options| options.redirect = true));
        let nodes = shell.text("cluster nodes");
        let shard = shell.text("cluster myshardid");
        let first_words = nodes.lines().filter_map(|line| line.split(' ').next());
        let names: Vec<&str> = first_words.chain([shard.as_str()]).collect();
        assert!(names.iter().all(|n| n.len() == 40));
        assert!(names[0] != names[1] && names[1] != names[2]);
        assert_eq!(shell.text("cluster myid"), names[0]);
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
