//! Opens and deletes archives with the Secrets of one namespace.
//!
//! Always: Secrets are read when they are needed, so a rotation takes effect with the next job.

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};

use pontoon_backup::key::MasterKey;
use pontoon_backup::{MASTER_KEY, Repository, StoreCredentials};
use pontoon_kube::launch::ArchiveSource;

use super::error::Error;
use super::ledger::value_of;
use super::record::Timeline;

pub struct Access<'a> {
    pub secrets: Api<Secret>,
    /// The Secret with the generated master key, if it has been read already.
    pub own: Option<&'a Secret>,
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

    pub async fn credentials(&self, source: &ArchiveSource) -> Result<StoreCredentials, Error> {
        let name = &source.credentials_secret;
        let data = self.secret(name).await?.data.into_iter().flatten();
        let pairs = data.map(|(key, value)| (key, text_of(&value.0)));
        StoreCredentials::from_pairs(pairs).map_err(|e| Error::Other(format!("Secret {name}: {e}")))
    }

    pub async fn master_key(&self, source: &ArchiveSource) -> Result<MasterKey, Error> {
        let name = &source.master_key_secret;
        let secret = self.secret(name).await?;
        let text = text_of(value_of(&secret, MASTER_KEY).unwrap_or_default());
        let invalid = |e| Error::Other(format!("key {MASTER_KEY} of the Secret {name}: {e}"));
        MasterKey::parse(&text).map_err(invalid)
    }

    /// Opens an archive that exists.
    pub async fn open(&self, source: &ArchiveSource) -> Result<Repository, Error> {
        let credentials = self.credentials(source).await?;
        let key = self.master_key(source).await?;
        let (store, cluster) = (&source.store, &source.timeline);
        Ok(Repository::open_with(store, &credentials, &key, cluster, false).await?)
    }

    /// Deletes the archive of a timeline. Returns a warning if it has to be left in the store.
    pub async fn delete(&self, timeline: &Timeline) -> Result<Option<String>, Error> {
        let source = &timeline.source;
        let (store, cluster) = (&source.store, &source.timeline);
        let deleted = async {
            let credentials = self.credentials(source).await?;
            Ok(Repository::remove_with(store, &credentials, cluster).await?)
        };
        match deleted.await {
            Ok(()) => Ok(None),
            // No backup was ever stored there, and the bucket may not even exist.
            Err(_) if source.seen == 0 => Ok(None),
            Err(Error::MissingSecret(name)) => Ok(Some(format!(
                "cannot delete the expired backups because the Secret {name} no longer exists; \
                 delete {store}/{cluster} from the store"
            ))),
            Err(error) => Err(error),
        }
    }
}

/// A Secret's value. One that was created from a file on Windows can have a BOM or be UTF-16.
fn text_of(bytes: &[u8]) -> String {
    pontoon_common::input::decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into())
}
