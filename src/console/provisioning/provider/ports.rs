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
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};

use anyhow::bail;

use pontoon_common::input;
use pontoon_supervisor::SERVICE_PORTS;

/// Lower ports need privileges that a gateway may lack.
const PORT_MIN: u16 = 1024;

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
