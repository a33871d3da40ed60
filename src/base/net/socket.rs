//! TCP socket options for client and peer connections, and the kernel memory of their sockets.
//!
//! Invariant: small writes are sent immediately and, where keepalive is on, a peer that vanished
//! without closing the connection is detected.

mod account;
mod metered;
mod queues;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use tokio::net::TcpStream;

pub use account::{Account, QUEUED_BYTES_MIN, Registration};
pub use metered::Metered;

/// The largest TCP_KEEPIDLE that Linux accepts.
const KEEPALIVE_IDLE_SECONDS_MAX: u64 = 32_767;

/// Disables Nagle's algorithm and configures keepalive. A peer that has been idle for `keepalive_s`
/// seconds is probed, and dropped after about as long again. 0 disables keepalive.
pub fn tune(tcp: &TcpStream, keepalive_s: u64) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    if keepalive_s == 0 {
        return Ok(());
    }

    let idle_s = keepalive_s.min(KEEPALIVE_IDLE_SECONDS_MAX);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(idle_s))
        .with_interval(Duration::from_secs((idle_s / 3).max(1)))
        .with_retries(3);
    socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}

/// The cloud metadata addresses outside the IPv4 link-local range: AWS, Google, Azure, Alibaba and
/// Oracle.
const METADATA_ADDRESSES: [IpAddr; 5] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)),
];

/// Whether `ip` is the address of a cloud metadata service, which exposes the machine's
/// credentials.
pub(crate) fn is_metadata_address(ip: IpAddr) -> bool {
    let ip = match ip.to_canonical() {
        // NAT64 forwards to the IPv4 address in the last 32 bits.
        IpAddr::V6(ip) if matches!(ip.segments(), [0x64, 0xff9b, ..]) => {
            Ipv4Addr::from(ip.to_bits() as u32).into()
        }
        ip => ip,
    };
    matches!(ip, IpAddr::V4(ip) if ip.is_link_local()) || METADATA_ADDRESSES.contains(&ip)
}
