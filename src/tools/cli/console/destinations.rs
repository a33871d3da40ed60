//! The flag of `pontoon console` that allows addresses as organizations' alert destinations.
//!
//! Invariant: an invalid value is not quoted, because it may be a webhook's secret URL.

use anyhow::Context;
use url::Url;

use pontoon_common::input;
use pontoon_console_service_state::webhooks::Webhooks;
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
    pub(super) fn check(&self, _public_url: Option<&Url>) -> anyhow::Result<()> {
        self.addresses().map(drop)
    }

    pub(super) fn apply(
        &self,
        webhooks: &Webhooks,
        _public_url: Option<&Url>,
    ) -> anyhow::Result<()> {
        webhooks.allow_destinations(self.addresses()?);
        Ok(())
    }

    fn addresses(&self) -> anyhow::Result<Vec<AllowedAddress>> {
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
