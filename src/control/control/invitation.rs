//! The invitation from which a standby region is created. Every kind of controller writes and reads
//! this one format, so a source and its standby need not be run in the same way.
//!
//! Invariant: no error quotes the text of an invitation, which holds secrets.

use serde::{Deserialize, Serialize};

use pontoon_net::region_link::{Link, parse_secret};

use crate::plan::Plan;

/// What a standby needs from its source. It has secrets, and so no `Debug`.
#[derive(Serialize, Deserialize)]
pub struct Invitation {
    /// The standby's end of the link.
    pub link: Link,
    /// The password in the configuration of the source's nodes. The users are replicated, and may
    /// refer to it.
    pub password: String,
    /// The password for clients, if that has been changed since.
    pub service_password: Option<String>,
    /// The source's plan.
    pub plan: Plan,
    /// The memory of each of the source's data nodes.
    pub memory_mib: u64,
    /// Whether the source's disks are encrypted. An invitation of release 0.5.0 does not say.
    #[serde(default)]
    pub encrypted_disks: bool,
}

/// Why a text cannot be used as an invitation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The text has another format.
    #[error("it is not an invitation: {0}")]
    Format(String),
    /// This release cannot use the link.
    #[error("{0}")]
    Link(String),
}

impl Invitation {
    /// Parses the JSON of an invitation, and checks its link.
    ///
    /// # Errors
    /// Fails if this release cannot create a standby from `text`.
    pub fn parse(text: &str) -> Result<Invitation, Error> {
        let parsed = parse_secret(text.trim_start_matches('\u{feff}'));
        let invitation: Invitation = parsed.map_err(|error| Error::Format(error.to_string()))?;

        let checked = invitation.link.check();
        checked.map_err(|error| Error::Link(format!("{error:#}")))?;
        Ok(invitation)
    }

    /// The password that the source's clients use.
    pub fn client_password(&self) -> &str {
        self.service_password.as_ref().unwrap_or(&self.password)
    }
}
