//! The Secret that holds a cache's backup record, its generated master key, and a copy of its
//! users, allow-list and settings. The Secret has no owner reference, so it outlives the cache.
//!
//! Invariants: updates are conditional on the Secret's `resourceVersion`. The Secret is written
//! only when its content changes, and never if this release cannot parse it. A generated master key
//! is used only after it has been stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt};
use parking_lot::Mutex;

use pontoon_backup::MASTER_KEY;
use pontoon_backup::key::MasterKey;
use pontoon_kube::Cache;
use pontoon_kube::launch::ArchiveSource;
use pontoon_kube::names::{OPERATOR, label};

use super::error::Error;
use super::record::{Record, VERSION, canonical};
use crate::context::Context;

/// The label that names the cache on its backup Secret. The usual `label::CACHE` is not used, so
/// that the Secret is not deleted along with the cache's other objects.
pub(super) const BACKUPS_OF: &str = "pontoon.dev/backups-of";
const RECORD: &str = "record.json";
/// Maximum number of attempts to update the Secret when concurrent changes cause conflicts.
const UPDATE_ATTEMPTS_MAX: usize = 4;

/// The name of a cache's backup Secret. It includes part of the cache's UID, so a cache that is
/// recreated under the same name gets a new Secret.
pub(super) fn secret_name(cache: &str, uid: &str) -> String {
    format!("{cache}-backups-{}", uid.get(..8).unwrap_or(uid))
}

/// A cache's backup Secret, together with the backup record decoded from it.
#[derive(Clone, PartialEq)]
pub(super) struct Stored {
    pub secret: Secret,
    pub record: Record,
}

impl Stored {
    fn new(cache: &Cache) -> Stored {
        let name = cache.name_any();
        let uid = cache.uid().unwrap_or_default();
        let mut secret = Secret::default();
        secret.metadata.name = Some(secret_name(&name, &uid));
        secret.metadata.labels = Some(BTreeMap::from([
            (label::MANAGED_BY.into(), OPERATOR.into()),
            (BACKUPS_OF.into(), name.clone()),
        ]));
        let record = Record {
            version: VERSION,
            cache: name,
            uid,
            ..Record::default()
        };
        Stored { secret, record }
    }

    pub(super) fn decode(secret: Secret) -> Result<Stored, Error> {
        let unreadable = |problem: &str| {
            let name = secret.name_any();
            Error::Other(format!(
                "cannot read {RECORD} in the Secret {name}: {problem}"
            ))
        };

        let text = value_of(&secret, RECORD).unwrap_or_default();
        // Discard the parser's error, because its message may quote the Secret's content.
        let json: serde_json::Value = serde_json::from_slice(text).unwrap_or_default();
        if json["version"].as_u64() > Some(VERSION.into()) {
            return Err(unreadable("a newer release wrote it; upgrade the operator"));
        }

        let record = serde_json::from_value::<Record>(json).ok();
        let record = record.filter(|r| secret_name(&r.cache, &r.uid) == secret.name_any());
        let record = record.ok_or_else(|| unreadable("it was changed; restore its content"))?;
        Ok(Stored { secret, record })
    }

    pub(super) fn encode(mut self) -> Result<Secret, Error> {
        let text = serde_json::to_vec(&self.record).map_err(|e| Error::Other(e.to_string()))?;
        self.set(RECORD, text);
        Ok(self.secret)
    }

    pub(super) fn set(&mut self, key: &str, value: Vec<u8>) {
        let data = self.secret.data.get_or_insert_default();
        data.insert(key.into(), ByteString(value));
    }

    /// Whether the Secret is a copy, in which case the original cache may still write its archives.
    pub(super) fn is_copy(&self) -> bool {
        if self.record.secret_uid.is_some() {
            return self.record.secret_uid != self.secret.metadata.uid;
        }

        // Earlier releases recorded no UID, so compare times instead. An original Secret was
        // created before the backups that it lists, and a copy after them.
        let created = self.secret.creation_timestamp();
        let created_ms = created.map_or(0, |at| at.0.as_millisecond().unsigned_abs());
        self.last_backup_ms() < Some(created_ms)
    }

    fn last_backup_ms(&self) -> Option<u64> {
        let timelines = self.record.timelines.iter();
        timelines.map(|t| t.archived_ms.max(t.base_ms)).max()
    }

    /// Takes over the backup record, the generated master key, and the saved users and settings of
    /// an earlier `Cache` resource that had the same cluster.
    pub(super) fn adopt(&mut self, earlier: &Stored, now: u64) {
        self.secret.data.clone_from(&earlier.secret.data);
        self.record = Record {
            uid: self.record.uid.clone(),
            gone_ms: None,
            ..earlier.record.clone()
        };

        let sources = self.record.timelines.iter_mut().map(|t| &mut t.source);
        for source in sources.filter(|s| s.master_key_secret == earlier.secret.name_any()) {
            source.master_key_secret = self.secret.name_any();
        }
        if earlier.is_copy() {
            self.record.branch_off(now);
        }
    }

    /// Updates the record from the cache's spec and current cluster ID, and generates a master key
    /// if the spec needs one.
    pub(super) fn follow(&mut self, cache: &Cache, cluster: Option<&str>) {
        if cluster.is_some_and(|cluster| cluster != self.record.cluster) {
            self.record.keep_replaced(pontoon_backup::now_ms());
        }
        self.record.follow(&cache.spec, cluster);
        let mut backup = cache.spec.backup.iter();
        let needs_key = backup.any(|backup| backup.master_key_secret.is_none());
        if needs_key && value_of(&self.secret, MASTER_KEY).is_none() {
            self.set(MASTER_KEY, MasterKey::generate().into());
        }
    }
}

pub(super) fn value_of<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(&secret.data.as_ref()?.get(key)?.0)
}

/// The archive to which the spec sends the backups of `cluster`.
pub(super) fn destination(cache: &Cache, cluster: &str) -> Option<ArchiveSource> {
    let backup = cache.spec.backup.as_ref()?;
    let own = || secret_name(&cache.name_any(), &cache.uid().unwrap_or_default());
    Some(ArchiveSource {
        store: canonical(&backup.store),
        credentials_secret: backup.credentials_secret.clone(),
        master_key_secret: backup.master_key_secret.clone().unwrap_or_else(own),
        timeline: cluster.into(),
        seen: 0,
    })
}

/// Returns a cache's backup Secret as the operator's watch last saw it. Sends no API request.
pub(super) fn watched(ctx: &Context, cache: &Cache) -> Result<Option<Stored>, Error> {
    let name = secret_name(&cache.name_any(), &cache.uid().unwrap_or_default());
    let key = ObjectRef::new(&name).within(&cache.namespace().unwrap_or_default());
    let secret = ctx.stores.secrets.get(&key);
    secret.map(|s| Stored::decode((*s).clone())).transpose()
}

/// Returns the watched backup records of all existing or deleted caches that have this `name`, in
/// the namespace of `neighbor`.
pub(super) fn all_named(ctx: &Context, neighbor: &Cache, name: &str) -> Vec<Stored> {
    let secrets = ctx.stores.secrets.state_filter(|secret| {
        secret.metadata.namespace == neighbor.metadata.namespace
            && secret.labels().get(BACKUPS_OF).is_some_and(|of| of == name)
    });
    let decode = |secret: &Arc<Secret>| Stored::decode((**secret).clone()).ok();
    secrets.iter().filter_map(decode).collect()
}

/// Finds the newest backup record left by an earlier `Cache` resource with the same name, among the
/// records whose cluster ID satisfies `is_own`.
pub(super) fn predecessor(
    ctx: &Context,
    cache: &Cache,
    is_own: impl Fn(&str) -> bool,
) -> Option<Stored> {
    all_named(ctx, cache, &cache.name_any())
        .into_iter()
        .filter(|stored| Some(&stored.record.uid) != cache.metadata.uid.as_ref())
        .filter(|stored| is_own(&stored.record.cluster) && !stored.record.timelines.is_empty())
        .max_by_key(|stored| (stored.last_backup_ms(), stored.secret.creation_timestamp()))
}

/// Reads and writes the backup Secret of one cache.
#[derive(Default)]
pub(super) struct Ledger {
    /// The backup Secret as this process last read or wrote it. The watch may have an older
    /// version.
    known: Mutex<Option<Arc<Stored>>>,
    writing: tokio::sync::Mutex<()>,
}

impl Ledger {
    /// Returns the cached backup Secret, or `None` if it does not exist. Sends no API request.
    pub(super) fn get(&self, ctx: &Context, cache: &Cache) -> Result<Option<Arc<Stored>>, Error> {
        let mut known = self.known.lock();
        if known.is_none() {
            *known = watched(ctx, cache)?.map(Arc::new);
        }
        Ok(known.clone())
    }

    /// Applies `change`, creating the Secret if necessary, and returns the result.
    pub(super) async fn update(
        &self,
        ctx: &Context,
        cache: &Cache,
        change: impl Fn(&mut Stored),
    ) -> Result<Arc<Stored>, Error> {
        let _writing = self.writing.lock().await;
        let api: Api<Secret> = ctx.api(cache);
        let known = self.get(ctx, cache)?;
        let mut before = known.unwrap_or_else(|| Arc::new(Stored::new(cache)));
        let name = before.secret.name_any();
        let failed = |error| Error::api(&format!("write the Secret {name}"), &error);

        for _ in 0..UPDATE_ATTEMPTS_MAX {
            let exists = before.secret.metadata.resource_version.is_some();
            let mut after = (*before).clone();
            change(&mut after);
            after.record.secret_uid = after.secret.uid();
            if exists && after == *before {
                *self.known.lock() = Some(before.clone());
                return Ok(before);
            }

            let secret = after.encode()?;
            let params = PostParams::default();
            let written = if exists {
                api.replace(&name, &params, &secret).await
            } else {
                api.create(&params, &secret).await
            };
            match written {
                Ok(secret) => {
                    let stored = Arc::new(Stored::decode(secret)?);
                    *self.known.lock() = Some(stored.clone());
                    return Ok(stored);
                }
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                Err(error) => return Err(failed(error)),
            }

            before = Arc::new(match api.get_opt(&name).await.map_err(failed)? {
                Some(secret) => Stored::decode(secret)?,
                // The Secret was deleted. Create it again, because its master key is still needed.
                None => {
                    let mut again = (*before).clone();
                    again.secret.metadata = Stored::new(cache).secret.metadata;
                    again
                }
            });
        }

        Err(Error::Other(format!(
            "cannot write the Secret {name}: another client keeps changing it"
        )))
    }
}
