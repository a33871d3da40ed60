//! A cache's CA and the certificates for its nodes, for admin clients and for serving clients.
//!
//! Invariants: the CA's private key is never mounted in a pod. After a change of CA, the new server
//! certificate is used only once the new CA has been in the connection Secret long enough to reach
//! the clients' pods. A user's certificate is used only if it matches its private key and is valid
//! for the host in the service URI.

use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use kube::ResourceExt;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use serde_json::json;
use tempfile::TempDir;

use pontoon_kube::names::reason;
use pontoon_net::tls::ca::{Authority, CA_CERT, CA_KEY, Issued, LEAF_VALID};
use pontoon_net::tls::files::{self, Pair};
use pontoon_net::tls::peer::{Credentials, Files};

use crate::context::{names, now_s};
use crate::owned::{Data, Kind, OwnSecret, digest};
use crate::reconcile::Pass;
use crate::services::external_address;
use crate::shards;

/// How long a new CA is in the connection Secret before nodes use a certificate signed by it. The
/// kubelet updates a pod's mounted Secrets within about 90 seconds.
const CA_NOTICE_S: i64 = 120;
/// How long the previous CA stays in the connection Secret after a rotation, so that every node has
/// time to load the new certificate.
const CA_LINGER_S: i64 = 600;

/// The key in the Secret `NAME-keys` that stores the last value of the `renew-certificates`
/// annotation.
pub(crate) const RENEWAL: &str = "renewal";

/// The keys of the CA in the Secret `NAME-keys`.
pub(crate) const AUTHORITY: [&str; 2] = [CA, CA_KEY];

const CERT: &str = "tls.crt";
const KEY: &str = "tls.key";
const CA: &str = "ca.crt";
/// The Secret key that stores a digest of the certificate's subject, CA and renewal request. The
/// certificate is reissued when this digest changes.
const ISSUED_FOR: &str = "issued-for";
/// The Secret key that stores when the certificate is due for renewal, in Unix seconds.
const RENEW_AT: &str = "renew-at";
/// The Secret keys used during a CA rotation. They store the next CA, the previous CA, and the time
/// at which the rotation's current phase ends.
const NEXT_CA: &str = "next-ca.crt";
const PREVIOUS_CA: &str = "previous-ca.crt";
const PHASE_ENDS: &str = "ca-change-at";

/// The admin certificate in use, with the files that it was loaded from.
pub(crate) struct AdminCredentials {
    certificate: String,
    credentials: Arc<Credentials>,
    _files: TempDir,
}

/// Writes files into a private directory, because the TLS code reads certificates from files.
fn stage(files: &[(&str, &str)]) -> anyhow::Result<TempDir> {
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    for (name, content) in files {
        std::fs::write(dir.path().join(name), content).context("cannot write a temporary file")?;
    }
    Ok(dir)
}

fn pair_in(dir: &TempDir) -> Pair {
    Pair {
        cert: dir.path().join(CERT),
        key: dir.path().join(KEY),
    }
}

/// Creates the CA in the Secret `NAME-keys`, unless there is one.
pub(crate) fn ensure_authority(keys: &mut OwnSecret, cache: &str) -> anyhow::Result<()> {
    if keys.get(CA).is_empty() {
        let dir = stage(&[])?;
        let authority = Authority::create(dir.path(), &format!("Pontoon {cache}"))?;
        keys.set(CA, authority.cert_pem());
        keys.set(CA_KEY, std::fs::read_to_string(dir.path().join(CA_KEY))?);
    }
    Ok(())
}

/// Issues a certificate from the cache's CA into `secret`, unless the Secret already has a current
/// one for `subject`. Returns true if an earlier certificate was replaced.
fn issue(
    secret: &mut OwnSecret,
    keys: &OwnSecret,
    subject: &[String],
    sign: impl FnOnce(&Authority) -> Result<Issued, pontoon_net::tls::Error>,
) -> anyhow::Result<bool> {
    let renewal = keys.get(RENEWAL);
    let issued_for = digest(&json!([subject, keys.get(CA), renewal]));
    let is_fresh = secret
        .get(RENEW_AT)
        .parse()
        .is_ok_and(|at: i64| now_s() < at);
    if is_fresh && secret.get(ISSUED_FOR) == issued_for {
        return Ok(false);
    }

    let dir = stage(&[(CA_CERT, keys.get(CA)), (CA_KEY, keys.get(CA_KEY))])?;
    let issued = sign(&Authority::open(dir.path())?)?;

    let replaces = !secret.get(CERT).is_empty();
    secret.set(CERT, issued.cert_pem);
    secret.set(KEY, issued.key_pem);
    secret.set(CA, keys.get(CA));
    secret.set(ISSUED_FOR, issued_for);
    secret.set(RENEW_AT, now_s() + LEAF_VALID.as_secs() as i64 * 2 / 3);
    Ok(replaces)
}

/// A certificate from a Secret that the user provides.
struct UserCertificate {
    chain: String,
    key: String,
    ca: String,
}

impl UserCertificate {
    fn checked(data: &Data, host: &str) -> anyhow::Result<UserCertificate> {
        let text = |key: &str| {
            let text = data
                .get(key)
                .map(|text| text.trim_start_matches('\u{feff}'));
            text.filter(|text| !text.trim().is_empty())
        };
        let required = |key: &str| text(key).with_context(|| format!("it has no key {key}"));
        let chain = required(CERT)?;
        let key = required(KEY)?;

        pontoon_pem::certificates(chain.as_bytes()).map_err(|error| anyhow!("{CERT}: {error}"))?;
        pontoon_pem::private_key(key.as_bytes()).map_err(|error| anyhow!("{KEY}: {error}"))?;
        let dir = stage(&[(CERT, chain), (KEY, key)])?;
        // Replace the loader's error, which names the temporary files.
        let loaded = pair_in(&dir).load().map_err(|_| {
            anyhow!("{CERT} and {KEY} must be a PEM certificate chain and its private key")
        })?;

        let leaf = &loaded.cert[0];
        let issuer = &loaded.cert[loaded.cert.len() - 1];
        let leaf = ParsedCertificate::try_from(leaf)?;
        rustls::client::verify_server_name(&leaf, &ServerName::try_from(host)?).map_err(|_| {
            anyhow!(
                "its certificate is not valid for {host}; add that name to the certificate, or \
                 set spec.service.host to one of its names"
            )
        })?;

        Ok(UserCertificate {
            chain: chain.into(),
            key: key.into(),
            ca: text(CA).map_or_else(|| files::pem(issuer), for_clients),
        })
    }
}

/// Converts CAs to the PEM text that every client reads. Text that is already in that form is
/// returned unchanged, because any change would start a CA rotation.
fn for_clients(ca: &str) -> String {
    match pontoon_pem::normalize(ca.as_bytes(), pontoon_pem::Content::ServerAuthorities) {
        Ok(converted) if converted != ca.trim() => converted + "\n",
        _ => ca.into(),
    }
}

/// Advances the rotation to `ca` in the server Secret, and returns whether a certificate signed by
/// `ca` may be served yet. A new CA is first published to clients for `CA_NOTICE_S` seconds.
fn may_serve(server: &mut OwnSecret, ca: &str, now: i64) -> bool {
    let has_ended = server
        .get(PHASE_ENDS)
        .parse()
        .is_ok_and(|at: i64| now >= at);
    let served = server.get(CA).to_string();
    if served.is_empty() || served == ca {
        server.remove(NEXT_CA);
        if has_ended {
            server.remove(PREVIOUS_CA);
            server.remove(PHASE_ENDS);
        }
        return true;
    }

    if server.get(NEXT_CA) != ca {
        server.set(NEXT_CA, ca);
        server.set(PHASE_ENDS, now + CA_NOTICE_S);
        return false;
    }

    if has_ended {
        server.remove(NEXT_CA);
        server.set(PREVIOUS_CA, served);
        server.set(PHASE_ENDS, now + CA_LINGER_S);
    }
    has_ended
}

/// The CAs that clients must trust.
pub(crate) fn bundle(server: &OwnSecret) -> String {
    let all = [CA, NEXT_CA, PREVIOUS_CA].map(|key| server.get(key).trim());
    let present = all.into_iter().filter(|pem| !pem.is_empty());
    present.flat_map(|pem| [pem, "\n"]).collect()
}

impl Pass<'_> {
    /// Every name under which clients may reach the cache.
    fn server_names(&self) -> Vec<String> {
        let names = names(self.cache);
        let (host, replica_host) = crate::context::hosts(self.cache);
        let mut all = vec![host, replica_host];
        all.push(format!("*.{}", names.host(&names.nodes())));

        // A shard also serves clients of the service URI.
        let own = [names.primary(), names.replica(), names.fallback()];
        for service in own.into_iter().chain(self.cache.spec.shard_of.clone()) {
            let host = names.host(&service);
            all.push(format!("{service}.{}", names.namespace));
            all.extend([format!("{host}.cluster.local"), host, service]);
        }

        all.extend(self.endpoints.external.clone());
        all.extend(self.endpoints.external_replica.clone());
        if shards::is_derived(self.cache)
            && let Some(Some(first)) = self.ctx.shards_of(self.cache).first()
        {
            let service = self.ctx.watched(first, Kind::Service, &first.name_any());
            all.extend(service.as_deref().and_then(external_address));
            all.push(crate::context::hosts(first).0);
        }

        // Names that end in `.pontoon` are reserved for node identities. They would occur in a
        // namespace named pontoon.
        all.retain(|name| !name.ends_with(".pontoon"));
        all
    }

    /// Issues any missing or outdated node and admin certificates. Returns the admin credentials.
    pub(crate) async fn ensure_peer_certificates(
        &mut self,
        keys: &OwnSecret,
    ) -> anyhow::Result<Arc<Credentials>> {
        let ctx = self.ctx;
        let cache = self.cache;
        let names = names(self.cache);
        let cluster = &self.state.cluster;
        let subject = std::slice::from_ref(cluster);

        for node in &self.state.nodes {
            let mut secret = ctx.own_secret(cache, &names.node(node.id)).await?;
            issue(&mut secret, keys, subject, |ca| {
                ca.issue_node(cluster, node.id)
            })?;
            self.mount_link(&mut secret, node.witness);
            secret.save(ctx, cache).await?;
        }

        let mut admin = ctx.own_secret(cache, &names.admin()).await?;
        let is_same_cluster = admin.get("cluster-id") == cluster;
        let renewed = issue(&mut admin, keys, subject, |ca| ca.issue_admin(cluster))?;
        admin.set("cluster-id", cluster);
        admin.save(ctx, cache).await?;
        if renewed && is_same_cluster {
            let text = "renewed the certificates of the nodes".into();
            ctx.note(cache, reason::CERTIFICATES, text).await;
        }

        let loaded = self.memory.admin.as_ref();
        if let Some(loaded) = loaded.filter(|loaded| loaded.certificate == admin.get(CERT)) {
            return Ok(loaded.credentials.clone());
        }

        let dir = stage(&[CERT, KEY, CA].map(|name| (name, admin.get(name))))?;
        let files = Files {
            ca: dir.path().join(CA),
            pair: pair_in(&dir),
        };
        let credentials = Credentials::open(cluster, files)?;
        self.memory.admin = Some(AdminCredentials {
            certificate: admin.get(CERT).into(),
            credentials: credentials.clone(),
            _files: dir,
        });
        Ok(credentials)
    }

    /// Puts the TLS server certificate into the Secret `server`. Returns an event message if that
    /// replaced an earlier certificate. If the user's Secret (`spec.tlsSecret`) is unusable, the
    /// current certificate is kept.
    pub(crate) async fn choose_server_certificate(
        &mut self,
        server: &mut OwnSecret,
        keys: &OwnSecret,
    ) -> anyhow::Result<Option<String>> {
        let Some(name) = &self.cache.spec.tls_secret else {
            let names = self.server_names();
            let replaced = may_serve(server, keys.get(CA), now_s())
                && issue(server, keys, &names, |ca| ca.issue_server(&names))?;
            let text = "serving clients with a new certificate from the cache's own CA";
            return Ok(replaced.then(|| text.into()));
        };

        let data = self.user_secret(name).await;
        let checked = data
            .and_then(|data| UserCertificate::checked(&data, &crate::context::hosts(self.cache).0));
        let checked =
            checked.with_context(|| format!("cannot use the Secret {name} (spec.tlsSecret)"));
        let wanted = match checked {
            Ok(wanted) => wanted,
            Err(error) if server.get(CERT).is_empty() => return Err(error),
            Err(error) => {
                self.problems.push(format!("{error:#}"));
                return Ok(None);
            }
        };

        if !may_serve(server, &wanted.ca, now_s()) {
            return Ok(None);
        }
        let replaces = !["", &wanted.chain].contains(&server.get(CERT));
        server.set(CERT, wanted.chain);
        server.set(KEY, wanted.key);
        server.set(CA, wanted.ca);
        server.remove(ISSUED_FOR);
        server.remove(RENEW_AT);
        Ok(replaces.then(|| format!("serving clients with the certificate in the Secret {name}")))
    }
}

/// Whether a CA rotation is waiting for clients to receive the new CA.
pub(crate) fn is_changing_ca(server: &OwnSecret) -> bool {
    !server.get(NEXT_CA).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_ca_is_published_before_it_is_served_and_the_old_one_afterwards() {
        let mut server = OwnSecret::default();
        assert!(may_serve(&mut server, "old", 0));
        server.set(CA, "old");

        assert!(!may_serve(&mut server, "new", 1000));
        assert_eq!(bundle(&server), "old\nnew\n");
        assert!(!may_serve(&mut server, "new", 999 + CA_NOTICE_S));
        assert!(may_serve(&mut server, "new", 1000 + CA_NOTICE_S));

        server.set(CA, "new");
        assert!(may_serve(&mut server, "new", 1001 + CA_NOTICE_S));
        assert_eq!(bundle(&server), "new\nold\n");
        assert!(may_serve(
            &mut server,
            "new",
            1000 + CA_NOTICE_S + CA_LINGER_S
        ));
        assert_eq!(bundle(&server), "new\n");
    }

    #[test]
    fn a_users_certificate_must_match_its_key_and_the_host() {
        let dir = stage(&[]).unwrap();
        let authority = Authority::create(dir.path(), "test").unwrap();
        let issued = || authority.issue_server(&["c.default.svc".into()]).unwrap();
        let ours = issued();
        let other = issued();
        let check = |chain: &str, key: &str, host: &str| {
            let data = [(CERT, chain), (KEY, key)].map(|(k, v)| (k.to_string(), v.to_string()));
            let checked = UserCertificate::checked(&data.into(), host);
            checked.map(|c| c.ca).map_err(|error| error.to_string())
        };

        let chain = format!("\u{feff}{}{}", ours.cert_pem, authority.cert_pem());
        let chain = chain.replace('\n', "\r\n");
        let ca = check(&chain, &ours.key_pem, "c.default.svc").unwrap();
        assert_eq!(ca, authority.cert_pem());

        for (key, host, expected) in [
            (&*other.key_pem, "c.default.svc", "its private key"),
            ("", "c.default.svc", "no key tls.key"),
            (&ours.key_pem, "c.other.svc", "not valid for c.other.svc"),
        ] {
            assert!(check(&chain, key, host).unwrap_err().contains(expected));
        }
    }
}
