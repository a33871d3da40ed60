//! Opens and deletes archives with the Secrets of one namespace.
//!
//! Invariant: credentials are read from their Secret on each use, so rotated credentials take
//! effect with the next backup job.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use kube::api::PostParams;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use pontoon_backup::key::MasterKey;
use pontoon_backup::{MASTER_KEY, Repository, StoreCredentials, WorkloadIdentity};
use pontoon_kube::launch::ArchiveSource;

use super::error::Error;
use super::ledger::value_of;
use super::record::Timeline;
use crate::owned::digest;

/// The lifetime of a ServiceAccount token for workload identity. A backup job gets one token, so
/// this also limits the job's duration.
const TOKEN_LIFETIME_S: u32 = 86_400;

pub(super) struct Access<'a> {
    pub secrets: Api<Secret>,
    /// The Secret with the generated master key, if it has been read already.
    pub own: Option<&'a Secret>,
    /// The ServiceAccount for workload identity.
    pub account: Option<&'a str>,
}

impl Access<'_> {
    async fn secret(&self, name: &str) -> Result<Secret, Error> {
        if let Some(own) = self.own.filter(|own| own.name_any() == name) {
            return Ok(own.clone());
        }
        let found = self.secrets.get_opt(name).await;
        let found = found.map_err(|e| Error::api(&format!("read the Secret {name}"), &e))?;
        found.ok_or_else(|| Error::MissingSecret(name.into()))
    }

    pub(super) async fn credentials(
        &self,
        source: &ArchiveSource,
    ) -> Result<StoreCredentials, Error> {
        let name = &source.credentials_secret;
        let data = self.secret(name).await?.data.into_iter().flatten();
        let pairs = data.map(|(key, value)| (key, text_of(&value.0)));
        let invalid = |error| Error::Other(format!("Secret {name}: {error}"));
        let mut credentials = StoreCredentials::from_pairs(pairs).map_err(invalid)?;

        if let Some(identity) = WorkloadIdentity::of(&credentials, &source.store)
            && let Some(account) = self.account
        {
            identity.use_token(&mut credentials, &self.token(account, identity).await?);
        }
        Ok(credentials)
    }

    /// Requests a token for the ServiceAccount `account`, with the cloud provider as its audience.
    /// Writes the token to a file and returns the path. Each job replaces the file. It is never
    /// deleted, because the store's client reads it repeatedly.
    async fn token(&self, account: &str, identity: WorkloadIdentity) -> Result<PathBuf, Error> {
        let namespace = self.secrets.namespace().unwrap_or_default();
        let accounts =
            Api::<ServiceAccount>::namespaced(self.secrets.clone().into_client(), namespace);
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": { "audiences": [identity.audience], "expirationSeconds": TOKEN_LIFETIME_S },
        });

        let reply = accounts
            .create_subresource("token", account, &PostParams::default(), &request)
            .await;
        let action = format!("get a token of the ServiceAccount {account}");
        let reply: Value = reply.map_err(|error| Error::api(&action, &error))?;
        let token = reply["status"]["token"].as_str().unwrap_or_default();

        let name = digest(&json!(account));
        let path = std::env::temp_dir().join(format!("{namespace}.{name}.{}", identity.scheme));
        let written = tempfile::NamedTempFile::new().and_then(|file| {
            std::fs::write(&file, token)?;
            Ok(file.persist(&path)?)
        });
        written.map_err(|error| Error::Other(format!("cannot store a token: {error}")))?;
        Ok(path)
    }

    pub(super) async fn master_key(&self, source: &ArchiveSource) -> Result<MasterKey, Error> {
        let name = &source.master_key_secret;
        let secret = self.secret(name).await?;
        let text = text_of(value_of(&secret, MASTER_KEY).unwrap_or_default());
        let invalid = |e| Error::Other(format!("key {MASTER_KEY} of the Secret {name}: {e}"));
        MasterKey::parse(&text).map_err(invalid)
    }

    /// Opens the archive at `source`. Fails if it does not exist.
    pub(super) async fn open(&self, source: &ArchiveSource) -> Result<Repository, Error> {
        let credentials = self.credentials(source).await?;
        let key = self.master_key(source).await?;
        let store = &source.store;
        let cluster = &source.timeline;
        Ok(Repository::open_with(store, &credentials, &key, cluster, false).await?)
    }

    /// Deletes the archive of a timeline. Returns a warning if it has to be left in the store.
    pub(super) async fn delete(&self, timeline: &Timeline) -> Result<Option<String>, Error> {
        let source = &timeline.source;
        let store = &source.store;
        let cluster = &source.timeline;
        if timeline.is_inherited {
            return Ok(Some(format!(
                "this cache no longer needs {store}/{cluster}; delete it from the store if the \
                 cache that wrote it is gone"
            )));
        }

        let deleted = async {
            let credentials = self.credentials(source).await?;
            Ok(Repository::remove_with(store, &credentials, cluster).await?)
        };
        match deleted.await {
            Ok(()) => Ok(None),
            // Ignore the error: this archive never held a backup, and its bucket may not even
            // exist.
            Err(_) if source.seen == 0 => Ok(None),
            Err(Error::MissingSecret(name)) => Ok(Some(format!(
                "cannot delete the expired backups because the Secret {name} no longer exists; \
                 delete {store}/{cluster} from the store"
            ))),
            Err(error) => Err(error),
        }
    }
}

/// Decodes a Secret's value. A value from a Windows file may have a byte order mark or be UTF-16.
fn text_of(bytes: &[u8]) -> String {
    pontoon_common::input::decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into())
}
