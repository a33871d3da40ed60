//! What strikes in a storm, each kind by itself.
//!
//! Always: what a strike took away is given back before it ends (processes are woken, packets let through, clocks set right);
//! one that did not hit what it was meant to hit is none.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rustix::process::Signal;

use pontoon_resp::Value;
use pontoon_server::limits::REPLY_BACKLOG_MAX;

use crate::calls::Harmed;
use crate::client::{Client, request};
use crate::cluster::{MEMORY_MIB, Node, ended, halt, retry, signal, wait_for};
use crate::combined::{Plan, Scene};
use crate::members::{ADMIN_MS, replace, tidy};
use crate::net::{Cut, Program};
use crate::rot::Harm;

/// A wall clock is set off by this, s.
const CLOCK_OFF: i64 = 3600;
/// Connections of a flood.
const FLOOD: usize = 200;
/// What one client of it asks for and does not read: a value, and how often. More than all sockets on the way hold.
const MUCH: usize = 256 * 1024;
const MUCH_TIMES: usize = 160;
/// How long a node may take to end that was told to: `pontoon dev` ends it by force after 20 s.
const END_WITHIN: Duration = Duration::from_secs(30);
/// Between two attempts to bring the members in order, ms.
const AGAIN_MS: u64 = 300;
/// How long a node may take to come up, and to be another build.
const UP_WITHIN: Duration = Duration::from_secs(60);
/// How long it may take then until all run at one moment.
const ALL_WITHIN: Duration = Duration::from_secs(10);
/// A node that answers for so long on a disk with a flipped bit has not found it; its start may take longer where other faults end it.
const FOUND_WITHIN: Duration = Duration::from_secs(20);
const SURELY_FOUND_WITHIN: Duration = Duration::from_secs(120);
/// How long the members may take to be in order for the next change.
const TIDY_WITHIN: Duration = Duration::from_secs(30);
/// How long the service may take to let a client in.
const LET_IN_WITHIN: Duration = Duration::from_secs(5);
/// How long a node with a broken disk may take to notice, and to end.
const BROKEN_WITHIN: Duration = Duration::from_secs(20);
/// How long strace may take to take hold of a process and to do something to a call.
const HARMED_WITHIN: Duration = Duration::from_secs(10);
/// What a node's log says of a sync that failed.
const BROKEN: &str = "Input/output error";
/// How much longer a node may take to tell its time, where it did not while its clock was off, and how often it is asked, ms.
const TOLD_WITHIN: Duration = Duration::from_secs(5);
const ASK_CLOCK_MS: u64 = 500;

/// What struck; `None` where nothing did.
type Struck = anyhow::Result<Option<&'static str>>;
/// One strike, of the name whose turn it is.
type Strike<'a> = fn(&Scene<'a>, &'static str, &mut StdRng) -> Struck;

/// A kind of fault.
pub struct Track<'a> {
    pub kind: &'static str,
    pub strike: Strike<'a>,
    /// How long it rests, ms.
    pub rest: std::ops::Range<u64>,
    /// What it does by turns. What is here twice comes twice as often.
    pub names: Vec<&'static str>,
}

/// What strikes at the same time.
pub fn tracks<'a>(plan: Plan) -> Vec<Track<'a>> {
    let track = |kind, strike: Strike<'a>, rest, names: &[&'static str]| Track {
        kind,
        strike,
        rest,
        names: names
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
        track("partition", Scene::partition, 2000..6000, &cuts),
        track("delay", Scene::delay, 10_000..20_000, &["all later"]),
        track("kill", Scene::kill, 7000..14_000, &kills),
        track("pause", Scene::pause, 6000..12_000, &kills[1..5]),
        track("membership", Scene::membership, 3000..7000, &changes),
        track("upgrade", Scene::upgrade, 10_000..18_000, &upgrades),
        track("rot", Scene::rot, 4000..10_000, &Harm::KINDS),
        track("disk", Scene::disk, 8000..14_000, &disks),
        track("clock", Scene::clock, 500..2500, &clocks),
        track(
            "flood",
            Scene::flood,
            5000..12_000,
            &["connections, unread replies"],
        ),
        track(
            "certificates",
            Scene::certificates,
            6000..12_000,
            &["all renewed"],
        ),
    ]
}

impl Scene<'_> {
    fn nodes(&self) -> anyhow::Result<Vec<Node>> {
        Ok(self.cluster.service()?.nodes)
    }

    fn primary(&self) -> anyhow::Result<Node> {
        self.cluster.primary().context("no primary now")
    }

    /// The primary twice of three times, else any node that runs.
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

    /// The process of the primary, of the witness, or of another node.
    fn one(&self, which: &str, rng: &mut StdRng) -> anyhow::Result<u32> {
        let fits = |role: &str| match which {
            "another" => !["primary", "witness"].contains(&role),
            which => role == which,
        };
        let nodes = self.nodes()?.into_iter().filter(|n| fits(&n.role));
        let pids: Vec<u32> = nodes.filter_map(|n| n.pid).collect();
        let one = pids.choose(rng).copied();
        one.with_context(|| format!("no {which} now"))
    }

    /// Waits until the members are in order. Only for who may change them.
    fn tidy(&self) -> anyhow::Result<()> {
        let mut last = Ok(());
        let tidy = wait_for("members in order", TIDY_WITHIN, || {
            last = tidy(self.cluster);
            if last.is_err() {
                self.hold(AGAIN_MS);
            }
            (last.is_ok() || self.over()).then_some(())
        });
        last.and(tidy)
    }

    /// A client of the stable address.
    fn client(&self) -> anyhow::Result<Client> {
        retry("an answer", LET_IN_WITHIN, || {
            Client::connect(&self.cluster.stable()?, Duration::from_secs(2))
        })
    }

    fn partition(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        // First, since another node may lead once it is this one's turn.
        let _one = self.wire.lock();
        let nodes = self.nodes()?;
        let primary = self.primary()?;
        let mut others: Vec<&Node> = nodes.iter().filter(|n| n.id != primary.id).collect();
        ensure!(!others.is_empty(), "no other node");
        let way = |from: &Node, to: &Node| Cut {
            from: from.id,
            to: to.id,
            percent: 100,
        };
        let both = |a: &Node, b: &Node| [way(a, b), way(b, a)];
        let one = others.remove(rng.random_range(0..others.len()));
        let all = || others.iter().copied().chain([one]);
        let cuts: Vec<Cut> = match due {
            "primary apart" => all().flat_map(|o| both(&primary, o)).collect(),
            "another apart" => {
                let rest = others.iter().copied().chain([&primary]);
                rest.flat_map(|o| both(one, o)).collect()
            }
            "primary unheard" => all().map(|o| way(&primary, o)).collect(),
            "primary deaf" => all().map(|o| way(o, &primary)).collect(),
            "bridge" => both(&primary, one).to_vec(),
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
        self.hold(rng.random_range(700..4000));
        let dropped = self.net.dropped();
        self.net.set(&[], &[])?;
        Ok((dropped? > 0).then_some(due))
    }

    /// All that nodes send each other arrives later, in order.
    fn delay(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let late = Duration::from_millis(rng.random_range(10..150));
        let _one = self.wire.lock();
        let slow = self.net.delay(&self.nodes()?, late)?;
        self.hold(rng.random_range(1500..4000));
        let carried = slow.carried();
        self.net.set(&[], &[])?;
        Ok((carried > 0).then_some(due))
    }

    fn kill(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let victims: Vec<u32> = match due {
            "all" => self.nodes()?.into_iter().filter_map(|n| n.pid).collect(),
            _ => vec![self.one(due, rng)?],
        };
        let in_flight = self.load.in_flight();
        let lived = victims.iter().any(|pid| !ended(*pid));
        for pid in &victims {
            signal(*pid, Signal::KILL);
        }
        let dead = || victims.iter().all(|pid| ended(*pid)).then_some(());
        wait_for("the end of a killed node", Duration::from_secs(10), dead)?;
        Ok((lived && in_flight > 0).then_some(due))
    }

    fn pause(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let pid = self.one(due, rng)?;
        signal(pid, Signal::STOP);
        self.hold(rng.random_range(300..4000));
        // The storm's end cuts it short.
        let lived = !ended(pid) && !self.over();
        signal(pid, Signal::CONT);
        Ok(lived.then_some(due))
    }

    fn membership(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let _one = self.members.lock();
        self.tidy()?;
        match due {
            "transfer" => {
                self.cluster
                    .admin(&["transfer", "--timeout-ms", ADMIN_MS])?;
            }
            "restart" => {
                let (node, pid) = self.victim(rng)?;
                self.cluster
                    .dev(&["restart-node", "--node", &node.id.to_string()])?;
                wait_for("the end of a restarted node", END_WITHIN, || {
                    ended(pid).then_some(())
                })?;
            }
            _ => {
                // Who leads would be refused.
                let mut nodes = self.nodes()?;
                nodes.retain(|n| n.role != "primary");
                replace(self.cluster, nodes.choose(rng).context("a node")?)?;
            }
        }
        Ok(Some(due))
    }

    /// A node's disk is slow for a while, or one sync fails.
    fn disk(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let (node, pid) = self.victim(rng)?;
        // What is done to files alone: sockets have calls of their own.
        const FILES: &str =
            "pread64,pwrite64,preadv,pwritev,openat,rename,unlink,ftruncate,fallocate,fstat";
        if due == "a sync fails" {
            // A node whose sync failed says so and ends; another fault may end it before.
            let log = node.dir.join("log/node.log");
            let told = || {
                let text = std::fs::read_to_string(&log).unwrap_or_default();
                text.matches(BROKEN).count()
            };
            let before = told();
            let harmed = Harmed::begin(pid, "fdatasync", "error=EIO:when=1")?;
            let end = wait_for(
                "the end of a node with a broken disk",
                BROKEN_WITHIN,
                || ended(pid).then_some(()),
            );
            return Ok((end.is_ok() && harmed.count() > 0 && told() > before).then_some(due));
        }
        let harmed = match due {
            "slow syncs" => Harmed::begin(pid, "fdatasync,fsync", "delay_enter=100000")?,
            _ => Harmed::begin(pid, FILES, "delay_enter=5000")?,
        };
        wait_for("a harmed call", HARMED_WITHIN, || {
            (harmed.count() > 0 || ended(pid)).then_some(())
        })?;
        self.hold(rng.random_range(1000..3000));
        Ok((harmed.count() > 0 && !ended(pid)).then_some(due))
    }

    /// All nodes get another build of the program, one after another, and the one before at the next strike.
    fn upgrade(&self, _: &'static str, _: &mut StdRng) -> Struck {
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
            // It may be taken out meanwhile, or its disk be found damaged.
            if self.over()
                || self
                    .cluster
                    .dev(&["restart-node", "--node", &node.id.to_string()])
                    .is_err()
            {
                continue;
            }
            let gone = |nodes: &[Node]| !nodes.iter().any(|n| n.id == node.id && !n.damaged);
            wait_for("a node of another build", UP_WITHIN, || {
                let nodes = self.nodes().ok()?;
                let up = nodes
                    .iter()
                    .find(|n| n.id == node.id && n.role != "unknown");
                (gone(&nodes) || up.and_then(|n| n.pid).is_some_and(runs)).then_some(())
            })?;
        }
        // Another fault may have one of them down at any one moment.
        let all = wait_for("all nodes of another build", ALL_WITHIN, || {
            let pids: Vec<u32> = self.nodes().ok()?.iter().filter_map(|n| n.pid).collect();
            let all = pids.len() > 1 && pids.into_iter().all(runs);
            (all || self.over()).then_some(all)
        })?;
        let back = program.wrapper == self.net.programs[0].wrapper;
        Ok(all.then_some(if back { "and back" } else { "to another build" }))
    }

    /// A bit flips in what a node's disk holds, and its process ends: its start finds that, and another takes its place.
    fn rot(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let _one = self.members.lock();
        self.tidy()?;
        let (node, pid) = self.victim(rng)?;
        // What it wrote last is complete once it stands still.
        let harm = halt(pid).and_then(|()| Harm::flip(&node.dir.join("data"), due, rng));
        signal(pid, Signal::KILL);
        let Some(harm) = harm? else {
            return Ok(None);
        };
        let limit = match harm.what {
            // There it may be where nobody reads.
            "a table" => FOUND_WITHIN,
            _ => SURELY_FOUND_WITHIN,
        };
        let mut up = Instant::now();
        let found = wait_for("a flipped bit to be found", limit, || {
            let nodes = self.nodes().ok()?;
            let now = nodes.iter().find(|n| n.id == node.id)?;
            if now.role == "unknown" {
                up = Instant::now();
            }
            (now.damaged || up.elapsed() > FOUND_WITHIN).then_some(now.damaged)
        });
        match found {
            Ok(true) => {
                while !self.over() && tidy(self.cluster).is_err() {
                    self.hold(AGAIN_MS);
                }
                Ok(Some(harm.what))
            }
            _ if harm.missed()? => {
                self.load.wrong(format!(
                    "a flipped bit in {} of node {} was not found: {}",
                    harm.what,
                    node.id,
                    harm.path.display()
                ));
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// The wall clock of any one node goes off by an hour, and comes back.
    fn clock(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let nodes = self.nodes()?;
        let up: Vec<&Node> = nodes.iter().filter(|n| n.pid.is_some()).collect();
        let node = up.choose(rng).context("a node that runs")?;
        let off = match due {
            "an hour ahead" => CLOCK_OFF,
            _ => -CLOCK_OFF,
        };
        self.net.set_clock(node.id, off)?;
        // Another fault may have the node down at any one moment: it is asked all the while.
        let begun = Instant::now();
        let hold = Duration::from_millis(rng.random_range(3000..9000));
        let mut told = false;
        let mut last = None;
        while !self.over()
            && (begun.elapsed() < hold || (!told && begun.elapsed() < hold + TOLD_WITHIN))
        {
            self.hold(ASK_CLOCK_MS);
            if !told {
                let theirs = self.cluster.clock_off(node.id);
                last = Some(theirs.map_err(|error| format!("{error:#}")));
                told = matches!(last, Some(Ok(theirs)) if theirs == off);
            }
        }
        self.net.set_clock(node.id, 0)?;
        ensure!(told || self.over(), "a node's time: {last:?}");
        Ok(told.then_some(due))
    }

    /// Connections that say nothing, that begin a handshake and do not go on, and a client that asks for much and does not read.
    fn flood(&self, due: &'static str, rng: &mut StdRng) -> Struck {
        let access = self.cluster.stable()?;
        let mut open = Vec::new();
        for i in 0..FLOOD {
            let Ok(mut tcp) = TcpStream::connect_timeout(&access.addr, Duration::from_secs(1))
            else {
                break;
            };
            // The first bytes of a ClientHello of 512 bytes.
            let hello = i % 2 == 0;
            if !hello || tcp.write_all(&[22, 3, 1, 2, 0, 1, 0]).is_ok() {
                open.push(tcp);
            }
        }
        let mut greedy = self.client()?;
        let key = format!("{}:much", self.load.prefix).into_bytes();
        let set = request([b"SET", &key, &vec![b'x'; MUCH], b"EX", b"60"]);
        let replies = greedy.call(&[set, request([b"CLIENT", b"ID"])])?;
        let [Value::Simple(_), Value::Int(id)] = replies[..] else {
            bail!("a client that is to read nothing was told {replies:?}");
        };
        greedy.send(&vec![request([b"GET", &key]); MUCH_TIMES])?;
        self.hold(rng.random_range(500..2000));
        // Others are served meanwhile, and are told how much waits for it.
        let list = request([b"CLIENT", b"LIST", b"ID", id.to_string().as_bytes()]);
        let told = self.client()?.call(&[list])?;
        let told = String::from_utf8_lossy(told[0].as_bytes().unwrap_or_default()).into_owned();
        let waits = told.split(' ').find_map(|f| f.strip_prefix("obl="));
        let waits: usize = waits.context("its reply buffer")?.parse()?;
        Ok((open.len() > FLOOD / 2 && waits >= REPLY_BACKLOG_MAX).then_some(due))
    }

    /// All certificates are issued anew, and clients are shown the new one.
    fn certificates(&self, due: &'static str, _: &mut StdRng) -> Struck {
        let before = self.client()?.shown();
        self.cluster.renew_certificates()?;
        let renewed = wait_for("the new certificate", Duration::from_secs(10), || {
            (self.client().ok()?.shown() != before).then_some(())
        });
        Ok(renewed.is_ok().then_some(due))
    }
}
