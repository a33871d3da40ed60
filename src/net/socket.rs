//! TCP socket options for client and peer connections.
//!
//! Invariant: small writes are sent immediately and, where keepalive is on, a peer that vanished
//! without closing the connection is detected.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use tokio::net::TcpStream;

/// Linux takes no longer silence than this, seconds.
const KEEPALIVE_IDLE_SECONDS_MAX: u64 = 32_767;

/// A peer that was silent for so many seconds is asked whether it is there, and given up after as long again; 0: never asked.
pub fn tune(tcp: &TcpStream, silence_s: u64) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    if silence_s == 0 {
        return Ok(());
    }
    let silence = silence_s.min(KEEPALIVE_IDLE_SECONDS_MAX);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(Duration::from_secs(silence))
        .with_interval(Duration::from_secs((silence / 3).max(1)))
        .with_retries(3);
    socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}

/// Where clouds tell a machine about itself, beside IPv4's link-local addresses: AWS, Azure, Alibaba.
const CLOUDS_OWN: [IpAddr; 3] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
];

/// Whether a cloud tells the machine about itself at an address, its credentials included: nobody's server is there.
pub fn is_clouds_own(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    matches!(ip, IpAddr::V4(ip) if ip.is_link_local()) || CLOUDS_OWN.contains(&ip)
}
