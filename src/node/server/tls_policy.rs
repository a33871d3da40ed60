//! The `tls-protocols` setting: which TLS versions clients may use.
//!
//! A new value applies to new connections. As in Redis, established connections stay open. The
//! exception is a connection with a disallowed version that was accepted while the node was still
//! loading, and so did not know the service's setting yet.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use rustls::version::{TLS12, TLS13};
use rustls::{ProtocolVersion, SupportedProtocolVersion};
use tokio_rustls::TlsAcceptor;

use pontoon_net::tls::client::Certificate;
use pontoon_net::tls::files::Pair;

use super::clients::Client;

/// A value of `tls-protocols`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Versions {
    /// The empty string: every supported version.
    #[default]
    Default,
    Both,
    Only(ProtocolVersion),
}

/// A name in `tls-protocols` that is not a supported version.
#[derive(Debug, thiserror::Error)]
#[error("Unable to update TLS configuration: '{0}' is not supported; use TLSv1.2, TLSv1.3 or both")]
pub(crate) struct UnsupportedVersion(String);

impl std::str::FromStr for Versions {
    type Err = UnsupportedVersion;

    /// Parses names separated by spaces, in any letter case.
    fn from_str(text: &str) -> Result<Versions, UnsupportedVersion> {
        let mut v12 = false;
        let mut v13 = false;
        for name in text.split_whitespace() {
            match name.to_ascii_lowercase().as_str() {
                "tlsv1.2" => v12 = true,
                "tlsv1.3" => v13 = true,
                _ => return Err(UnsupportedVersion(name.into())),
            }
        }

        Ok(match (v12, v13) {
            (false, false) => Versions::Default,
            (true, true) => Versions::Both,
            (true, false) => Versions::Only(ProtocolVersion::TLSv1_2),
            (false, true) => Versions::Only(ProtocolVersion::TLSv1_3),
        })
    }
}

impl Versions {
    /// Returns the value as CONFIG GET shows it.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Versions::Default => "",
            Versions::Both => "TLSv1.2 TLSv1.3",
            Versions::Only(ProtocolVersion::TLSv1_2) => "TLSv1.2",
            Versions::Only(_) => "TLSv1.3",
        }
    }

    pub(crate) fn supported(self) -> Vec<&'static SupportedProtocolVersion> {
        let all = [&TLS13, &TLS12].into_iter();
        all.filter(|one| self.allows(one.version)).collect()
    }

    fn allows(self, version: ProtocolVersion) -> bool {
        !matches!(self, Versions::Only(only) if only != version)
    }
}

/// The node's client listener: what CONFIG GET reports about it, and an acceptor per version.
pub struct Listener {
    pub address: IpAddr,
    /// The files with which the node has started.
    pub files: Pair,
    pub(crate) certificate: Arc<Certificate>,
    /// How long a session ticket is valid, in seconds.
    pub(crate) ticket_lifetime_s: u32,
    only_1_2: TlsAcceptor,
    only_1_3: TlsAcceptor,
}

impl Listener {
    pub fn new(
        address: IpAddr,
        files: Pair,
        certificate: &Arc<Certificate>,
    ) -> Result<Listener, pontoon_net::tls::Error> {
        let only_1_2 = certificate.server_config_for(&[&TLS12])?;
        Ok(Listener {
            address,
            files,
            certificate: certificate.clone(),
            ticket_lifetime_s: only_1_2.ticketer.lifetime(),
            only_1_2: only_1_2.into(),
            only_1_3: certificate.server_config_for(&[&TLS13])?.into(),
        })
    }
}

/// Enforces the `tls-protocols` setting at this node.
#[derive(Default)]
pub struct TlsPolicy {
    /// Unset in a simulation, whose clients use no TLS.
    listener: OnceLock<Listener>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    versions: Versions,
    /// Clients accepted while the node was loading. Bounded by twice `maxclients`.
    provisional: Vec<(Weak<Client>, ProtocolVersion)>,
}

impl TlsPolicy {
    /// Registers the node's only client listener. Later calls are ignored.
    pub fn set_listener(&self, listener: Listener) {
        let _ = self.listener.set(listener);
    }

    pub(crate) fn listener(&self) -> Option<&Listener> {
        self.listener.get()
    }

    pub(crate) fn versions(&self) -> Versions {
        self.state.lock().versions
    }

    /// Sets the allowed TLS versions. Clients that were accepted while the node was loading are
    /// disconnected if their version is not allowed.
    pub(crate) fn set_versions(&self, versions: Versions) {
        let mut state = self.state.lock();
        state.versions = versions;
        state.provisional.retain(|(client, version)| {
            let allowed = versions.allows(*version);
            if !allowed && let Some(client) = client.upgrade() {
                client.kill();
            }
            allowed
        });
    }

    /// Returns the acceptor for the next handshake, if only one version is allowed.
    pub(crate) fn restricted_acceptor(&self) -> Option<&TlsAcceptor> {
        let listener = self.listener.get()?;
        match self.versions() {
            Versions::Default | Versions::Both => None,
            Versions::Only(ProtocolVersion::TLSv1_2) => Some(&listener.only_1_2),
            Versions::Only(_) => Some(&listener.only_1_3),
        }
    }

    /// Returns whether the TLS version of a finished handshake is allowed; the setting may have
    /// changed during the handshake. If the node is `loading`, the client is checked again when the
    /// setting changes.
    pub(crate) fn admit(
        &self,
        client: &Arc<Client>,
        version: ProtocolVersion,
        loading: bool,
    ) -> bool {
        let mut state = self.state.lock();
        if loading {
            let clients = &mut state.provisional;
            if clients.len() == clients.capacity() {
                clients.retain(|(client, _)| client.strong_count() > 0);
            }
            clients.push((Arc::downgrade(client), version));
        }
        state.versions.allows(version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Clients;

    #[test]
    fn only_clients_accepted_while_loading_are_disconnected() {
        let policy = TlsPolicy::default();
        let clients = Clients::new(1);
        let connect = |version, loading| {
            let client = clients.add(String::new(), String::new(), -1, 10).unwrap();
            assert!(policy.admit(&client, version, loading));
            client
        };

        let connected = [
            connect(ProtocolVersion::TLSv1_2, true),
            connect(ProtocolVersion::TLSv1_3, true),
            connect(ProtocolVersion::TLSv1_2, false),
        ];

        policy.set_versions("tlsv1.3".parse().unwrap());
        assert_eq!(
            connected.each_ref().map(|c| c.killed()),
            [true, false, false]
        );
        assert!(!policy.admit(&connected[2], ProtocolVersion::TLSv1_2, false));
    }
}
