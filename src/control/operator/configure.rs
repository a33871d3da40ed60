//! Keeps a cache's Secrets current, and applies its passwords and settings at the primary.
//!
//! Invariants: changes to passwords and settings are replicated through the Raft log, so they reach
//! every node without a restart. No password appears in an error or an event.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use kube::ResourceExt;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_control::http::HttpAccess;
use pontoon_kube::names::{CLIENT_PORT, reason, request};
use pontoon_kube::spec::PASSWORD_OVERLAP_SECONDS;
use pontoon_login::console_cas::{self, CLIENT_CA, CLIENT_CRL, Current};
use pontoon_login::revocation_lists::InvalidChange;
use pontoon_net::region_link::NOT_DELIVERED;
use pontoon_net::tls::peer::Credentials;
use pontoon_net::uri::service_uri;
use pontoon_resp::Value;
use pontoon_settings::{Kind, Setting};

use crate::context::{hosts, names, now_s};
use crate::observe::CONNECT_TIMEOUT;
use crate::owned::{self, Data, OwnSecret, data_of};
use crate::passwords::{self, Passwords};
use crate::reconcile::Pass;
use crate::state::AppliedSetting;
use crate::{certificates, shards};

/// How long a copy of a user's Secret is used. Those Secrets are polled, so that the operator need
/// not watch and hold every Secret in the cluster.
const USER_SECRET_TTL: Duration = Duration::from_secs(15);

fn uri(password: &str, host: &str) -> String {
    service_uri("default", password, host, CLIENT_PORT)
}

impl Pass<'_> {
    /// The content of a Secret that the spec names.
    pub(crate) async fn user_secret(&mut self, name: &str) -> anyhow::Result<Data> {
        let copies = &mut self.memory.user_secrets;
        copies.retain(|_, (read_at, _)| read_at.elapsed() < USER_SECRET_TTL);
        if let Some((_, data)) = copies.get(name) {
            return Ok(data.clone());
        }
        let secret = self.ctx.secret(self.cache, name).await?;
        let data = data_of(&secret.context("it does not exist in the cache's namespace")?);
        copies.insert(name.into(), (Instant::now(), data.clone()));
        Ok(data)
    }

    /// Creates or updates the cache's Secrets. Returns the Secret `NAME-keys` (the CA key and the
    /// passwords) and the TLS credentials for admin connections.
    pub(crate) async fn ensure_secrets(&mut self) -> anyhow::Result<(OwnSecret, Arc<Credentials>)> {
        let ctx = self.ctx;
        let cache = self.cache;
        let names = names(self.cache);

        let mut keys = ctx.own_secret(cache, &names.keys()).await?;
        if shards::is_derived(cache) {
            self.inherit_keys(&mut keys).await?;
            self.inherit_link();
        } else {
            certificates::ensure_authority(&mut keys, names.cache)?;
            self.ensure_link(&mut keys).await?;
            self.choose_password(&mut keys).await?;
        }
        if let Some(renewal) = cache.annotations().get(request::RENEW_CERTIFICATES) {
            keys.set(certificates::RENEWAL, renewal);
        }

        let passwords = Passwords::read(&keys);
        keys.save(ctx, cache).await?;
        let credentials = self.ensure_peer_certificates(&keys).await?;

        let mut server = ctx.own_secret(cache, &names.server()).await?;
        let replaced = self.choose_server_certificate(&mut server, &keys).await?;
        server.set("password", &passwords.published);
        // Write the clients' connection Secret first. Saving `server` starts the waiting period for
        // a new CA, which must not start before clients can get that CA.
        self.publish_connection(&passwords.published, &server)
            .await?;
        server.save(ctx, cache).await?;

        if let Some(text) = replaced {
            ctx.note(cache, reason::CERTIFICATES, text).await;
        }
        if certificates::is_changing_ca(&server) {
            self.doing = Some("waiting for clients to receive the new CA certificate".into());
        } else if passwords.is_pending() && self.is_standby() {
            self.doing =
                Some("waiting for the source to get the password in spec.passwordSecret".into());
        } else if passwords.is_pending() {
            self.doing = Some("changing the password".into());
        }
        Ok((keys, credentials))
    }

    /// Records the password that the spec or a rotation asks for.
    async fn choose_password(&mut self, keys: &mut OwnSecret) -> anyhow::Result<()> {
        let mut passwords = Passwords::read(keys);
        let rotation = self.cache.annotations().get(request::ROTATE_PASSWORD);
        if self.is_standby() && passwords.skip_rotation(rotation) {
            let text = "a standby has its source's password; change the password there".into();
            self.ctx
                .warn(self.cache, reason::REQUEST_FAILED, text)
                .await;
        }

        match self.chosen_password().await {
            Ok(chosen) => passwords.request(chosen, rotation),
            Err(error) if passwords.published.is_empty() => return Err(error),
            Err(error) => self.problems.push(format!("{error:#}")),
        }
        passwords.write(keys);
        Ok(())
    }

    async fn chosen_password(&mut self) -> anyhow::Result<Option<String>> {
        let Some(name) = &self.cache.spec.password_secret else {
            return Ok(None);
        };
        let data = self.user_secret(name).await;
        let password = data.and_then(|data| passwords::from_secret(&data));
        let context = || format!("cannot use the Secret {name} (spec.passwordSecret)");
        password.map(Some).with_context(context)
    }

    async fn publish_connection(&self, password: &str, server: &OwnSecret) -> anyhow::Result<()> {
        let names = names(self.cache);
        let mut secret = self.ctx.own_secret(self.cache, &names.connection()).await?;
        let (host, replica_host) = hosts(self.cache);

        secret.set("uri", uri(password, &host));
        secret.set("replica-uri", uri(password, &replica_host));
        secret.set(
            "fallback-uri",
            uri(password, &names.host(&names.fallback())),
        );
        for (name, value) in HttpAccess::new(&host, CLIENT_PORT, password).variables() {
            secret.set(name, value);
        }
        secret.set("host", host);
        secret.set("port", CLIENT_PORT);
        secret.set("username", "default");
        secret.set("password", password);
        secret.set("ca.crt", certificates::bundle(server));
        secret.save(self.ctx, self.cache).await
    }

    /// Opens an admin session to the primary.
    pub(crate) async fn session(&self) -> anyhow::Result<AdminSession> {
        let (cluster, id, address) = self.observed.primary_address()?;
        Ok(AdminSession::open(&cluster.credentials, address, id, CONNECT_TIMEOUT).await?)
    }

    /// Sets the default user's passwords on the primary: the current one, and previous ones that
    /// have not expired. Saving `keys` triggers the next reconcile pass, which writes a new
    /// password to the connection Secret.
    pub(crate) async fn apply_passwords(&mut self, keys: &mut OwnSecret) -> anyhow::Result<()> {
        let overlap_s = self.cache.spec.password_overlap_seconds;
        let overlap_s = overlap_s.unwrap_or(PASSWORD_OVERLAP_SECONDS);
        let passwords = Passwords::read(keys);
        let Some((accepted, next)) = passwords.next(&self.state.cluster, overlap_s, now_s()) else {
            return Ok(());
        };

        let mut words =
            Vec::from(["ACL", "SETUSER", "default", "on", "resetpass"].map(String::from));
        words.extend(accepted.iter().map(|password| format!(">{password}")));
        let reply = self.session().await?.ask(&words).await;
        match reply.context("cannot set the password")? {
            // The change applies, so an absent standby must not keep an old password published.
            Value::Error(text) if text.starts_with(NOT_DELIVERED) => {
                let text = format!("password: {}", text.trim_start_matches("ERR "));
                self.ctx.warn(self.cache, reason::PROBLEM, text).await;
            }
            Value::Error(text) => {
                // Report only the error code, because the rest of the reply may quote a password.
                let code = text.split(' ').next().unwrap_or_default();
                bail!("cannot set the password: the primary replied {code}");
            }
            _ => {}
        }

        next.write(keys);
        keys.save(self.ctx, self.cache).await?;
        if let Some(text) = passwords.change(&next, overlap_s) {
            self.ctx.note(self.cache, reason::PASSWORD, text).await;
        }
        Ok(())
    }

    /// Applies the settings that changed in the spec, and all of them to a new cluster. A value
    /// that the primary rejects does not keep the others from being applied.
    pub(crate) async fn apply_settings(&mut self) -> anyhow::Result<()> {
        let wanted = self.cache.spec.config();
        let applied = self.state.settings.clone();
        let is_new =
            self.state.configured != self.state.cluster || self.state.region.are_settings_due;
        let all = applied
            .keys()
            .map(String::as_str)
            .chain(wanted.keys().copied());
        let differs = |name: &&str| {
            let value = wanted.get(name).map(|value| recorded(name, value));
            is_new || value.as_ref() != applied.get(*name).map(|s| &s.value)
        };
        let mut due = Vec::from_iter(all.filter(differs).collect::<BTreeSet<&str>>());
        due.sort_by_key(|name| rank(name, wanted.get(name).is_some_and(|v| !v.is_empty())));

        let mut changed = Vec::new();
        if !due.is_empty() {
            let mut session = self.session().await?;
            for name in due {
                let original = match applied.get(name) {
                    Some(setting) => Some(setting.original.clone()),
                    // Record an empty list as the original. The current value is not the default,
                    // because the nodes started with the list from the spec.
                    None if name == "allow-list" => Some(String::new()),
                    // Record an empty document as the original. The current one may be too large
                    // for the state, and restoring it later could admit revoked clients.
                    None if is_document(name) => {
                        let current = current_value(&mut session, name).await?;
                        current.map(|_| String::new())
                    }
                    None => current_value(&mut session, name).await?,
                };
                let Some(original) = original else {
                    let why = "the nodes' release does not have it; change spec.version";
                    self.problems.push(format!("cannot set {name}: {why}"));
                    continue;
                };

                let value = wanted.get(name).unwrap_or(&original).clone();
                let is_omitted = !wanted.contains_key(name);
                let sent = match value_to_set(&mut session, name, &value, is_omitted).await? {
                    Ok(sent) => sent,
                    Err(why) => {
                        self.problems.push(format!("cannot set {name}: {why}"));
                        continue;
                    }
                };

                let reply = session.ask(&["CONFIG", "SET", name, &sent]).await;
                match reply.with_context(|| format!("cannot set {name}"))? {
                    Value::Error(text) if !text.starts_with("ERR ") => {
                        bail!("cannot set {name}: {text}");
                    }
                    Value::Error(text) => {
                        let why = text.split_once("') - ").map_or(&*text, |(_, why)| why);
                        self.problems.push(format!(
                            "cannot set {name} to {}: {why}",
                            quoted(name, &value)
                        ));
                    }
                    _ => {
                        changed.push(format!("{name} = {}", quoted(name, &sent)));
                        let value = recorded(name, &value);
                        let setting = AppliedSetting { value, original };
                        self.state.settings.insert(name.into(), setting);
                        if is_omitted {
                            self.state.settings.remove(name);
                        }
                    }
                }
            }
        }

        self.state.configured = self.state.cluster.clone();
        self.state.region.are_settings_due = false;
        self.save().await?;
        if !changed.is_empty() {
            let text = format!("set {}", changed.join(", "));
            self.ctx.note(self.cache, reason::SETTINGS, text).await;
            self.observe_durability().await;
        }
        Ok(())
    }
}

fn is_document(name: &str) -> bool {
    Setting::named(name).is_some_and(|setting| matches!(setting.kind, Kind::Document(_)))
}

/// The order in which settings are applied. A CA is trusted only while its revocation lists are
/// in place, and certificates are required only while there is a CA.
fn rank(name: &str, has_value: bool) -> i8 {
    match (name, has_value) {
        ("tls-client-crl", true) => -2,
        ("tls-client-ca", true) => -1,
        ("tls-client-ca", false) => 1,
        ("tls-client-crl", false) => 2,
        _ => 0,
    }
}

/// A value as it is stored in the state, which has no room for documents.
fn recorded(name: &str, value: &str) -> String {
    if is_document(name) {
        owned::digest(&value.into())
    } else {
        value.into()
    }
}

/// Quotes a value for an event. A document is described only by its length.
fn quoted(name: &str, value: &str) -> String {
    if is_document(name) && !value.is_empty() {
        format!("a text of {} bytes", value.len())
    } else {
        format!("{value:?}")
    }
}

/// Returns the value to send for a setting. To `value`, this adds the cache's current revocations,
/// and whatever the client certificates that the console has issued need, such as their CA. The
/// state records only `value`, so the additions never count as a change of the spec.
async fn value_to_set(
    session: &mut AdminSession,
    name: &str,
    value: &str,
    is_omitted: bool,
) -> anyhow::Result<Result<String, InvalidChange>> {
    if !console_cas::concerns(name) {
        return Ok(Ok(value.into()));
    }

    let authorities = current_value(session, CLIENT_CA).await?;
    let revocations = current_value(session, CLIENT_CRL).await?;
    let current = Current {
        authorities: &authorities.unwrap_or_default(),
        revocations: &revocations.unwrap_or_default(),
    };
    Ok(current.value_to_set(name, value, is_omitted))
}

/// Reads a setting with `CONFIG GET`. Returns `None` if the node does not know the setting.
async fn current_value(session: &mut AdminSession, name: &str) -> anyhow::Result<Option<String>> {
    let reply = session.ask(&["CONFIG", "GET", name]).await?;
    let pair = reply
        .as_slice()
        .ok_or_else(|| anyhow!("cannot read the setting {name}"))?;
    let value = pair.get(1).and_then(Value::as_bytes);
    Ok(value.map(|value| String::from_utf8_lossy(value).into()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn any_password_fits_into_the_uri() {
        let expected = "rediss://default:a%20b%2B%25%40%2F%23@c.default.svc:6379";
        assert_eq!(super::uri("a b+%@/#", "c.default.svc"), expected);
    }
}
