//! Turns the encrypted volumes of a `Cache` on and off, and reports their state.
//!
//! Invariants:
//! - The console only names the region's Secret, so no key passes through it.
//! - A service that should be encrypted is never created without a key.
//! - A `Cache` keeps the Secret that it has, because another may not open its volumes.

use serde_json::{Value, json};

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::kubernetes::RegionConfig;
use pontoon_console_service_state::encryption::{Encryptions, ObservedDisks};
use pontoon_control::encryption::NodeDisk;
use pontoon_control::shards;
use pontoon_kube::names::DECRYPT;
use pontoon_kube::status::{NodeReport, condition};

use crate::manifest::Resource;

const FIELD: &str = "diskEncryption";

fn has_key(cache: &Resource) -> bool {
    cache.spec[FIELD].is_object()
}

/// Gives a new `cache` the region's key, if it should be encrypted.
///
/// # Errors
/// Fails if it needs a key, and the region has none.
pub(crate) fn prepare(
    cache: &mut Value,
    config: &RegionConfig,
    is_encrypted: bool,
) -> Result<(), Error> {
    if is_encrypted {
        cache["spec"][FIELD] = json!({ "secretName": config.require_disk_key_secret()? });
    }
    Ok(())
}

/// Returns the merge patch that gives `cache` the `requested` encryption, if it needs one.
///
/// # Errors
/// Fails as [`prepare`] does.
pub(crate) fn patch(
    cache: &Resource,
    config: &RegionConfig,
    requested: Option<bool>,
) -> Result<Option<Value>, Error> {
    let is_confirmed = cache.annotation(DECRYPT) == "true";
    let confirmation = |value: Option<&str>| json!({ "annotations": { DECRYPT: value } });
    let mut conditions = cache.status.conditions.iter();
    let has_encrypted_volumes = conditions.any(|c| c.type_ == condition::ENCRYPTED);

    match requested {
        Some(true) if !has_key(cache) => {
            let mut patch = json!({ "metadata": confirmation(None) });
            prepare(&mut patch, config, true)?;
            Ok(Some(patch))
        }
        Some(true) if is_confirmed => Ok(Some(json!({ "metadata": confirmation(None) }))),
        Some(false) if has_key(cache) || has_encrypted_volumes && !is_confirmed => {
            let metadata = confirmation(Some("true"));
            Ok(Some(
                json!({ "metadata": metadata, "spec": { FIELD: null } }),
            ))
        }
        _ => Ok(None),
    }
}

/// Publishes the volumes of the `cache` that runs the shard `id`.
pub(crate) fn observe(encryptions: &Encryptions, id: &str, cache: &Resource) -> anyhow::Result<()> {
    let (service, shard) = shards::split(id);
    // The record lets an undeleted service be encrypted again.
    if service == id && has_key(cache) && encryptions.requested(id)?.is_none() {
        encryptions.request(id, true)?;
    }
    // Without the fingerprints in the status, every disk would look unencrypted.
    let mut nodes = cache.status.nodes.iter();
    if cache.is_pruned && has_key(cache) && nodes.all(|node| node.disk_key_id.is_empty()) {
        return Ok(());
    }

    let disk_of = |node: &NodeReport| NodeDisk {
        shard,
        node: node.id,
        encrypted: !node.disk_key_id.is_empty(),
        key_id: Some(node.disk_key_id.clone()).filter(|key_id| !key_id.is_empty()),
        previous_key_ids: Vec::new(),
        missing_key_ids: Vec::new(),
        retired: false,
        error: None,
    };
    let disks: Vec<NodeDisk> = cache.status.nodes.iter().map(disk_of).collect();

    // Only the operator knows the Secret's first key, and tells whether all nodes use it.
    let mut conditions = cache.status.conditions.iter();
    let is_current = conditions.any(|c| c.type_ == condition::ENCRYPTED && c.status == "True");
    let first = disks.first().filter(|_| is_current);
    let observed = ObservedDisks {
        has_key: has_key(cache),
        key_id: first.and_then(|disk| disk.key_id.clone()),
        disks,
    };
    encryptions.observe(id, Some(observed));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_changes_only_on_request_and_keeps_its_secret() {
        let region = RegionConfig {
            disk_key_secret: Some("of-region".into()),
            ..RegionConfig::default()
        };
        let plain = Resource::default();
        let encrypted = Resource {
            spec: json!({ FIELD: { "secretName": "own" } }),
            ..Resource::default()
        };
        let spec =
            |cache, requested| Some(patch(cache, &region, requested).unwrap()?["spec"].take());

        let named = json!({ FIELD: { "secretName": "of-region" } });
        assert_eq!(spec(&plain, Some(true)), Some(named));
        assert_eq!(spec(&encrypted, Some(false)), Some(json!({ FIELD: null })));
        assert_eq!(spec(&encrypted, Some(true)), None);
        assert_eq!(spec(&encrypted, None), None);
        assert_eq!(spec(&plain, Some(false)), None);

        let metadata = |cache, requested| {
            patch(cache, &region, Some(requested)).unwrap().unwrap()["metadata"].take()
        };
        let confirmed = json!({ "annotations": { DECRYPT: "true" } });
        assert_eq!(metadata(&encrypted, false), confirmed);
        let withdrawn = json!({ "annotations": { DECRYPT: null } });
        assert_eq!(metadata(&plain, true), withdrawn);

        let error = patch(&plain, &RegionConfig::default(), Some(true)).unwrap_err();
        assert!(error.to_string().contains("set disk_key_secret"), "{error}");
    }
}
