//! Copies a generated master key into the operator's namespace.
//!
//! The backups outlive the namespace of their cache, and nobody else may have this key.
//!
//! Invariant: a copy is never changed, and is deleted only after the backups that it opens.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, PostParams};
use kube::{Api, ResourceExt};
use sha2::{Digest, Sha256};

use pontoon_backup::MASTER_KEY;

use super::error::Error;
use super::ledger::{Stored, value_of};
use super::task::TaskContext;
use crate::context::Context;

const NAMESPACE_LABEL: &str = "pontoon.dev/key-of-namespace";
const CACHE_LABEL: &str = "pontoon.dev/key-of-cache";

/// The copy of the generated key, if there is such a key.
pub(super) fn of(stored: &Stored) -> Option<Secret> {
    let key = value_of(&stored.secret, MASTER_KEY)?;
    let namespace = stored.secret.namespace()?;

    // The key changes when a cache adopts earlier backups, so the name depends on it.
    let digest = Sha256::digest(key);
    let suffix = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    let name = format!("{namespace}.{}.{suffix:08x}", stored.secret.name_any());

    let mut copy = Secret::default();
    copy.metadata.name = Some(name);
    copy.metadata.labels = Some(BTreeMap::from([
        (NAMESPACE_LABEL.into(), namespace),
        (CACHE_LABEL.into(), stored.record.cache.clone()),
    ]));
    copy.data = Some([(MASTER_KEY.into(), ByteString(key.to_vec()))].into());
    copy.immutable = Some(true);
    Some(copy)
}

fn secrets(ctx: &Context) -> Api<Secret> {
    Api::namespaced(ctx.client.clone(), &ctx.options.namespace)
}

/// Stores `copy`, unless it exists, and remembers that it does.
pub(super) async fn save(task: TaskContext, copy: Secret) -> Result<(), Error> {
    let api = secrets(&task.ctx);
    match api.create(&PostParams::default(), &copy).await {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        Err(error) => {
            let action = format!("create a Secret in {}", task.ctx.options.namespace);
            return Err(Error::api(&action, &error));
        }
    }

    *task.shared.key_copy.lock() = copy.metadata.name;
    Ok(())
}

/// Deletes the copy of the generated key, if there is one.
pub(super) async fn delete(ctx: &Context, stored: &Stored) -> Result<(), Error> {
    let Some(name) = of(stored).and_then(|copy| copy.metadata.name) else {
        return Ok(());
    };

    let api = secrets(ctx);
    match api.delete(&name, &DeleteParams::default()).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(Error::api(&format!("delete the Secret {name}"), &error)),
    }
}
