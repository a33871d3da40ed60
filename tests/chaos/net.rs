//! The network between nodes of one machine, cut, lossy or late, in each direction by itself; their wall clocks; the two builds of
//! the program that they are begun with.
//!
//! Each node runs with a group id of its own (a wrapper around the program gives it), so that the packet filter of the run's own
//! network namespace knows who sent a packet. A connection is marked with who opened it: what goes back on it is cut by that.
//!
//! Always: rules are of this run's namespace alone (see `main.rs`), and replaced whole. Needs root and iptables.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::cluster::Node;
use crate::slow::Slow;

/// The group of node `id` is this plus the id.
const GROUPS: u64 = 5000;
/// Node ids of a run are at most this: each replacement is a new one.
const NODES_MAX: u64 = 500;
/// The library that tells a process another time, below Debian's folder of an architecture.
const FAKETIME: &str = "faketime/libfaketime.so.1";

/// What is not delivered.
#[derive(Debug, Clone, Copy)]
pub struct Cut {
    /// Packets that this node sends…
    pub from: u64,
    /// …to this one.
    pub to: u64,
    /// How many of 100.
    pub percent: u8,
}

/// A build of the program.
pub struct Program {
    /// What nodes are begun with…
    pub wrapper: PathBuf,
    /// …and what they are then.
    pub binary: PathBuf,
}

/// The network of a run.
pub struct Net {
    pub programs: [Program; 2],
    dir: PathBuf,
}

impl Net {
    /// Makes the wrappers of two builds in `dir` and marks connections from now on. Without another build a copy of the first is one.
    ///
    /// # Errors
    /// When the packet filter or the library for clocks is not there.
    pub fn make(bin: &Path, other: Option<&Path>, dir: &Path) -> anyhow::Result<Net> {
        let faketime = std::fs::read_dir("/usr/lib")?
            .filter_map(|e| Some(e.ok()?.path().join(FAKETIME)))
            .find(|p| p.exists())
            .context("libfaketime is missing: apt-get install libfaketime")?;
        let other = match other {
            Some(other) => other.to_path_buf(),
            None => {
                let copy = dir.join("pontoon-2");
                std::fs::copy(bin, &copy)?;
                copy
            }
        };
        let program = |name: &str, binary: &Path| {
            let wrapper = dir.join(name);
            let binary = binary.canonicalize()?;
            // The clock's file is looked at once a second; monotonic time stays what it is.
            let text = format!(
                "#!/bin/sh\n\
                 id=$(printf %s \"$*\" | sed 's/.*node-\\([0-9]*\\)\\/node.toml.*/\\1/')\n\
                 export LD_PRELOAD={} DONT_FAKE_MONOTONIC=1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_CACHE_DURATION=1\n\
                 export FAKETIME_TIMESTAMP_FILE={}/clock-$id\n\
                 [ -e \"$FAKETIME_TIMESTAMP_FILE\" ] || echo +0 >\"$FAKETIME_TIMESTAMP_FILE\"\n\
                 exec setpriv --regid $(({GROUPS} + id)) --clear-groups -- {} \"$@\"\n",
                faketime.display(),
                dir.display(),
                binary.display()
            );
            std::fs::write(&wrapper, text)?;
            std::fs::set_permissions(&wrapper, PermissionsExt::from_mode(0o755))?;
            anyhow::Ok(Program { wrapper, binary })
        };
        let programs = [program("node-a.sh", bin)?, program("node-b.sh", &other)?];
        let mark = |id| {
            format!(
                "-A ORIGIN -m owner --gid-owner {} -j CONNMARK --set-mark {id}\n",
                GROUPS + id
            )
        };
        let marks: String = (1..=NODES_MAX).map(mark).collect();
        // Clients try again and again while nobody serves, and would go through all these rules each time.
        let nodes = format!("-m owner --gid-owner {}-{}", GROUPS + 1, GROUPS + NODES_MAX);
        restore(&format!(
            "*mangle\n:OUTPUT ACCEPT [0:0]\n:ORIGIN - [0:0]\n-A OUTPUT -p tcp --syn {nodes} -j ORIGIN\n{marks}COMMIT\n"
        ))?;
        let net = Net {
            programs,
            dir: dir.to_path_buf(),
        };
        net.set(&[], &[])?;
        Ok(net)
    }

    /// Lets everything through but `cuts`, at once.
    ///
    /// # Errors
    /// When the packet filter refuses.
    pub fn set(&self, cuts: &[Cut], nodes: &[Node]) -> anyhow::Result<()> {
        let mut rules = String::new();
        for cut in cuts {
            let what = match cut.percent {
                100.. => "-j DROP".to_string(),
                percent => format!(
                    "-m statistic --mode random --probability {:.2} -j DROP",
                    f64::from(percent) / 100.0
                ),
            };
            rules.push_str(&between(cut, nodes, &what)?);
        }
        restore("*nat\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n")?;
        restore(&format!("*filter\n:OUTPUT ACCEPT [0:0]\n{rules}COMMIT\n"))
    }

    /// Lets what nodes send each other arrive `late`, until [`Net::set`]: connections that there are end, new ones are led there.
    ///
    /// # Errors
    /// When the packet filter refuses.
    pub fn delay(&self, nodes: &[Node], late: Duration) -> anyhow::Result<Slow> {
        let slow = Slow::new(late)?;
        let mut led = String::new();
        let mut ended = String::new();
        for to in nodes {
            for addr in [to.peer_addr, to.client_addr] {
                let port = slow.line(addr)?;
                for from in nodes.iter().filter(|n| n.id != to.id) {
                    led.push_str(&format!(
                        "-A OUTPUT -p tcp -m owner --gid-owner {} --dport {} -j REDIRECT --to-ports {port}\n",
                        GROUPS + from.id,
                        addr.port()
                    ));
                }
            }
            for from in nodes.iter().filter(|n| n.id != to.id) {
                let cut = Cut {
                    from: from.id,
                    to: to.id,
                    percent: 100,
                };
                ended.push_str(&between(&cut, nodes, "-j REJECT --reject-with tcp-reset")?);
            }
        }
        restore(&format!("*nat\n:OUTPUT ACCEPT [0:0]\n{led}COMMIT\n"))?;
        restore(&format!("*filter\n:OUTPUT ACCEPT [0:0]\n{ended}COMMIT\n"))?;
        Ok(slow)
    }

    /// Packets that were not delivered since the rules were set.
    ///
    /// # Errors
    /// When the packet filter does not say.
    pub fn dropped(&self) -> anyhow::Result<u64> {
        let out = Command::new("iptables")
            .args(["-L", "OUTPUT", "-v", "-x", "-n"])
            .output()?;
        let text = String::from_utf8_lossy(&out.stdout);
        let rules = text.lines().filter(|l| l.contains("DROP"));
        Ok(rules
            .filter_map(|l| l.split_whitespace().next()?.parse::<u64>().ok())
            .sum())
    }

    /// Sets a node's wall clock off by some seconds, within a second.
    ///
    /// # Errors
    /// When that cannot be written.
    pub fn set_clock(&self, id: u64, off: i64) -> anyhow::Result<()> {
        let file = self.dir.join(format!("clock-{id}"));
        let new = file.with_extension("new");
        std::fs::write(&new, format!("{off:+}\n"))?;
        Ok(std::fs::rename(new, file)?)
    }
}

/// Rules of the packet filter for what one node sends another, on connections that either opened.
fn between(cut: &Cut, nodes: &[Node], what: &str) -> anyhow::Result<String> {
    let ports = |id| {
        let node = nodes.iter().find(|n| n.id == id);
        let ports = node.map(|n| [n.peer_addr.port(), n.client_addr.port()]);
        ports.context("a cut between nodes that there are")
    };
    let by = format!(
        "-A OUTPUT -p tcp -m owner --gid-owner {}",
        GROUPS + cut.from
    );
    let mut rules = String::new();
    for port in ports(cut.to)? {
        rules.push_str(&format!("{by} --dport {port} {what}\n"));
    }
    for port in ports(cut.from)? {
        let to = cut.to;
        rules.push_str(&format!(
            "{by} --sport {port} -m connmark --mark {to} {what}\n"
        ));
    }
    Ok(rules)
}

/// Replaces one table of the namespace's rules.
fn restore(table: &str) -> anyhow::Result<()> {
    let mut child = Command::new("iptables-restore")
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("iptables-restore")?;
    let mut stdin = child.stdin.take().context("its input")?;
    stdin.write_all(table.as_bytes())?;
    drop(stdin);
    let out = child.wait_with_output()?;
    ensure!(
        out.status.success(),
        "iptables-restore: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(())
}
