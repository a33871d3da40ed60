//! The console's flag for single sign-on.
//!
//! **Invariant**: neither the check nor the start contacts the identity provider.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use url::Url;

use pontoon_console::{Console, sso};

// A doc comment here would replace the command's description.
#[derive(Debug, clap::Args)]
pub(super) struct SsoArgs {
    /// TOML file that enables single sign-on: an OpenID Connect provider, and the organizations and
    /// roles of its groups; requires --public-url
    #[arg(long, value_name = "FILE", env = "PONTOON_OIDC")]
    oidc: Option<PathBuf>,
}

impl SsoArgs {
    /// Validates the file, if there is one.
    pub(super) fn check(&self, public_url: Option<&Url>) -> anyhow::Result<()> {
        self.with_file(public_url, sso::check)
    }

    /// Enables single sign-on, if it is configured.
    pub(super) fn apply(
        &self,
        console: &Arc<Console>,
        public_url: Option<&Url>,
    ) -> anyhow::Result<()> {
        self.with_file(public_url, |file, url| sso::enable(console, file, url))
    }

    fn with_file(
        &self,
        public_url: Option<&Url>,
        action: impl FnOnce(&Path, &Url) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Some(file) = &self.oidc else {
            return Ok(());
        };
        let public_url = public_url.context(
            "--oidc requires --public-url, the address to which the provider sends users back",
        )?;
        action(file, public_url).with_context(|| format!("--oidc {}", file.display()))
    }
}
