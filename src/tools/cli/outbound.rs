//! The flag that limits the Redis servers to which users can make a process connect.
//!
//! Invariant: an invalid value is not quoted, because it may be a URI with a password.

use anyhow::Context;

use pontoon_net::outbound::{Policy, VARIABLE};

#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct OutboundArgs {
    /// Redis server that imports, MIGRATE and REPLICAOF may connect to: a host, *.domain, IP
    /// address or CIDR network, with an optional :PORT (repeatable) [default: any]
    ///
    /// A name allows only public addresses. For a loopback or private address, allow the IP address
    /// or its network. A cloud's metadata service is never allowed.
    #[arg(long, value_name = "ADDRESS", env = VARIABLE)]
    allow_outbound: Vec<String>,
}

impl OutboundArgs {
    /// Applies the flag to this process, and to the imports and nodes that it starts.
    pub(super) fn install(&self) -> anyhow::Result<()> {
        let policy = Policy::parse(&self.allow_outbound);
        policy.context("--allow-outbound is invalid")?.install();
        Ok(())
    }
}
