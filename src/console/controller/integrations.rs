//! The optional parts of the console, each of which needs a large library.
//!
//! Invariant: each part is implemented in a crate that depends on this one, never the reverse. A
//! binary without them therefore does not compile those libraries, and needs no Cargo features.

use std::path::Path;

use anyhow::Context;

use pontoon_console_db::Store;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::kubernetes::Regions;

use crate::acme::AcmeIntegration;
use crate::dns::DnsIntegration;
use crate::kubernetes::KubernetesIntegration;
use crate::sso::SsoIntegration;

/// The optional parts that a binary includes. The default has none.
#[derive(Clone, Copy, Default)]
pub struct Integrations {
    pub kubernetes: Option<KubernetesIntegration>,
    pub sso: Option<SsoIntegration>,
    pub dns: Option<DnsIntegration>,
    pub acme: Option<AcmeIntegration>,
}

/// The command that builds a binary with every integration and subcommand.
pub const BUILD_FULL_BINARY: &str = ". cluster/build-env && cargo build";

/// The configuration needs a part that this binary does not include.
#[derive(Debug, Clone, Copy, thiserror::Error, strum::IntoStaticStr)]
#[error(
    "this build of pontoon does not include {}; build the full binary with `{BUILD_FULL_BINARY}`",
    <&str>::from(*self)
)]
pub enum NotIncluded {
    #[strum(serialize = "Kubernetes support")]
    Kubernetes,
    #[strum(serialize = "single sign-on")]
    Sso,
    #[strum(serialize = "the DNS server")]
    Dns,
    #[strum(serialize = "the ACME client")]
    Acme,
}

impl From<NotIncluded> for Error {
    fn from(missing: NotIncluded) -> Error {
        Error::Conflict(missing.to_string())
    }
}

impl Integrations {
    /// Fails if this binary lacks Kubernetes support, and the catalog has Kubernetes `regions` or
    /// the console in `dir` has a service there. A service can outlive its region in the catalog.
    pub fn check_kubernetes(&self, regions: &Regions, dir: &Path) -> anyhow::Result<()> {
        if self.kubernetes.is_some() {
            return Ok(());
        }

        if let Some((cloud, region)) = regions.keys().next() {
            return Err(NotIncluded::Kubernetes).with_context(|| {
                format!("the catalog's region {cloud}/{region} is in Kubernetes")
            });
        }
        if let Some(id) = Store::find_kubernetes_service(&dir.join("console.db"))? {
            return Err(NotIncluded::Kubernetes)
                .with_context(|| format!("service {id} is in Kubernetes"));
        }
        Ok(())
    }
}
