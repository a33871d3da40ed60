//! Makes requests that create a service safe to repeat, by a key that the client chooses.
//!
//! Invariants:
//! - A key belongs to one organization, and lasts until its service is deleted or it is released.
//!   So there are no more keys than services.
//! - Requests with the same key run one at a time.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::Forked;
use pontoon_console_provisioning::names::{hashed, new_id};
use pontoon_control::model::{Create, DesiredState, Role, Service};

use super::{CreateOptions, Operations};

/// The per-service setting that holds a [`Record`].
const RECORD: &str = "idempotency";
const KEY_LEN_MAX: usize = 255;

/// A client's key, with the request that it was sent with.
pub struct RequestKey {
    key: String,
    request_hash: String,
}

impl RequestKey {
    /// # Errors
    /// Fails unless the key has 1 to 255 printable ASCII characters.
    pub fn new(key: &[u8], mut request: Value) -> Result<RequestKey, Error> {
        let is_printable = |byte: &u8| matches!(byte, b' '..=b'~');
        if !(1..=KEY_LEN_MAX).contains(&key.len()) || !key.iter().all(is_printable) {
            return Err(Error::Invalid(format!(
                "invalid Idempotency-Key: use 1 to {KEY_LEN_MAX} printable ASCII characters"
            )));
        }

        request.sort_all_objects();
        Ok(RequestKey {
            key: String::from_utf8_lossy(key).into(),
            request_hash: hashed(&request.to_string()),
        })
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    key_hash: String,
    request_hash: String,
    /// The log index and the time to which a fork was restored.
    point: (u64, u64),
}

impl Operations {
    /// Like [`Operations::create_with`], but if `key` has already created a service, returns that
    /// service instead. The flag in the result is true in that case.
    pub async fn create_once(
        &self,
        key: &RequestKey,
        request: &Create,
        options: &CreateOptions,
    ) -> Result<(Service, bool), Error> {
        let _guard = self.lock_key(&key.key).await?;
        if let Some((service, _)) = self.created_with(key)? {
            return Ok((service, true));
        }

        // The key is stored first, so that a crash cannot leave the service without it.
        let id = new_id();
        let name = self.store_key(key, &id, (0, 0))?;
        let created = self.create_as(id, request, options);
        let service = created.inspect_err(|_| self.console.store.forget_task(&name))?;
        Ok((service, false))
    }

    /// Awaits `fork`, unless `key` has already created a service.
    pub async fn fork_once(
        &self,
        key: &RequestKey,
        fork: impl Future<Output = Result<Forked, Error>>,
    ) -> Result<Forked, Error> {
        let _guard = self.lock_key(&key.key).await?;
        if let Some((service, record)) = self.created_with(key)? {
            let (index, time_ms) = record.point;
            return Ok(Forked {
                service,
                index,
                time_ms,
            });
        }

        let forked = fork.await?;
        self.store_key(key, &forked.service.id, (forked.index, forked.time_ms))?;
        Ok(forked)
    }

    /// Lets the key that has created a service, if any, create another one.
    pub fn release_key(&self, id: &str) -> Result<(), Error> {
        self.authorize_change(id)?;
        Ok(self.console.store.unset(&format!("{RECORD}/{id}"))?)
    }

    fn key_hash(&self, key: &str) -> String {
        hashed(&format!("{} {key}", self.who.org))
    }

    async fn lock_key(&self, key: &str) -> Result<OwnedMutexGuard<()>, Error> {
        self.may(Role::Operator)?;
        let locks = &self.console.admin.settings.locks;
        Ok(locks.lock(&self.key_hash(key)).await)
    }

    /// Returns the records of a key, with the IDs of their services.
    fn records_of(&self, key: &str) -> anyhow::Result<Vec<(String, Record)>> {
        let key_hash = self.key_hash(key);
        let mut records = Vec::new();
        for (id, text) in self.console.store.settings(RECORD)? {
            let record: Record = serde_json::from_str(&text)?;
            records.extend((record.key_hash == key_hash).then_some((id, record)));
        }
        Ok(records)
    }

    fn created_with(&self, key: &RequestKey) -> Result<Option<(Service, Record)>, Error> {
        for (id, record) in self.records_of(&key.key)? {
            let service = self.console.store.service(&id)?;
            let Some(service) = service.filter(|s| s.wanted != DesiredState::Gone) else {
                continue;
            };

            if record.request_hash != key.request_hash {
                return Err(Error::Invalid(format!(
                    "this Idempotency-Key has created service {id} with a different request; use \
                     a new key"
                )));
            }
            return Ok(Some((service, record)));
        }
        Ok(None)
    }

    /// Records that `key` has created the service `id`, and returns the name of that setting.
    fn store_key(&self, key: &RequestKey, id: &str, point: (u64, u64)) -> Result<String, Error> {
        let name = format!("{RECORD}/{id}");
        let record = Record {
            key_hash: self.key_hash(&key.key),
            request_hash: key.request_hash.clone(),
            point,
        };
        self.console.store.set_json(&name, &record)?;
        Ok(name)
    }
}
