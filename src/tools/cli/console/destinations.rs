//! The flag of `pontoon console` that allows addresses as organizations' alert destinations.
//!
//! Invariant: an invalid value is not quoted, because it may be a webhook's secret URL.

use anyhow::Context;

use pontoon_common::input;
use pontoon_net::outbound::AllowedAddress;

#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct DestinationArgs {
    /// Address to which organizations may send alerts: a host, *.domain, IP address or CIDR
    /// network, with an optional :PORT (repeatable) [default: none]
    ///
    /// A name allows only public addresses. For a loopback, private or link-local address, allow
    /// the IP address or its network.
    #[arg(long, value_name = "ADDRESS", env = "PONTOON_ALLOW_DESTINATION")]
    allow_destination: Vec<String>,
}

impl DestinationArgs {
    /// Parses the flag's values, each of which may list several addresses.
    pub(super) fn addresses(&self) -> anyhow::Result<Vec<AllowedAddress>> {
        let entries = self
            .allow_destination
            .iter()
            .flat_map(|text| input::list(text));
        let parsed = entries.enumerate().map(|(index, text)| {
            let invalid = || format!("address {} of --allow-destination is invalid", index + 1);
            text.parse::<AllowedAddress>().with_context(invalid)
        });
        parsed.collect()
    }
}
