//! Single faults, each injected into a healthy cluster under load.
//!
//! Each fault resumes any process that it paused. It also reports whether it had its intended
//! effect, such as interrupting a write or causing a failover. A run fails if one of its faults
//! never had that effect.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::client::{Client, request};
use crate::cluster::{Cluster, Node, has_exited, signal, wait_for};
use crate::disk::Disks;
use crate::load::{Shared, value_of};
use crate::model::{Op, Reply};

/// How long the service may take to recover from a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of connections on which reads are sent to a paused leader, to detect stale replies.
const PROBES: usize = 4;

/// The kinds of single fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    KillLeader,
    KillStandby,
    KillAll,
    PauseShort,
    PauseLong,
    PauseLease,
    HoldAndKill,
    HoldAndDepose,
    Transfer,
    CutLeader,
    CutAll,
    CutAny,
    Fill,
}

impl Fault {
    pub(crate) fn inject(self, injector: &mut FaultInjector<'_>) -> anyhow::Result<FaultReport> {
        let mut ms =
            |range: std::ops::Range<u64>| Duration::from_millis(injector.rng.random_range(range));
        match self {
            Fault::KillLeader => injector.kill_leader(),
            Fault::KillStandby => injector.kill_standby(),
            Fault::KillAll => injector.kill_all(),
            Fault::PauseShort => {
                let length = ms(500..900);
                injector.pause_leader(length)
            }
            Fault::PauseLong => {
                let length = ms(2000..10_000);
                injector.pause_leader(length)
            }
            Fault::PauseLease => {
                // Most pauses are just long enough for the leader's lease to expire and for another
                // node to be elected.
                let length = match injector.rng.random_range(0..20) {
                    0 => 8000..30_000,
                    1..4 => 4000..8000,
                    4 => 500..1500,
                    _ => 1500..4000,
                };
                let length = Duration::from_millis(injector.rng.random_range(length));
                injector.pause_leader(length)
            }
            Fault::HoldAndKill => injector.hold_uncommitted(true),
            Fault::HoldAndDepose => injector.hold_uncommitted(false),
            Fault::Transfer => injector.transfer(),
            Fault::CutLeader => injector.cut_power(Victims::Leader),
            Fault::CutAll => injector.cut_power(Victims::All),
            Fault::CutAny => injector.cut_power(Victims::Any),
            Fault::Fill => injector.fill_disks(),
        }
    }

    pub(crate) fn needs_disks(self) -> bool {
        matches!(
            self,
            Fault::CutLeader | Fault::CutAll | Fault::CutAny | Fault::Fill
        )
    }
}

/// The result of injecting one fault.
#[derive(Debug)]
pub(crate) struct FaultReport {
    pub description: String,
    /// Whether the fault had its intended effect.
    pub effective: bool,
    /// The number of affected nodes for a disk fault, and otherwise 1.
    pub victims: usize,
    /// The number of writes that were in flight at the time of the fault.
    pub in_flight: usize,
    /// Whether a different node was the leader after the fault.
    pub leader_changed: bool,
    /// The nanoseconds from the fault until a write that was sent after it was acknowledged. `None`
    /// for faults that do not measure this.
    pub gap: Option<u64>,
    /// The longest time without an acknowledged write since the fault, in nanoseconds.
    pub longest_outage: u64,
}

/// The nodes whose disks lose power.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victims {
    Leader,
    All,
    /// One, two or all nodes, chosen at random.
    Any,
}

/// Injects single faults into a cluster under load.
pub(crate) struct FaultInjector<'a> {
    pub cluster: &'a Cluster,
    pub load: &'a Shared,
    pub disks: Option<&'a Disks>,
    pub rng: StdRng,
}

fn pid_of(node: &Node) -> anyhow::Result<u32> {
    node.pid
        .with_context(|| format!("node {} does not run", node.id))
}

impl FaultInjector<'_> {
    /// Waits until the cluster is healthy, and returns its primary and the other nodes.
    fn healthy_nodes(&self) -> anyhow::Result<(Node, Vec<Node>)> {
        let nodes = self.cluster.wait_healthy()?;
        let (primary, standbys): (Vec<Node>, Vec<Node>) =
            nodes.into_iter().partition(|n| n.role == "primary");
        let primary = primary.into_iter().next().context("a primary")?;
        Ok((primary, standbys))
    }

    /// Waits until at least one write is awaiting its reply, and returns the number of such writes.
    fn in_flight(&self) -> anyhow::Result<usize> {
        wait_for("a write in flight", RECOVERY_TIMEOUT, || {
            Some(self.load.in_flight()).filter(|n| *n > 0)
        })
    }

    /// Kills the leader with SIGKILL.
    pub(crate) fn kill_leader(&mut self) -> anyhow::Result<FaultReport> {
        let (leader, _) = self.healthy_nodes()?;
        let pid = pid_of(&leader)?;

        let in_flight = self.in_flight()?;
        let injected_at = self.load.clock.now();
        signal(pid, Signal::KILL);
        let next = self.cluster.wait_other_primary(&leader, RECOVERY_TIMEOUT)?;
        let acked = self.load.wait_ack_after(injected_at, RECOVERY_TIMEOUT)?;

        Ok(FaultReport {
            description: format!("kill of the leader, node {}", leader.id),
            effective: in_flight > 0,
            victims: 1,
            in_flight,
            leader_changed: next.id != leader.id,
            gap: Some(acked - injected_at),
            longest_outage: self.load.longest_outage(injected_at),
        })
    }

    /// Kills a standby. Writes must continue meanwhile.
    pub(crate) fn kill_standby(&mut self) -> anyhow::Result<FaultReport> {
        let (leader, standbys) = self.healthy_nodes()?;
        let victim = &standbys[self.rng.random_range(0..standbys.len())];
        let pid = pid_of(victim)?;

        let in_flight = self.in_flight()?;
        let injected_at = self.load.clock.now();
        signal(pid, Signal::KILL);
        let acked = self.load.wait_ack_after(injected_at, RECOVERY_TIMEOUT)?;

        // The supervisor updates `service.json` shortly after the restart.
        let restarted = wait_for("a new process of the standby", RECOVERY_TIMEOUT, || {
            let nodes = self.cluster.service().ok()?.nodes;
            let mut entries = nodes.iter().filter(|n| n.id == victim.id);
            entries
                .any(|n| n.pid.is_some() && n.pid != victim.pid)
                .then_some(())
        })
        .is_ok();
        let (after, _) = self.healthy_nodes()?;

        Ok(FaultReport {
            description: format!("kill of a standby, node {}", victim.id),
            effective: restarted,
            victims: 1,
            in_flight,
            leader_changed: after.id != leader.id,
            gap: Some(acked - injected_at),
            longest_outage: self.load.longest_outage(injected_at),
        })
    }

    /// Kills all nodes at once.
    pub(crate) fn kill_all(&mut self) -> anyhow::Result<FaultReport> {
        let (leader, standbys) = self.healthy_nodes()?;
        let in_flight = self.in_flight()?;
        let injected_at = self.load.clock.now();
        for node in standbys.iter().chain([&leader]) {
            signal(pid_of(node)?, Signal::KILL);
        }

        let next = self.cluster.wait_other_primary(&leader, RECOVERY_TIMEOUT)?;
        let acked = self.load.wait_ack_after(injected_at, RECOVERY_TIMEOUT)?;
        self.healthy_nodes()?;
        let now = self.cluster.service()?.nodes;
        let old: Vec<Option<u32>> = standbys.iter().chain([&leader]).map(|n| n.pid).collect();

        Ok(FaultReport {
            description: "kill of all nodes".into(),
            effective: in_flight > 0 && now.iter().all(|n| !old.contains(&n.pid)),
            victims: 1,
            in_flight,
            leader_changed: next.id != leader.id,
            gap: Some(acked - injected_at),
            longest_outage: self.load.longest_outage(injected_at),
        })
    }

    /// Pauses the leader with SIGSTOP. Once a new leader has acknowledged writes, sends reads to
    /// the paused node and resumes it. The old leader must not answer those reads with stale data.
    pub(crate) fn pause_leader(&mut self, length: Duration) -> anyhow::Result<FaultReport> {
        let (leader, _) = self.healthy_nodes()?;
        let pid = pid_of(&leader)?;
        let target = self.cluster.direct()?;
        let (_, target) = target
            .iter()
            .find(|(id, _)| *id == leader.id)
            .context("an address")?;
        let probes = (0..PROBES).map(|_| Client::connect(target, Duration::from_secs(3)));
        let mut probes = probes.collect::<anyhow::Result<Vec<_>>>()?;

        let in_flight = self.in_flight()?;
        let injected_at = self.load.clock.now();
        signal(pid, Signal::STOP);

        // Wait until a successor has acknowledged writes, or until the pause is over.
        let next = self.cluster.wait_other_primary(&leader, length).ok();
        let mut was_superseded = false;
        if next.is_some() {
            let now = self.load.clock.now();
            was_superseded = self.load.wait_ack_after(now, RECOVERY_TIMEOUT).is_ok();
            let rest =
                length.saturating_sub(Duration::from_nanos(self.load.clock.now() - injected_at));
            // Give the clients time to overwrite more keys at the new leader. Each overwritten key
            // is another chance to detect a stale read.
            std::thread::sleep(rest.max(Duration::from_millis(300)));
        }

        let sent_probes = self.send_probes(&mut probes);
        signal(pid, Signal::CONT);
        // The test could detect a stale read only if one of the keys that were read at the old
        // leader was overwritten during the pause.
        was_superseded &= sent_probes.iter().any(|(_, keys, call)| {
            let mut operations = keys.iter().flat_map(|k| k.history());
            operations.any(|o| {
                o.op != Op::Get && o.reply.is_some() && o.call > injected_at && o.end < *call
            })
        });
        let answered = self.receive_probes(probes, sent_probes);
        self.load.wait_ack_after(injected_at, RECOVERY_TIMEOUT)?;

        // A pause that is longer than the lease must cause a failover, or it tested nothing.
        let long = length >= Duration::from_secs(2);
        Ok(FaultReport {
            description: format!(
                "pause of the leader, node {}, for {} ms; {answered} reads were answered when it woke",
                leader.id,
                length.as_millis()
            ),
            effective: !long || was_superseded,
            victims: 1,
            in_flight,
            leader_changed: was_superseded && next.is_some_and(|n| n.id != leader.id),
            gap: self
                .load
                .first_ack_sent_after(injected_at)
                .map(|t| t - injected_at),
            longest_outage: self.load.longest_outage(injected_at),
        })
    }

    /// Sends a read of every key that is currently under load on each connection, without waiting
    /// for replies. Returns each connection's index, the keys and the send time.
    fn send_probes(
        &self,
        probes: &mut [Client],
    ) -> Vec<(usize, Vec<std::sync::Arc<crate::history::TrackedKey>>, u64)> {
        let mut sent_probes = Vec::new();
        for (i, probe) in probes.iter_mut().enumerate() {
            let keys = self.load.keys.live();
            let gets: Vec<_> = keys.iter().map(|k| k.get()).collect();
            let call = self.load.clock.now();
            if probe.send(&gets).is_ok() {
                sent_probes.push((i, keys, call));
            }
        }
        sent_probes
    }

    /// Receives the replies to the reads of `send_probes` and records them in the keys' histories.
    /// Returns the number of reads that succeeded.
    fn receive_probes(
        &self,
        mut probes: Vec<Client>,
        sent_probes: Vec<(usize, Vec<std::sync::Arc<crate::history::TrackedKey>>, u64)>,
    ) -> usize {
        let mut answered = 0;
        for (i, keys, call) in sent_probes {
            for key in keys {
                let Ok(reply) = probes[i].receive() else {
                    break;
                };
                let end = self.load.clock.now();
                if let Some(value) = value_of(reply) {
                    key.record(100 + i, Op::Get, Some(Reply::Read(value)), call, end);
                    answered += 1;
                }
            }
        }
        answered
    }

    /// Pauses both standbys until the leader has uncommitted writes. Then kills the leader if
    /// `kill` is true, and otherwise pauses it until the standbys have elected a successor.
    pub(crate) fn hold_uncommitted(&mut self, kill: bool) -> anyhow::Result<FaultReport> {
        let (leader, standbys) = self.healthy_nodes()?;
        let pid = pid_of(&leader)?;
        let target = self.cluster.direct()?;
        let (_, target) = target
            .iter()
            .find(|(id, _)| *id == leader.id)
            .context("an address")?;
        let mut client = Client::connect(target, Duration::from_secs(20))?;

        self.in_flight()?;
        let injected_at = self.load.clock.now();
        for node in &standbys {
            signal(pid_of(node)?, Signal::STOP);
        }
        let uncommitted = wait_for("uncommitted writes at the leader", RECOVERY_TIMEOUT, || {
            let status = self
                .cluster
                .admin(&["status", "--timeout-ms", "400"])
                .ok()?;
            let nodes = status["nodes"].as_array()?;
            let node = nodes.iter().find(|n| n["id"] == leader.id)?;
            let lag = node["last_log"].as_u64()? - node["committed"].as_u64()?;
            (lag > 0 && self.load.in_flight() > 0).then_some(lag)
        });

        // Send writes that the leader executes in memory but cannot commit while the standbys are
        // paused. It must roll them back if it loses leadership.
        let keys = self.load.keys.live();
        let registers = keys
            .iter()
            .filter(|k| k.kind == crate::history::Kind::Register);
        let ahead: Vec<_> = registers
            .map(|k| {
                (
                    k.clone(),
                    format!("ahead.{}", self.rng.random::<u32>()).into_bytes(),
                )
            })
            .collect();
        let sets: Vec<_> = ahead
            .iter()
            .map(|(k, v)| request([b"SET", k.name.as_bytes(), v]))
            .collect();
        let call = self.load.clock.now();
        let sent = client.send(&sets).is_ok();
        std::thread::sleep(Duration::from_millis(50));

        let in_flight = self.load.in_flight();
        signal(pid, if kill { Signal::KILL } else { Signal::STOP });
        for node in &standbys {
            signal(pid_of(node)?, Signal::CONT);
        }
        let next = self.cluster.wait_other_primary(&leader, RECOVERY_TIMEOUT);
        let now = self.load.clock.now();
        let acked = self.load.wait_ack_after(now, RECOVERY_TIMEOUT);
        signal(pid, Signal::CONT);
        let uncommitted = uncommitted?;
        let (next, _) = (next?, acked?);

        for (key, value) in ahead {
            let reply = client.receive().ok();
            let end = self.load.clock.now();
            let done =
                (reply == Some(pontoon_resp::Value::Simple("OK".into()))).then_some(Reply::Done);
            key.record(110, Op::Set(value), done, call, end);
        }

        Ok(FaultReport {
            description: format!(
                "{} of the leader, node {}, which held {uncommitted} uncommitted entries",
                if kill { "kill" } else { "deposition" },
                leader.id
            ),
            // A killed leader may restart and win the election, because it has the longest log.
            effective: sent && in_flight > 0 && (kill || next.id != leader.id),
            victims: 1,
            in_flight,
            leader_changed: next.id != leader.id,
            gap: self
                .load
                .first_ack_sent_after(injected_at)
                .map(|t| t - injected_at),
            longest_outage: self.load.longest_outage(injected_at),
        })
    }

    /// Transfers leadership to a random standby.
    pub(crate) fn transfer(&mut self) -> anyhow::Result<FaultReport> {
        let (leader, standbys) = self.healthy_nodes()?;
        let to = &standbys[self.rng.random_range(0..standbys.len())];

        let in_flight = self.in_flight()?;
        let injected_at = self.load.clock.now();
        let id = to.id.to_string();
        let next = match self.cluster.admin(&["transfer", "--to", &id]) {
            Ok(_) => self.cluster.wait_other_primary(&leader, RECOVERY_TIMEOUT)?,
            // On a busy machine the target may lag for too long, or another voter may win. The
            // fault then counts as ineffective.
            Err(_) => self.healthy_nodes()?.0,
        };
        self.load
            .wait_ack_after(self.load.clock.now(), RECOVERY_TIMEOUT)?;

        Ok(FaultReport {
            description: format!("transfer from node {} to node {id}", leader.id),
            effective: next.id == to.id,
            victims: 1,
            in_flight,
            leader_changed: next.id != leader.id,
            gap: None,
            longest_outage: self.load.longest_outage(injected_at),
        })
    }

    /// Cuts the power of some nodes' disks, which loses unsynced data, and kills those nodes.
    pub(crate) fn cut_power(&mut self, which: Victims) -> anyhow::Result<FaultReport> {
        use rand::seq::SliceRandom;
        let disks = self.disks.context("disks")?;
        let (leader, standbys) = self.healthy_nodes()?;
        let mut victims = vec![leader.clone()];
        if which != Victims::Leader {
            victims.extend(standbys);
        }
        if which == Victims::Any {
            victims.shuffle(&mut self.rng);
            victims.truncate(self.rng.random_range(1..=3));
        }

        let leader_dies = victims.iter().any(|n| n.id == leader.id);
        let ids: Vec<u64> = victims.iter().map(|n| n.id).collect();
        let pids = victims
            .iter()
            .map(pid_of)
            .collect::<anyhow::Result<Vec<_>>>()?;

        let in_flight = self.in_flight()?;
        let flag = match which {
            // This fault must expose a missing sync, and flag 1 would flush the write caches.
            Victims::All if disks.have_write_caches() => 2,
            _ => self.rng.random_range(1..=2),
        };
        // Keep the supervisor from restarting the nodes before their disks are remounted.
        signal(self.cluster.supervisor(), Signal::STOP);
        let injected_at = self.load.clock.now();
        let cut = disks.cut(&ids, flag);
        for pid in &pids {
            signal(*pid, Signal::KILL);
        }
        let killed_at = self.load.clock.now();

        let remounted = wait_for("the end of the nodes", RECOVERY_TIMEOUT, || {
            pids.iter().all(|p| has_exited(*p)).then_some(())
        })
        .and_then(|()| {
            let restored = ids.iter().map(|id| disks.restore(*id));
            restored.collect::<anyhow::Result<Vec<bool>>>()
        });
        signal(self.cluster.supervisor(), Signal::CONT);
        cut?;
        let lost = remounted?.into_iter().all(|lost| lost);

        let mut leader_changed = false;
        if leader_dies {
            let next = self.cluster.wait_other_primary(&leader, RECOVERY_TIMEOUT)?;
            ensure!(next.pid != leader.pid, "a node lives whose disk is gone");
            leader_changed = next.id != leader.id;
        }
        self.load.wait_ack_after(killed_at, RECOVERY_TIMEOUT)?;

        Ok(FaultReport {
            description: format!("power cut at nodes {ids:?} (flag {flag})"),
            effective: in_flight > 0 && lost,
            victims: ids.len(),
            in_flight,
            leader_changed,
            gap: None,
            longest_outage: self.load.longest_outage(injected_at),
        })
    }

    /// Fills the disks of the leader, of all nodes or of a standby. A leader that alone is full
    /// must hand over. If all are full, it must refuse writes that add data, but still serve reads
    /// and deletes. No node may exit, and writes must resume when space is freed.
    pub(crate) fn fill_disks(&mut self) -> anyhow::Result<FaultReport> {
        let disks = self.disks.context("disks")?;
        let (leader, standbys) = self.healthy_nodes()?;
        let everyone = standbys.iter().chain([&leader]);
        let (whose, ids): (_, Vec<u64>) = match self.rng.random_range(0..3) {
            0 => ("the leader", vec![leader.id]),
            1 => ("all nodes", everyone.clone().map(|n| n.id).collect()),
            _ => ("a standby", vec![standbys[0].id]),
        };
        let includes_leader = ids.contains(&leader.id);

        let mut client = Client::connect(&self.cluster.endpoint()?, RECOVERY_TIMEOUT)?;
        let mut call = |words: &[&[u8]]| {
            let words = words.iter().map(|w| w.to_vec()).collect();
            anyhow::Ok(client.call(&[words])?.remove(0))
        };
        let name = format!("{}.full", self.load.prefix);
        let key = name.as_bytes();
        call(&[b"SET", key, b"1"])?;

        let in_flight = self.in_flight()?;
        let injected_at = self.load.clock.now();
        ids.iter().try_for_each(|id| disks.fill(*id))?;
        let effective = if ids == [leader.id] {
            let next = self.cluster.wait_other_primary(&leader, RECOVERY_TIMEOUT)?;
            let switched_at = self.load.clock.now();
            self.load.wait_ack_after(switched_at, RECOVERY_TIMEOUT)?;
            next.id != leader.id
        } else if includes_leader {
            wait_for("a refusal for want of room", RECOVERY_TIMEOUT, || {
                let reply = call(&[b"APPEND", key, b"x"]).ok()?;
                let error = reply.as_error()?;
                error
                    .starts_with("MISCONF the disk is nearly full")
                    .then_some(())
            })?;
            let read = call(&[b"GET", key])?;
            ensure!(read.as_error().is_none(), "a read was refused: {read:?}");
            let deleted = call(&[b"DEL", key])?;
            deleted == pontoon_resp::Value::Int(1)
        } else {
            wait_for("a standby without room", RECOVERY_TIMEOUT, || {
                // Fill the disk again, because the node frees space by deleting its ballast file.
                disks.fill(ids[0]).ok()?;
                let status = self.cluster.admin(&["status"]).ok()?;
                let nodes = status["nodes"].as_array()?;
                let node = nodes.iter().find(|n| n["id"] == ids[0])?;
                (node["state"] == "disk full").then_some(())
            })?;
            let full = self.load.clock.now();
            self.load.wait_ack_after(full, RECOVERY_TIMEOUT).is_ok()
        };

        ids.iter().try_for_each(|id| disks.empty(*id))?;
        let freed_at = self.load.clock.now();
        self.load.wait_ack_after(freed_at, RECOVERY_TIMEOUT)?;

        let (after, standbys_after) = self.healthy_nodes()?;
        let pids = |nodes: &mut dyn Iterator<Item = &Node>| {
            nodes
                .map(|n| (n.id, n.pid))
                .collect::<std::collections::BTreeMap<_, _>>()
        };
        let none_restarted =
            pids(&mut everyone.clone()) == pids(&mut standbys_after.iter().chain([&after]));
        Ok(FaultReport {
            description: format!("the disks of {whose} were full"),
            effective: effective && none_restarted,
            victims: ids.len(),
            in_flight,
            leader_changed: after.id != leader.id,
            gap: None,
            longest_outage: self.load.longest_outage(injected_at),
        })
    }
}
