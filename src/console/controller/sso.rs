//! The console's side of single sign-on. `config` reads the operator's file, and `refusal`
//! describes errors. The OpenID Connect protocol itself is in `pontoon-console-sso`.
//!
//! Invariant: no request but a sign-in waits for the provider, so the console works while it is
//! down.

pub mod config;
pub mod refusal;

use std::net::IpAddr;
use std::path::Path;

use anyhow::Context;
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use url::Url;
use utoipa::ToSchema;

use pontoon_console_db::SIGN_IN;
use pontoon_console_db::accounts::external::ExternalIdentity;
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::EventLog;
use pontoon_control::model::Role;

use config::{Config, GroupMapping};
use refusal::{EventThrottle, Refusal};

/// The page that redirects a browser to the provider.
const START_PATH: &str = "/sign-in/sso";
/// The page to which the provider sends the browser back.
const CALLBACK_PATH: &str = "/sign-in/sso/callback";

/// The entry point of the single sign-on integration.
#[derive(Clone, Copy)]
pub struct SsoIntegration {
    /// Prepares the flow with this redirect URI. It reads files, but does not use the network.
    pub open: fn(&Config, Url) -> anyhow::Result<Box<dyn SignInFlow>>,
}

/// The protocol by which an identity provider authenticates a user.
#[async_trait]
pub trait SignInFlow: Send + Sync {
    /// Starts a sign-in for the browser with the cookie `browser`, and returns the provider's page.
    async fn start(&self, browser: &str) -> Result<Url, Refusal>;

    /// Verifies the provider's response to a sign-in that `browser` started.
    async fn finish(&self, browser: &str, callback: Callback) -> Result<VerifiedUser, Refusal>;

    /// Asks the provider about the user `subject` again. If the provider replaces `refresh_token`,
    /// that is updated even if a later step fails.
    async fn refresh(
        &self,
        subject: &str,
        refresh_token: &mut String,
    ) -> Result<VerifiedUser, Refusal>;
}

/// The query with which the provider sends a browser back.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Callback {
    pub state: String,
    pub code: String,
    pub error: Option<String>,
    pub iss: Option<String>,
}

/// A user whom the provider has authenticated.
pub struct VerifiedUser {
    pub identity: ExternalIdentity,
    /// The organizations and roles that the user's groups are mapped to.
    pub grants: Vec<(String, Role)>,
    /// Describes the groups that the provider sent, for a refusal.
    pub received: String,
    /// How long the user's API tokens work without another confirmation, in Unix milliseconds.
    pub confirmed_until_ms: i64,
    /// The refresh token of a sign-in, if the provider has issued one.
    pub refresh_token: Option<String>,
}

/// The configuration of the identity provider, without the client secret.
#[derive(Debug, Serialize, ToSchema)]
pub struct SsoProvider {
    /// The provider's name on the sign-in page.
    label: String,
    /// The provider's issuer URL.
    issuer: String,
    /// The console's client ID at the provider.
    client_id: String,
    /// The redirect URI to register with the provider.
    redirect_uri: String,
    /// The scopes that are requested besides `openid`.
    scopes: Vec<String>,
    /// The claim that contains a user's name.
    name_claim: String,
    /// The claim that lists a user's groups.
    groups_claim: String,
    /// The access that each group grants.
    mappings: Vec<GroupMapping>,
}

/// The console's side of single sign-on.
pub struct SingleSignOn {
    config: Config,
    start_url: Url,
    redirect_uri: Url,
    pub flow: Box<dyn SignInFlow>,
    event_throttle: EventThrottle,
}

impl SingleSignOn {
    /// Reads and validates the configuration in `file`, and the files that it names, without using
    /// the network.
    pub fn open(
        integration: SsoIntegration,
        file: &Path,
        public_url: &Url,
    ) -> anyhow::Result<SingleSignOn> {
        let config = Config::read(file)?;
        let redirect_uri = public_url
            .join(CALLBACK_PATH)
            .context("invalid public URL")?;
        Ok(SingleSignOn {
            flow: (integration.open)(&config, redirect_uri.clone())?,
            config,
            start_url: public_url.join(START_PATH)?,
            redirect_uri,

            event_throttle: EventThrottle::default(),
        })
    }

    pub(crate) fn issuer(&self) -> &str {
        &self.config.issuer
    }

    /// The provider's name on the sign-in page.
    pub fn label(&self) -> &str {
        &self.config.label
    }

    /// Where a sign-in starts. The URL is absolute, because the browser's cookie must be set on the
    /// host to which the provider redirects, even if the user came by another host name.
    pub fn start_url(&self) -> &str {
        self.start_url.as_str()
    }

    /// Whether a group is mapped to the organization with this name or ID.
    pub(crate) fn maps_to(&self, organization: &str) -> bool {
        self.config.maps_to(organization)
    }

    /// Describes the configuration for administrators.
    pub(crate) fn describe(&self) -> SsoProvider {
        let config = self.config.clone();
        SsoProvider {
            label: config.label,
            issuer: config.issuer,
            client_id: config.client_id,
            redirect_uri: self.redirect_uri.to_string(),
            scopes: config.scopes,
            name_claim: config.name_claim,
            groups_claim: config.groups_claim,
            mappings: config.mappings,
        }
    }

    /// Records a refused sign-in as an event of the main organization.
    pub fn note_refusal(&self, events: &EventLog, from: IpAddr, refusal: &Refusal) {
        if self.event_throttle.admit(from, now_ms()) {
            let text = format!(
                "failed single sign-on from {from}: {}",
                refusal.with_cause()
            );
            events.note(None, SIGN_IN, &text);
        }
    }
}
