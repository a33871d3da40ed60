//! Chooses the ports of service endpoints, and keeps other consoles on the host from choosing them.
//!
//! A port looks free while its service is starting or powered off. A console therefore also binds
//! an abstract Unix socket that is named after the port. Such a name is shared by all processes
//! that share the port itself, needs no file or permission, and is released when its process exits.
//!
//! Invariant: a port that a running console has claimed is chosen by no other console.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpListener};
use std::ops::RangeInclusive;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, bail};

use pontoon_common::{fs, input};
use pontoon_supervisor::{Cluster, SERVICE_PORTS, neighbor_ports};

/// Lower ports need privileges that a gateway may lack.
const PORT_MIN: u16 = 1024;
/// The file in a service's directory that holds its console's [`PortRange`].
const RANGE_FILE: &str = "service-ports";

/// The value of `--service-ports`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortRange(pub RangeInclusive<u16>);

/// A malformed [`PortRange`].
#[derive(Debug, thiserror::Error)]
#[error("expected FIRST-LAST in ascending order, from {PORT_MIN} to 65535, such as 7100-7199")]
pub struct InvalidPortRange;

impl Default for PortRange {
    fn default() -> PortRange {
        PortRange(SERVICE_PORTS.start..=SERVICE_PORTS.end - 1)
    }
}

impl FromStr for PortRange {
    type Err = InvalidPortRange;

    fn from_str(text: &str) -> Result<PortRange, InvalidPortRange> {
        let port = |text: &str| input::trim(text).parse().map_err(|_| InvalidPortRange);
        let (first, last) = text.split_once('-').ok_or(InvalidPortRange)?;
        let range = port(first)?..=port(last)?;

        if range.is_empty() || *range.start() < PORT_MIN {
            return Err(InvalidPortRange);
        }
        Ok(PortRange(range))
    }
}

/// The range of a console's ports, and its claims on those in use.
#[derive(Default)]
pub(super) struct Ports {
    pub range: PortRange,
    /// At most one socket for each service and each fork in progress.
    claims: Mutex<BTreeMap<u16, UnixDatagram>>,
}

impl Ports {
    /// Records the range for the supervisor that is about to start in `root`; see [`ShardPorts`].
    pub(super) fn record_range(&self, root: &Path) -> anyhow::Result<()> {
        let path = root.join(RANGE_FILE);
        let text = format!("{}-{}", self.range.0.start(), self.range.0.end());
        if std::fs::read_to_string(&path).is_ok_and(|recorded| recorded == text) {
            return Ok(());
        }
        pontoon_supervisor::replace(&path, text.as_bytes(), true)
    }

    /// Claims the ports of the console's services, if it can, and releases all others.
    pub(super) fn claim_only(&self, ports: &[u16]) {
        let mut claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        claims.retain(|port, _| ports.contains(port));

        // A port that is already claimed fails here, and keeps its claim.
        claims.extend(
            ports
                .iter()
                .filter_map(|&port| Some((port, claim(port).ok()?))),
        );
    }

    /// Claims the lowest `count` ports in a row of the range that are free at `bind` and not in
    /// `taken`, and returns the first.
    pub(super) fn choose(&self, bind: IpAddr, taken: &[u16], count: u16) -> anyhow::Result<u16> {
        let range = self.range.0.clone();
        let mut row = Vec::new();
        for port in range.clone() {
            let claimed = (!taken.contains(&port)).then(|| claim_if_free(bind, port));
            let Some(socket) = claimed.and_then(Result::ok) else {
                row.clear();
                continue;
            };

            row.push((port, socket));
            if row.len() == usize::from(count) {
                let mut claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
                claims.extend(
                    row.into_iter()
                        .filter_map(|(port, socket)| Some((port, socket?))),
                );
                return Ok(port - (count - 1));
            }
        }

        let (first, last) = range.into_inner();
        let wanted = match count {
            1 => "free port".into(),
            _ => format!("{count} free ports in a row"),
        };
        bail!("no {wanted} between {first} and {last}; widen the console's --service-ports")
    }
}

/// Ports for the shards that the supervisor of a console's standby region adds by itself. No console
/// chooses them until this is dropped.
pub struct ShardPorts {
    chosen: Vec<u16>,
    _claims: Ports,
}

impl ShardPorts {
    /// Whether the supervisor in `root` can add shards, which one of release 0.5.0 cannot.
    pub fn are_available(root: &Path) -> bool {
        fs::may_exist(&root.join(RANGE_FILE))
    }

    /// Claims `count` ports in the range of the console that has started the service in `root`, if
    /// one has.
    ///
    /// # Errors
    /// Fails if the range has too few free ports.
    pub fn claim(root: &Path, count: u16) -> anyhow::Result<Option<ShardPorts>> {
        if !ShardPorts::are_available(root) {
            return Ok(None);
        }

        let path = root.join(RANGE_FILE);
        let context = || path.display().to_string();
        let text = std::fs::read_to_string(&path).with_context(context)?;
        let ports = Ports {
            range: text.parse().with_context(context)?,
            ..Ports::default()
        };

        let bind = Cluster::at(root).spec()?.bind;
        let mut taken = neighbor_ports(root);
        let mut chosen = Vec::new();
        for _ in 0..count {
            let port = ports.choose(bind, &taken, 1)?;
            taken.push(port);
            chosen.push(port);
        }
        Ok(Some(ShardPorts {
            chosen,
            _claims: ports,
        }))
    }

    /// The port at this position among the claimed ones.
    pub fn get(&self, position: u16) -> Option<u16> {
        self.chosen.get(usize::from(position)).copied()
    }
}

/// Fails if `port` is claimed or in use at `bind`. Otherwise returns its claim.
fn claim_if_free(bind: IpAddr, port: u16) -> io::Result<Option<UnixDatagram>> {
    let claimed = match claim(port) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(error),
        // A sandbox may forbid Unix sockets. The port is then used without a claim.
        claimed => claimed.ok(),
    };
    TcpListener::bind((bind, port))?;
    Ok(claimed)
}

fn claim(port: u16) -> io::Result<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("pontoon/service-port/{port}"))?;
    UnixDatagram::bind_addr(&name)
}
