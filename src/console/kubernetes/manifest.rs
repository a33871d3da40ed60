//! Translates between a service and its `Cache`. These functions send no requests.
//!
//! Invariant: a patch contains only fields that the console manages and whose values need to
//! change. The catalog's storage class, Service and scheduling options are written only when the
//! `Cache` is created, so that editing the catalog never replaces the nodes or the address of a
//! running service.

use std::collections::BTreeMap;

use anyhow::anyhow;
use kube::Resource as _;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use pontoon_common::time::millis;
use pontoon_console_provisioning::catalog::kubernetes::{HOST, RETENTION_DAYS_MAX, RegionConfig};
use pontoon_console_provisioning::catalog::{self, Catalog};
use pontoon_console_provisioning::names::checked_name;
use pontoon_console_provisioning::service::new_service;
use pontoon_control::model::{Create, Day, DesiredState, Service, Window};
use pontoon_control::plan::Plan as Tier;
use pontoon_kube::names::deletion::FINALIZER;
use pontoon_kube::quantity::Quantity;
use pontoon_kube::{Cache, CacheSpec, CacheStatus, pruning};

/// The label of every `Cache` that a console created.
pub(crate) const LABEL: &str = pontoon_kube::names::label::CONSOLE;

// These annotations hold the service's fields that the spec lacks, so that a console can rebuild
// its database row from the `Cache` alone.
const NAME: &str = "console.pontoon.dev/name";
const ORGANIZATION: &str = "console.pontoon.dev/organization";
const CLOUD: &str = "console.pontoon.dev/cloud";
const REGION: &str = "console.pontoon.dev/region";
const RELEASE: &str = "console.pontoon.dev/release";
const NEXT_RELEASE: &str = "console.pontoon.dev/next-release";
const WINDOW: &str = "console.pontoon.dev/window";
/// The annotation for a plan ID with a size, such as `startup-4`. `spec.plan` holds only the tier.
const PLAN: &str = "console.pontoon.dev/plan";

/// A `Cache` resource as read from the API server.
#[derive(Debug, Clone, Default)]
pub(crate) struct Resource {
    pub name: String,
    pub generation: i64,
    pub created_ms: i64,
    /// Whether the operator archives the last writes when the `Cache` is deleted.
    pub has_finalizer: bool,
    pub is_deleted: bool,
    /// Whether an older definition has pruned the `Cache`. `spec` is complete, but not `status`.
    pub is_pruned: bool,
    pub annotations: Value,
    pub spec: Value,
    pub status: CacheStatus,
}

impl Resource {
    pub(crate) fn parse(mut object: Value) -> Option<Resource> {
        let mut metadata = object.get_mut("metadata")?.take();
        let created = millis(metadata["creationTimestamp"].as_str()?).ok()?;
        let mut spec = object["spec"].take();
        let pruning = pruning::restore(&metadata, &mut spec, &object["status"]);

        Some(Resource {
            name: metadata["name"].as_str()?.into(),
            generation: metadata["generation"].as_i64()?,
            created_ms: created.cast_signed(),
            has_finalizer: metadata["finalizers"]
                .as_array()
                .is_some_and(|all| all.contains(&json!(FINALIZER))),
            is_deleted: metadata["deletionTimestamp"].is_string(),
            is_pruned: pruning.has_lost_seal(),
            annotations: metadata["annotations"].take(),
            spec,
            // Each shard has a monitor of its own.
            status: Option::<CacheStatus>::deserialize(&object["status"])
                .ok()?
                .unwrap_or_default()
                .of_own_shard(),
        })
    }

    /// The value of an annotation, or an empty string.
    pub(crate) fn annotation(&self, key: &str) -> &str {
        self.annotations[key].as_str().unwrap_or_default()
    }

    /// The IDs of the cloud and the region in which the `Cache` was created.
    pub(crate) fn place(&self) -> (&str, &str) {
        (self.annotation(CLOUD), self.annotation(REGION))
    }

    /// Whether the operator has processed the current spec, according to
    /// `status.observedGeneration`.
    pub(crate) fn is_observed(&self) -> bool {
        self.status.observed_generation >= Some(self.generation)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.spec["stopped"] == true
    }

    pub(crate) fn has_backups(&self) -> bool {
        self.spec["backup"].is_object()
    }

    pub(crate) fn shard_count(&self) -> u16 {
        u16::deserialize(&self.spec["shards"]).unwrap_or(1)
    }

    fn tier(&self) -> String {
        let plan = self.spec["plan"].as_str();
        plan.unwrap_or_default().to_ascii_lowercase()
    }

    /// Returns the plan ID from the annotation, or just the tier if the annotation is missing or no
    /// longer matches because someone has edited `spec.plan`.
    fn plan(&self) -> String {
        let id = self.annotation(PLAN);
        let tier = self.tier();
        if tier_of(id) == tier { id.into() } else { tier }
    }

    fn memory(&self) -> Option<Quantity> {
        Quantity::deserialize(&self.spec["memory"]).ok()
    }
}

fn tier_of(plan: &str) -> &str {
    Tier::of_id(plan).map_or(plan, |tier| tier.name())
}

/// The tag of an image reference.
fn tag_of(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    let last = name.rsplit('/').next().unwrap_or(name);
    last.split_once(':').map_or("latest", |(_, tag)| tag)
}

/// Returns the fields of the JSON object `wanted` whose values differ in `actual`. In a merge
/// patch, a null value removes the field.
fn differences(actual: &Value, wanted: Value) -> Map<String, Value> {
    let Value::Object(mut wanted) = wanted else {
        return Map::new();
    };
    wanted.retain(|key, value| actual[key] != *value);
    wanted
}

/// Returns the JSON merge patch that makes `cache` match `service`, or `None` if it already does.
/// `held_days` is the minimum backup retention that applies after a recent downgrade.
pub(crate) fn patch(
    catalog: &Catalog,
    config: &RegionConfig,
    service: &Service,
    held_days: u32,
    cache: &Resource,
) -> Option<Value> {
    // If the service's plan or release is no longer in the catalog, the spec fields that would come
    // from the catalog are left unchanged.
    let plan = catalog.plan(&service.plan);
    let mut spec = json!({});
    let memory_mib = u64::from(service.memory_mib);
    if cache.plan() != service.plan || cache.memory().and_then(|m| m.mib()) != Some(memory_mib) {
        spec["plan"] = json!(tier_of(&service.plan));
        spec["memory"] = json!(Quantity::from_mib(memory_mib));
        if let Some(plan) = plan {
            let limit = |value: u64| Some(value).filter(|value| *value > 0);
            let cpu_millis = limit(plan.cpu_percent.saturating_mul(10));
            spec["cpu"] = json!(cpu_millis.map(Quantity::from_millis));
            spec["disk"] = json!(limit(plan.disk_mib).map(Quantity::from_mib));
        }
    }

    match catalog.release(&service.release) {
        Some(release) if release.id == catalog::OWN => spec["version"] = Value::Null,
        Some(release) if release.is_for(true) => spec["version"] = json!(tag_of(&release.image)),
        _ => {}
    }
    spec["stopped"] = json!((service.wanted == DesiredState::Off).then_some(true));
    let mut spec = differences(&cache.spec, spec);

    let mut backup = json!({ "hour": service.backup_hour });
    if let Some(plan) = plan {
        backup["retentionDays"] = json!(plan.history_days.max(held_days.min(RETENTION_DAYS_MAX)));
    }
    if !cache.has_backups() {
        backup["store"] = json!(config.backup_store);
        backup["credentialsSecret"] = json!(config.backup_credentials_secret);
        backup["masterKeySecret"] = json!(config.backup_master_key_secret);
    }
    let backup = differences(&cache.spec["backup"], backup);
    if !backup.is_empty() && (cache.has_backups() || config.backup_store.is_some()) {
        spec.insert("backup".into(), backup.into());
    }

    let window = service.window;
    let annotations = json!({
        NAME: service.name,
        ORGANIZATION: service.org,
        CLOUD: service.cloud,
        REGION: service.region,
        PLAN: Some(&service.plan).filter(|id| *id != tier_of(id)),
        RELEASE: service.release,
        NEXT_RELEASE: Some(&service.next_release).filter(|release| !release.is_empty()),
        WINDOW: format!("{} {}", window.day.name(), window.hour),
    });
    let annotations = differences(&cache.annotations, annotations);
    let is_needed = !spec.is_empty() || !annotations.is_empty();
    is_needed.then(|| json!({ "metadata": { "annotations": annotations }, "spec": spec }))
}

/// Adds the disk of a tiered service to `patch`, if `cache` would otherwise have a smaller one.
pub(crate) fn enlarge_disk(patch: &mut Option<Value>, cache: &Resource, disk_mib: u64) {
    let patched = patch.as_ref().and_then(|patch| patch["spec"].get("disk"));
    let disk = Quantity::deserialize(patched.unwrap_or(&cache.spec["disk"]));
    if disk
        .ok()
        .and_then(|disk| disk.mib())
        .is_some_and(|mib| mib < disk_mib)
    {
        patch.get_or_insert_default()["spec"]["disk"] = json!(Quantity::from_mib(disk_mib));
    }
}

/// Builds the `Cache` manifest for a new service.
pub(crate) fn new_cache(catalog: &Catalog, config: &RegionConfig, service: &Service) -> Value {
    let mut cache = patch(catalog, config, service, 0, &Resource::default()).unwrap_or_default();
    cache["apiVersion"] = json!(Cache::api_version(&()));
    cache["kind"] = json!(Cache::kind(&()));
    cache["metadata"]["name"] = json!(service.id);
    cache["metadata"]["labels"] = json!({ LABEL: "true" });

    let host = |suffix: &str| {
        Some(format!(
            "{}{suffix}.{}",
            service.id,
            config.domain.as_ref()?
        ))
    };
    let annotations = |suffix: &str| {
        let host = host(suffix).unwrap_or_default();
        let all = config.service_annotations.iter();
        let all: BTreeMap<_, _> = all.map(|(k, v)| (k, v.replace(HOST, &host))).collect();
        Some(all).filter(|all| !all.is_empty())
    };

    let replica_annotations = annotations("-replica").filter(|_| config.domain.is_some());
    let options = json!({
        "type": config.service_type,
        "annotations": annotations(""),
        "replicaAnnotations": replica_annotations,
        "host": host(""),
        "replicaHost": host("-replica"),
    });
    let options = differences(&Value::Null, options);

    let fixed = json!({
        "storageClassName": config.storage_class,
        "service": Some(options).filter(|options| !options.is_empty()),
        "scheduling": config.scheduling,
    });
    for (field, value) in differences(&Value::Null, fixed) {
        cache["spec"][field] = value;
    }
    cache
}

/// Gives a new `Cache` this number of shards. An earlier definition of `Cache` lacks the field.
pub(crate) fn set_shards(cache: &mut Value, count: usize) {
    if count > 1 {
        cache["spec"]["shards"] = json!(count);
    }
}

/// Reconstructs a service's record from the spec and annotations of its `Cache`.
///
/// # Errors
/// Fails if `spec.plan` is not a known plan.
pub(crate) fn service_of(cache: &Resource) -> anyhow::Result<Service> {
    let spec = CacheSpec {
        plan: cache.tier(),
        memory: cache.memory(),
        ..CacheSpec::default()
    };
    let memory_mib = spec
        .size(spec.plan().map_err(|why| anyhow!(why))?)
        .memory_mib;

    let create = Create {
        name: checked_name(cache.annotation(NAME)).unwrap_or_else(|_| cache.name.clone()),
        cloud: cache.annotation(CLOUD).into(),
        region: cache.annotation(REGION).into(),
        plan: cache.plan(),
    };
    let details = (
        &create,
        u32::try_from(memory_mib)?,
        cache.annotation(RELEASE),
    );
    let new = new_service(&cache.name, cache.annotation(ORGANIZATION), details);

    let window = cache.annotation(WINDOW).split_once(' ');
    let window = window.and_then(|(day, hour)| {
        let day = Day::of(day)?;
        let hour = hour.parse().ok().filter(|hour| *hour < 24)?;
        Some(Window { day, hour })
    });

    Ok(Service {
        wanted: if cache.is_stopped() {
            DesiredState::Off
        } else {
            DesiredState::On
        },
        created_ms: cache.created_ms,
        next_release: cache.annotation(NEXT_RELEASE).into(),
        window: window.unwrap_or(new.window),
        backup_hour: u8::deserialize(&cache.spec["backup"]["hour"]).ok(),
        ..new
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::testing::service;

    fn catalog() -> Catalog {
        Catalog::open(Path::new("no such file"), None).unwrap()
    }

    fn config() -> RegionConfig {
        RegionConfig {
            domain: Some("cache.test".into()),
            service_annotations: [("dns".into(), HOST.into())].into(),
            storage_class: Some("fast".into()),
            backup_store: Some("s3://b/p".into()),
            backup_credentials_secret: Some("s3".into()),
            ..RegionConfig::default()
        }
    }

    fn stored(config: &RegionConfig, service: &Service) -> Resource {
        let mut object = new_cache(&catalog(), config, service);
        object["metadata"]["generation"] = json!(1);
        object["metadata"]["creationTimestamp"] = json!("1970-01-01T00:00:01Z");
        Resource::parse(object).unwrap()
    }

    #[test]
    fn a_new_cache_has_the_plan_and_the_regions_options() {
        let expected = json!({
            "plan": "business", "memory": "1024Mi", "cpu": "2000m", "disk": "16384Mi",
            "storageClassName": "fast",
            "backup": { "store": "s3://b/p", "credentialsSecret": "s3", "retentionDays": 3 },
            "service": {
                "host": "s-1.cache.test",
                "annotations": { "dns": "s-1.cache.test" },
                "replicaHost": "s-1-replica.cache.test",
                "replicaAnnotations": { "dns": "s-1-replica.cache.test" },
            },
        });
        assert_eq!(stored(&config(), &service()).spec, expected);
        let bare = stored(&RegionConfig::default(), &service());
        assert_eq!(bare.spec.as_object().unwrap().len(), 4);
    }

    #[test]
    fn an_adopted_service_equals_the_original_and_needs_no_patch() {
        let original = Service {
            wanted: DesiredState::Off,
            next_release: "2".into(),
            backup_hour: Some(4),
            window: Window {
                day: Day::Monday,
                hour: 23,
            },
            ..service()
        };
        let cache = stored(&config(), &original);
        assert_eq!(service_of(&cache).unwrap(), original);
        assert_eq!(patch(&catalog(), &config(), &original, 0, &cache), None);
    }

    #[test]
    fn a_patch_leaves_other_fields_alone() {
        let mut cache = stored(&config(), &service());
        cache.spec["memory"] = json!("1Gi");
        cache.spec["disk"] = json!("50Gi");
        cache.spec["storageClassName"] = json!("slow");
        cache.spec["backup"]["store"] = json!("s3://other");
        assert_eq!(patch(&catalog(), &config(), &service(), 0, &cache), None);

        cache.spec["stopped"] = json!(true);
        let premium = Service {
            plan: "premium".into(),
            ..service()
        };
        let expected = json!({
            "plan": "premium", "memory": "1024Mi", "disk": "16384Mi", "stopped": null,
            "backup": { "retentionDays": 13 },
        });
        let patch = patch(&catalog(), &config(), &premium, 0, &cache).unwrap();
        assert_eq!(patch["spec"], expected);
    }

    #[test]
    fn a_size_is_a_tier_with_its_own_limits_and_survives_adoption() {
        let large = Service {
            plan: "business-4".into(),
            memory_mib: 4096,
            ..service()
        };
        let resize = |to: &Service, cache: &Resource| patch(&catalog(), &config(), to, 0, cache);
        let grown = resize(&large, &stored(&config(), &service())).unwrap();
        let expected = json!({ "memory": "4096Mi", "cpu": "3000m", "disk": "24576Mi" });
        assert_eq!(grown["spec"], expected);

        let cache = stored(&config(), &large);
        assert_eq!(cache.spec["plan"], "business");
        assert_eq!(service_of(&cache).unwrap(), large);
        assert_eq!(resize(&large, &cache), None);
        let shrunk = resize(&service(), &cache).unwrap();
        assert_eq!(shrunk["metadata"]["annotations"], json!({ PLAN: null }));
    }

    #[test]
    fn held_history_extends_the_retention_up_to_the_operators_limit() {
        let cache = stored(&config(), &service());
        for (held_days, expected) in [(20, 20), (90, 35)] {
            let patch = patch(&catalog(), &config(), &service(), held_days, &cache).unwrap();
            assert_eq!(patch["spec"]["backup"]["retentionDays"], expected);
        }
    }

    #[test]
    fn a_field_that_an_older_definition_hides_still_counts() {
        let record = pruning::record("u-1", &json!({ "shards": 3 }));
        let mut object = new_cache(&catalog(), &config(), &service());
        object["metadata"]["uid"] = json!("u-1");
        object["metadata"]["generation"] = json!(1);
        object["metadata"]["creationTimestamp"] = json!("1970-01-01T00:00:01Z");
        object["metadata"]["annotations"][pruning::RECORD] = json!(record);

        let cache = Resource::parse(object).unwrap();
        assert!(cache.is_pruned);
        assert_eq!(cache.shard_count(), 3);
    }

    #[test]
    fn the_version_is_the_tag_of_the_image() {
        let images = ["a:1", "host:5000/a:1", "a:1@sha256:ab", "host:5000/a"];
        assert_eq!(images.map(tag_of), ["1", "1", "1", "latest"]);
    }
}
