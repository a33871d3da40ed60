//! The faults of a combined-fault run.
//!
//! Each fault cleans up before it returns: it resumes paused processes, removes its iptables rules
//! and resets skewed clocks. A fault that had no effect does not count toward the required number.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rustix::process::Signal;

use pontoon_resp::Value;
use pontoon_server::limits::REPLY_BACKLOG_MAX;

use crate::bit_flips::BitFlip;
use crate::client::{Client, request};
use crate::cluster::{MEMORY_MIB, Node, has_exited, retry, signal, suspend, wait_for};
use crate::combined::{Nemesis, Plan};
use crate::members::{ADMIN_TIMEOUT_MS, repair_membership, replace};
use crate::net::{Cut, Program};
use crate::syscalls::SyscallFault;

/// The offset of a skewed wall clock.
const CLOCK_SKEW_SECONDS: i64 = 3600;
const FLOOD_CONNECTIONS: usize = 200;
/// During a connection flood, one client requests a value of this many bytes `UNREAD_REPLIES` times
/// without reading the replies. The total exceeds all socket buffers on the way.
const LARGE_VALUE_LEN: usize = 256 * 1024;
const UNREAD_REPLIES: usize = 160;
/// How long a node may take to shut down. `pontoon dev` kills it after 20 s.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts to repair the membership.
const REPAIR_RETRY_MS: u64 = 300;
/// How long a node may take to restart with another build.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait after a rolling restart until all running nodes use the new build.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
/// If a node stays reachable for this long after a bit was flipped in its files, the corruption
/// counts as undetected.
const DETECTION_TIME: Duration = Duration::from_secs(20);
/// Maximum total wait for a node to detect a flipped bit. It is longer than `DETECTION_TIME`,
/// because other faults can interrupt the node's startup.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for completing an interrupted membership change before a fault starts another one.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a client may take to connect and authenticate.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to exit after a failed sync.
const SYNC_FAILURE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long strace may take to attach to a node and delay its first system call.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// The text that a node logs when a sync fails.
const SYNC_ERROR: &str = "Input/output error";
/// How much longer a clock stays skewed if its node has not yet reported the skewed time.
const CLOCK_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const CLOCK_POLL_MS: u64 = 500;

/// The result of injecting a fault: the name of the variant that took effect, or `None` if the
/// fault had no effect.
type Injected = anyhow::Result<Option<&'static str>>;
/// Injects the named variant of a fault once.
type InjectFn<'a> = fn(&Nemesis<'a>, &'static str, &mut StdRng) -> Injected;

/// A kind of fault, such as partitions or kills, with the function that injects it and its
/// schedule.
pub(crate) struct Injector<'a> {
    pub kind: &'static str,
    pub inject: InjectFn<'a>,
    /// The range of the pause between two injections.
    pub pause_ms: std::ops::Range<u64>,
    /// The names of the fault's variants, which take turns. A variant that is listed twice is
    /// injected twice as often.
    pub variants: Vec<&'static str>,
}

/// All kinds of fault, which run concurrently.
pub(crate) fn injectors<'a>(plan: Plan) -> Vec<Injector<'a>> {
    let injector = |kind, inject: InjectFn<'a>, pause_ms, variants: &[&'static str]| Injector {
        kind,
        inject,
        pause_ms,
        variants: variants
            .iter()
            .copied()
            .filter(|n| plan.business || *n != "witness")
            .collect(),
    };

    let cuts = [
        "primary apart",
        "another apart",
        "primary unheard",
        "primary deaf",
        "bridge",
        "all apart",
        "a fifth lost",
    ];
    let kills = ["primary", "primary", "primary", "another", "witness", "all"];
    let changes = ["transfer", "restart", "restart", "replacement"];
    let upgrades = ["to another build", "and back"];
    let disks = [
        "a sync fails",
        "slow syncs",
        "slow syncs",
        "slow reads and writes",
    ];
    let clocks = ["an hour ahead", "an hour behind"];

    vec![
        injector("partition", Nemesis::partition, 2000..6000, &cuts),
        injector("delay", Nemesis::delay, 10_000..20_000, &["all later"]),
        injector("kill", Nemesis::kill, 7000..14_000, &kills),
        injector("pause", Nemesis::pause, 6000..12_000, &kills[1..5]),
        injector("membership", Nemesis::membership, 3000..7000, &changes),
        injector("upgrade", Nemesis::upgrade, 10_000..18_000, &upgrades),
        injector("rot", Nemesis::rot, 4000..10_000, &BitFlip::KINDS),
        injector("disk", Nemesis::disk, 8000..14_000, &disks),
        injector("clock", Nemesis::clock, 500..2500, &clocks),
        injector(
            "flood",
            Nemesis::flood,
            5000..12_000,
            &["connections, unread replies"],
        ),
        injector(
            "certificates",
            Nemesis::certificates,
            6000..12_000,
            &["all renewed"],
        ),
    ]
}

impl Nemesis<'_> {
    fn nodes(&self) -> anyhow::Result<Vec<Node>> {
        Ok(self.cluster.service()?.nodes)
    }

    fn primary(&self) -> anyhow::Result<Node> {
        self.cluster.primary().context("no primary now")
    }

    /// Chooses the target of a fault: the primary two times out of three, and otherwise any running
    /// node. Returns the node and its process ID.
    fn victim(&self, rng: &mut StdRng) -> anyhow::Result<(Node, u32)> {
        let nodes = self.nodes()?;
        let runs: Vec<&Node> = nodes.iter().filter(|n| n.pid.is_some()).collect();
        let primary = runs.iter().copied().find(|n| n.role == "primary");
        let any = runs.choose(rng).copied();
        let node = if rng.random_bool(0.66) {
            primary.or(any)
        } else {
            any
        };
        let node = node.context("no node runs")?;
        Ok((node.clone(), node.pid.context("its process")?))
    }

    /// Returns the process ID of a node with the role `which`: `"primary"`, `"witness"`, or
    /// `"another"` for any other role.
    fn pid_with_role(&self, which: &str, rng: &mut StdRng) -> anyhow::Result<u32> {
        let fits = |role: &str| match which {
            "another" => !["primary", "witness"].contains(&role),
            which => role == which,
        };
        let nodes = self.nodes()?.into_iter().filter(|n| fits(&n.role));
        let pids: Vec<u32> = nodes.filter_map(|n| n.pid).collect();
        let chosen = pids.choose(rng).copied();
        chosen.with_context(|| format!("no {which} now"))
    }

    /// Retries [`repair_membership`] until the cluster has three healthy voters, the run is over or
    /// `REPAIR_TIMEOUT` passes. The caller must hold the `members` lock.
    fn repair_membership(&self) -> anyhow::Result<()> {
        let mut last = Ok(());
        let waited = wait_for("members in order", REPAIR_TIMEOUT, || {
            last = repair_membership(self.cluster);
            if last.is_err() {
                self.sleep_ms(REPAIR_RETRY_MS);
            }
            (last.is_ok() || self.is_over()).then_some(())
        });
        last.and(waited)
    }

    /// Connects to the service endpoint.
    fn client(&self) -> anyhow::Result<Client> {
        retry("an answer", CONNECT_TIMEOUT, || {
            Client::connect(&self.cluster.endpoint()?, Duration::from_secs(2))
        })
    }

    fn partition(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        // Lock before looking up the primary, which may change while this thread waits.
        let _guard = self.firewall.lock();
        let nodes = self.nodes()?;
        let primary = self.primary()?;
        let mut others: Vec<&Node> = nodes.iter().filter(|n| n.id != primary.id).collect();
        ensure!(!others.is_empty(), "no other node");

        let cut = |from: &Node, to: &Node| Cut {
            from: from.id,
            to: to.id,
            percent: 100,
        };
        let both = |a: &Node, b: &Node| [cut(a, b), cut(b, a)];
        let chosen = others.remove(rng.random_range(0..others.len()));
        let all = || others.iter().copied().chain([chosen]);

        let cuts: Vec<Cut> = match variant {
            "primary apart" => all().flat_map(|o| both(&primary, o)).collect(),
            "another apart" => {
                let rest = others.iter().copied().chain([&primary]);
                rest.flat_map(|o| both(chosen, o)).collect()
            }
            "primary unheard" => all().map(|o| cut(&primary, o)).collect(),
            "primary deaf" => all().map(|o| cut(o, &primary)).collect(),
            "bridge" => both(&primary, chosen).to_vec(),
            "all apart" => {
                let apart =
                    all().flat_map(|a| all().filter(|b| b.id > a.id).flat_map(|b| both(a, b)));
                let with_primary = all().flat_map(|o| both(&primary, o));
                apart.chain(with_primary).collect()
            }
            _ => {
                let every = all().flat_map(|o| both(&primary, o));
                every.map(|c| Cut { percent: 20, ..c }).collect()
            }
        };

        self.net.set(&cuts, &nodes)?;
        self.sleep_ms(rng.random_range(700..4000));
        let dropped = self.net.dropped();
        self.net.set(&[], &[])?;
        Ok((dropped? > 0).then_some(variant))
    }

    /// Delays all traffic between the nodes, without reordering it.
    fn delay(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let delay = Duration::from_millis(rng.random_range(10..150));
        let _guard = self.firewall.lock();
        let proxy = self.net.delay(&self.nodes()?, delay)?;
        self.sleep_ms(rng.random_range(1500..4000));
        let delivered = proxy.delivered();
        self.net.set(&[], &[])?;
        Ok((delivered > 0).then_some(variant))
    }

    fn kill(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let victims: Vec<u32> = match variant {
            "all" => self.nodes()?.into_iter().filter_map(|n| n.pid).collect(),
            _ => vec![self.pid_with_role(variant, rng)?],
        };
        let in_flight = self.load.in_flight();
        let was_running = victims.iter().any(|pid| !has_exited(*pid));

        for pid in &victims {
            signal(*pid, Signal::KILL);
        }
        let dead = || victims.iter().all(|pid| has_exited(*pid)).then_some(());
        wait_for("the end of a killed node", Duration::from_secs(10), dead)?;
        Ok((was_running && in_flight > 0).then_some(variant))
    }

    fn pause(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let pid = self.pid_with_role(variant, rng)?;
        signal(pid, Signal::STOP);
        self.sleep_ms(rng.random_range(300..4000));
        // A pause that the end of the run interrupted does not count.
        let was_running = !has_exited(pid) && !self.is_over();
        signal(pid, Signal::CONT);
        Ok(was_running.then_some(variant))
    }

    fn membership(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let _guard = self.members.lock();
        self.repair_membership()?;

        match variant {
            "transfer" => {
                self.cluster
                    .admin(&["transfer", "--timeout-ms", ADMIN_TIMEOUT_MS])?;
            }
            "restart" => {
                let (node, pid) = self.victim(rng)?;
                self.cluster
                    .dev(&["restart-node", "--node", &node.id.to_string()])?;
                wait_for("the end of a restarted node", EXIT_TIMEOUT, || {
                    has_exited(pid).then_some(())
                })?;
            }
            _ => {
                // The primary cannot be replaced.
                let mut nodes = self.nodes()?;
                nodes.retain(|n| n.role != "primary");
                replace(self.cluster, nodes.choose(rng).context("a node")?)?;
            }
        }
        Ok(Some(variant))
    }

    /// Slows down a node's disk for a while, or fails one sync.
    fn disk(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let (node, pid) = self.victim(rng)?;
        // These system calls affect files but not sockets.
        const FILE_SYSCALLS: &str =
            "pread64,pwrite64,preadv,pwritev,openat,rename,unlink,ftruncate,fallocate,fstat";

        if variant == "a sync fails" {
            // The node must log the error and exit. Check the log, since another fault could also
            // have killed it.
            let log = node.dir.join("log/node.log");
            let logged_errors = || {
                let text = std::fs::read_to_string(&log).unwrap_or_default();
                text.matches(SYNC_ERROR).count()
            };

            let before = logged_errors();
            let fault = SyscallFault::start(pid, "fdatasync", "error=EIO:when=1")?;
            let end = wait_for(
                "the end of a node with a broken disk",
                SYNC_FAILURE_TIMEOUT,
                || has_exited(pid).then_some(()),
            );
            return Ok(
                (end.is_ok() && fault.count() > 0 && logged_errors() > before).then_some(variant),
            );
        }

        let fault = match variant {
            "slow syncs" => SyscallFault::start(pid, "fdatasync,fsync", "delay_enter=100000")?,
            _ => SyscallFault::start(pid, FILE_SYSCALLS, "delay_enter=5000")?,
        };
        wait_for("a harmed call", ATTACH_TIMEOUT, || {
            (fault.count() > 0 || has_exited(pid)).then_some(())
        })?;
        self.sleep_ms(rng.random_range(1000..3000));
        Ok((fault.count() > 0 && !has_exited(pid)).then_some(variant))
    }

    /// Performs a rolling upgrade or downgrade: restarts the nodes one at a time with whichever of
    /// the two Pontoon builds they are not running.
    fn upgrade(&self, _: &'static str, _: &mut StdRng) -> Injected {
        let now = self.cluster.service()?.program;
        let other = |p: &&Program| p.wrapper != now;
        let program = self.net.programs.iter().find(other).context("another")?;

        let plan = self.plan.name();
        let wrapper = program.wrapper.display().to_string();
        let memory = MEMORY_MIB.to_string();
        self.cluster.dev(&[
            "set-plan",
            "--plan",
            plan,
            "--memory",
            &memory,
            "--program",
            &wrapper,
        ])?;

        let runs = |pid: u32| {
            std::fs::read_link(format!("/proc/{pid}/exe")).ok() == Some(program.binary.clone())
        };
        for node in self.nodes()? {
            // Another fault may remove the node meanwhile, or corrupt its disk.
            if self.is_over()
                || self
                    .cluster
                    .dev(&["restart-node", "--node", &node.id.to_string()])
                    .is_err()
            {
                continue;
            }
            let gone = |nodes: &[Node]| !nodes.iter().any(|n| n.id == node.id && !n.damaged);
            wait_for("a node of another build", RESTART_TIMEOUT, || {
                let nodes = self.nodes().ok()?;
                let up = nodes
                    .iter()
                    .find(|n| n.id == node.id && n.role != "unknown");
                (gone(&nodes) || up.and_then(|n| n.pid).is_some_and(runs)).then_some(())
            })?;
        }

        // Retry, because concurrent faults can take nodes down at any moment.
        let all = wait_for("all nodes of another build", UPGRADE_TIMEOUT, || {
            let pids: Vec<u32> = self.nodes().ok()?.iter().filter_map(|n| n.pid).collect();
            let all = pids.len() > 1 && pids.into_iter().all(runs);
            (all || self.is_over()).then_some(all)
        })?;
        let back = program.wrapper == self.net.programs[0].wrapper;
        Ok(all.then_some(if back { "and back" } else { "to another build" }))
    }

    /// Flips a bit on a node's disk and kills the node. The node must detect the corruption when it
    /// restarts, and is then replaced.
    fn rot(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let _guard = self.members.lock();
        self.repair_membership()?;
        let (node, pid) = self.victim(rng)?;

        // Suspend the node first, so that no write is in progress.
        let flip = suspend(pid).and_then(|()| BitFlip::flip(&node.dir.join("data"), variant, rng));
        signal(pid, Signal::KILL);
        let Some(flip) = flip? else {
            return Ok(None);
        };

        let limit = match flip.location {
            // In an SST file, the bit may be in a part that is never read.
            "a table" => DETECTION_TIME,
            _ => DETECTION_TIMEOUT,
        };
        let mut up = Instant::now();
        let found = wait_for("a flipped bit to be found", limit, || {
            let nodes = self.nodes().ok()?;
            let now = nodes.iter().find(|n| n.id == node.id)?;
            if now.role == "unknown" {
                up = Instant::now();
            }
            (now.damaged || up.elapsed() > DETECTION_TIME).then_some(now.damaged)
        });

        match found {
            Ok(true) => {
                while !self.is_over() && repair_membership(self.cluster).is_err() {
                    self.sleep_ms(REPAIR_RETRY_MS);
                }
                Ok(Some(flip.location))
            }
            _ if flip.missed()? => {
                self.load.report_violation(format!(
                    "a flipped bit in {} of node {} was not found: {}",
                    flip.location,
                    node.id,
                    flip.path.display()
                ));
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Skews the wall clock of a random node by an hour, and then resets it.
    fn clock(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let nodes = self.nodes()?;
        let up: Vec<&Node> = nodes.iter().filter(|n| n.pid.is_some()).collect();
        let node = up.choose(rng).context("a node that runs")?;
        let skew = match variant {
            "an hour ahead" => CLOCK_SKEW_SECONDS,
            _ => -CLOCK_SKEW_SECONDS,
        };
        self.net.set_clock(node.id, skew)?;

        // Poll until the node reports the skewed time, because another fault may have taken the
        // node down for a while.
        let started = Instant::now();
        let duration = Duration::from_millis(rng.random_range(3000..9000));
        let mut confirmed = false;
        let mut last = None;
        while !self.is_over()
            && (started.elapsed() < duration
                || (!confirmed && started.elapsed() < duration + CLOCK_REPORT_TIMEOUT))
        {
            self.sleep_ms(CLOCK_POLL_MS);
            if !confirmed {
                let theirs = self.cluster.clock_skew(node.id);
                last = Some(theirs.map_err(|error| format!("{error:#}")));
                confirmed = matches!(last, Some(Ok(theirs)) if theirs == skew);
            }
        }

        self.net.set_clock(node.id, 0)?;
        ensure!(confirmed || self.is_over(), "a node's time: {last:?}");
        Ok(confirmed.then_some(variant))
    }

    /// Opens many idle connections and stalled handshakes, and one client that requests large
    /// replies without reading them.
    fn flood(&self, variant: &'static str, rng: &mut StdRng) -> Injected {
        let target = self.cluster.endpoint()?;
        let mut open = Vec::new();
        for i in 0..FLOOD_CONNECTIONS {
            let Ok(mut tcp) = TcpStream::connect_timeout(&target.addr, Duration::from_secs(1))
            else {
                break;
            };
            // Every second connection stalls its TLS handshake by sending only the first bytes of a
            // 512-byte ClientHello.
            let hello = i % 2 == 0;
            if !hello || tcp.write_all(&[22, 3, 1, 2, 0, 1, 0]).is_ok() {
                open.push(tcp);
            }
        }

        let mut greedy = self.client()?;
        let key = format!("{}:much", self.load.prefix).into_bytes();
        let set = request([b"SET", &key, &vec![b'x'; LARGE_VALUE_LEN], b"EX", b"60"]);
        let replies = greedy.call(&[set, request([b"CLIENT", b"ID"])])?;
        let [Value::Simple(_), Value::Int(id)] = replies[..] else {
            bail!("a client that is to read nothing was told {replies:?}");
        };
        greedy.send(&vec![request([b"GET", &key]); UNREAD_REPLIES])?;
        self.sleep_ms(rng.random_range(500..2000));

        // Other clients must still be served. Use one to look up how many bytes of replies are
        // queued for the client that does not read.
        let list = request([b"CLIENT", b"LIST", b"ID", id.to_string().as_bytes()]);
        let info = self.client()?.call(&[list])?;
        let info = String::from_utf8_lossy(info[0].as_bytes().unwrap_or_default()).into_owned();
        let backlog = info.split(' ').find_map(|f| f.strip_prefix("obl="));
        let backlog: usize = backlog.context("its reply buffer")?.parse()?;
        Ok((open.len() > FLOOD_CONNECTIONS / 2 && backlog >= REPLY_BACKLOG_MAX).then_some(variant))
    }

    /// Renews all certificates, and checks that clients get the new one.
    fn certificates(&self, variant: &'static str, _: &mut StdRng) -> Injected {
        let before = self.client()?.peer_certificate();
        self.cluster.renew_certificates()?;
        let renewed = wait_for("the new certificate", Duration::from_secs(10), || {
            (self.client().ok()?.peer_certificate() != before).then_some(())
        });
        Ok(renewed.is_ok().then_some(variant))
    }
}
