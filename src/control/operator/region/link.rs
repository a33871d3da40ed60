//! Keeps a cache's end of the link in the Secret `NAME-keys`, gives it to the data nodes, and
//! publishes or accepts the invitation that carries the other end.
//!
//! Invariants: only a detachment removes a link that a standby has used, whatever the spec says. A
//! copy of a cache in another namespace has no link, so it cannot take the original's place.

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use serde_json::json;

use pontoon_control::invitation::Invitation;
use pontoon_kube::names::{CLIENT_PORT, reason};
use pontoon_kube::region::INVITATION_KEY;
use pontoon_net::region_link::{End, FILE_NAME, FORMER_FILE_NAME, Link, parse_secret};

use super::Role;
use crate::context::{hosts, names};
use crate::owned::{Data, Kind, OwnSecret};
use crate::passwords::Passwords;
use crate::reconcile::Pass;

/// The keys in the Secret `NAME-keys` of this cache's end of the link, and of the invited end.
const OWN_END: &str = "region-link";
const INVITED_END: &str = "region-link-invited";
/// The key in that Secret of this cache's end of a link that has ended after a promotion.
const FORMER_END: &str = "region-link-former";
/// The key in that Secret of the nodes' link file, which the other shards read there.
const SHARED_FILE: &str = "region-link-file";
/// The annotation of a pod with the version of its Secret, while that has a link file.
const LINK_VERSION: &str = "pontoon.dev/link-version";

fn read_end(keys: &OwnSecret, key: &str) -> Option<Link> {
    parse_secret(keys.get(key)).ok()
}

/// Revokes the link of a pair that has ended in this `generation`. After a promotion, the nodes
/// keep it as the former link, because the old source may still be running.
pub(super) fn end_link(keys: &mut OwnSecret, generation: u64) {
    if let Some(link) = read_end(keys, OWN_END).filter(|_| generation > 1) {
        keys.set(FORMER_END, json!(link));
    }
    remove_link(keys);
}

fn remove_link(keys: &mut OwnSecret) {
    keys.remove(OWN_END);
    keys.remove(INVITED_END);
    keys.remove(SHARED_FILE);
}

/// Reads the invitation in a user's Secret. `kubectl create secret --from-file` names the key after
/// the file, so a Secret's only key may have any name.
fn invitation_in(data: &Data) -> anyhow::Result<Invitation> {
    let only = data.values().next().filter(|_| data.len() == 1);
    let text = data.get(INVITATION_KEY).or(only);
    let text = text.with_context(|| format!("it has no key {INVITATION_KEY}"))?;
    Ok(Invitation::parse(text)?)
}

fn with_client_port(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]:{CLIENT_PORT}")
    } else {
        format!("{host}:{CLIENT_PORT}")
    }
}

impl Pass<'_> {
    /// Where the other region reaches this cache; `None` until its load balancer has an address.
    fn own_endpoint(&self) -> Option<String> {
        let service = self.cache.spec.service.clone().unwrap_or_default();
        let kind = service.kind.unwrap_or_default();
        let host = match service.host {
            None if kind.eq_ignore_ascii_case("LoadBalancer") => self.endpoints.external.clone(),
            _ => Some(hosts(self.cache).0),
        };

        let chosen = self.region_options().endpoint;
        chosen.or(host.as_deref().map(with_client_port))
    }

    pub(super) async fn read_invitation(&mut self, name: &str) -> anyhow::Result<Invitation> {
        let data = self.user_secret(name).await;
        let invitation = data.and_then(|data| invitation_in(&data));
        invitation
            .with_context(|| format!("cannot use the Secret {name} (spec.region.invitationSecret)"))
    }

    /// Creates, accepts or revokes the link in `keys`, and prepares the nodes' link file.
    pub(crate) async fn ensure_link(&mut self, keys: &mut OwnSecret) -> anyhow::Result<()> {
        if self.is_copy() {
            remove_link(keys);
            keys.remove(FORMER_END);
        } else if self.is_first_copy() {
            self.accept_invitation(keys).await?;
        } else if self.state.region.role == Role::None {
            self.offer_link(keys)?;
        }

        self.region.former_link_file = read_end(keys, FORMER_END).map(|end| json!(end).to_string());
        self.region.link_file = read_end(keys, OWN_END).map(|mut link| {
            if let Some(peer) = self.region_options().peer_endpoint {
                link.peer = peer;
            }
            if link.end == End::Second {
                link.own = self.own_endpoint().unwrap_or_default();
            }
            json!(link).to_string()
        });

        if let Some(text) = &self.region.link_file
            && text != keys.get(SHARED_FILE)
        {
            keys.set(SHARED_FILE, text);
            keys.save(self.ctx, self.cache).await?;
            self.wake_shards();
        }
        Ok(())
    }

    /// At a shard other than 0, takes the link files of shard 0.
    pub(crate) fn inherit_link(&mut self) {
        let keys = self.first_keys().filter(|_| !self.is_copy());
        let mut keys = keys.unwrap_or_default();
        self.region.link_file = keys.remove(SHARED_FILE);
        self.region.former_link_file = keys.remove(FORMER_END);
    }

    fn is_first_copy(&self) -> bool {
        let state = &self.state;
        let has_replaced = state.previous.is_some() || !state.kept.is_empty();
        state.is_copying() && !has_replaced && state.region.generation == 0
    }

    /// Takes the link and the password from the invitation. This is repeated until the first copy
    /// is complete, so that a user can correct an outdated invitation.
    async fn accept_invitation(&mut self, keys: &mut OwnSecret) -> anyhow::Result<()> {
        let found = match self.region_options().invitation_secret {
            Some(name) => self.read_invitation(&name).await,
            None if keys.get(OWN_END).is_empty() => {
                bail!("the cache was created as a standby; set spec.region.invitationSecret")
            }
            None => return Ok(()),
        };
        let invitation = match found {
            Ok(invitation) => invitation,
            Err(error) if keys.get(OWN_END).is_empty() => return Err(error),
            // The Secret may be deleted as soon as it has been read.
            Err(_) => return Ok(()),
        };

        keys.set(OWN_END, json!(invitation.link));
        let mut passwords = Passwords::read(keys);
        passwords.published = invitation.client_password().into();
        passwords.write(keys);
        Ok(())
    }

    /// Makes an unpaired cache's link follow `spec.region.invite`.
    fn offer_link(&mut self, keys: &mut OwnSecret) -> anyhow::Result<()> {
        let is_wanted = self.region_options().invite == Some(true);
        if let Some(link) = read_end(keys, OWN_END) {
            if !is_wanted && self.state.region.is_link_unused && link.end == End::First {
                remove_link(keys);
            }
            return Ok(());
        }

        self.state.region.has_followed = false;
        self.state.region.peer.clear();
        if is_wanted
            && self.region_obstacle().is_none()
            && let Some(endpoint) = self.own_endpoint()
        {
            let (own, invited) = Link::create(&endpoint, "")?;
            keys.set(OWN_END, json!(own));
            keys.set(INVITED_END, json!(invited));
        }
        Ok(())
    }

    /// Puts the link files into the Secret of a data node, where they are beside the peer CA.
    pub(crate) fn mount_link(&self, secret: &mut OwnSecret, is_witness: bool) {
        for (name, file) in [
            (FILE_NAME, &self.region.link_file),
            (FORMER_FILE_NAME, &self.region.former_link_file),
        ] {
            match file.as_ref().filter(|_| !is_witness) {
                Some(text) => secret.set(name, text),
                None => secret.remove(name),
            }
        }
    }

    /// Annotates a pod whose link file has changed. Its kubelet then updates the mounted Secret at
    /// once, instead of within 90 seconds.
    pub(crate) async fn refresh_link(&self, pod: &Pod) -> anyhow::Result<()> {
        let name = pod.name_any();
        let key = ObjectRef::new(&name).within(names(self.cache).namespace);
        let secret = self.ctx.stores.secrets.get(&key);
        let is_link = |key: &String| key == FILE_NAME || key == FORMER_FILE_NAME;
        let linked = secret.filter(|s| s.data.iter().any(|data| data.keys().any(is_link)));
        let version = linked.and_then(|secret| secret.resource_version());
        if pod.annotations().get(LINK_VERSION) == version.as_ref() {
            return Ok(());
        }

        let patch = json!({ "metadata": { "annotations": { LINK_VERSION: version } } });
        self.ctx.patch(self.cache, Kind::Pod, &name, patch).await
    }

    /// Keeps the Secret `NAME-invitation` current while the spec asks for it, and deletes it
    /// otherwise. A failure is reported, and does not block repairs.
    pub(crate) async fn publish_invitation(&mut self, keys: &OwnSecret) {
        if let Err(error) = self.write_invitation(keys).await {
            self.problems.push(format!("{error:#}"));
        }
    }

    async fn write_invitation(&mut self, keys: &OwnSecret) -> anyhow::Result<()> {
        let ctx = self.ctx;
        let cache = self.cache;
        let name = names(cache).invitation();
        let is_wanted = self.region_options().invite == Some(true);

        let Some(mut link) = read_end(keys, INVITED_END).filter(|_| is_wanted) else {
            let key = ObjectRef::new(&name).within(names(cache).namespace);
            let is_own = |uid: &String| Some(uid) == cache.metadata.uid.as_ref();
            if let Some(secret) = ctx.stores.secrets.get(&key)
                && secret.owner_references().iter().any(|o| is_own(&o.uid))
            {
                ctx.delete(cache, Kind::Secret, &secret.metadata, false)
                    .await?;
            }
            return Ok(());
        };

        // A standby that came earlier would copy a cache without its password and settings.
        let mut secret = ctx.own_secret(cache, &name).await?;
        let is_new = secret.get(INVITATION_KEY).is_empty();
        let endpoint = self.own_endpoint();
        let Some(endpoint) = endpoint.filter(|_| self.is_configured || !is_new) else {
            return Ok(());
        };

        link.peer.clone_from(&endpoint);
        let invitation = Invitation {
            link,
            password: Passwords::read(keys).published,
            service_password: None,
            plan: self.plan,
            memory_mib: self.state.memory_mib,
            encrypted_disks: self.encrypts(),
        };
        secret.set(INVITATION_KEY, serde_json::to_string_pretty(&invitation)?);
        match secret.save(ctx, cache).await {
            // The watched copy was outdated, and the newer one triggers another pass.
            Err(error) if crate::owned::is_conflict(&error) => {}
            saved => saved?,
        }

        self.region.has_invitation = true;
        if is_new {
            let text = format!("the Secret {name} invites a standby, which connects to {endpoint}");
            ctx.note(cache, reason::INVITED, text).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_is_found_under_any_single_key_and_never_quoted() {
        let (_, link) = Link::create("east:6379", "").unwrap();
        let text =
            json!({ "link": link, "password": "SECRET", "plan": "startup", "memory_mib": 1 });
        let text = text.to_string();
        let read = |entries: &[(&str, &str)]| {
            let data = entries.iter().map(|(k, v)| (k.to_string(), v.to_string()));
            let found = invitation_in(&data.collect());
            found.map_or_else(|error| error.to_string(), |found| found.link.peer)
        };

        assert_eq!(
            read(&[("west.json", &format!("\u{feff}{text}\r\n"))]),
            "east:6379"
        );
        assert_eq!(read(&[("a", ""), (INVITATION_KEY, &text)]), "east:6379");
        assert_eq!(
            read(&[("a", ""), ("b", &text)]),
            "it has no key invitation.json"
        );

        let error = read(&[("a", &text.replace("startup", "SECRET"))]);
        assert!(error.contains("not an invitation") && !error.contains("SECRET"));
    }

    #[test]
    fn an_ipv6_address_gets_brackets() {
        assert_eq!(with_client_port("fd00::1"), "[fd00::1]:6379");
        assert_eq!(with_client_port("10.0.0.1"), "10.0.0.1:6379");
    }
}
