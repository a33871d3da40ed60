//! Builds the pods and PersistentVolumeClaims that the operator creates.
//!
//! Invariants: every pod satisfies the restricted Pod Security profile and has CPU and memory
//! limits. [`Template::digest`] changes exactly when a node's pod must be recreated to apply a
//! change.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};

use pontoon_backup::WorkloadIdentity;
use pontoon_control::plan::Plan;
use pontoon_kube::Cache;
use pontoon_kube::image;
use pontoon_kube::launch::{ArchiveSource, NodeLaunch, Origin, VolumeLaunch, env, path};
use pontoon_kube::names::{self, label, slice};
use pontoon_kube::spec::{DiskEncryption, Size};

use crate::context::names;
use crate::machines::{HOSTNAME, ZONE};
use crate::owned::{self, DIGEST};
use crate::state::{NAMESPACE, NodeRecord, State, VOLUME};
use crate::{Options, shards};

/// The annotation of a pod that may not share a machine while another one is free.
pub(crate) const STRICT_SPREAD: &str = "pontoon.dev/strict-spread";
/// The pod annotation that records the pod's memory limit in MiB.
pub(crate) const MEMORY: &str = "pontoon.dev/memory-mib";
/// The memory limit of a witness. It is small and fixed, because a witness holds no data set.
const WITNESS_MEMORY_MIB: u64 = 256;
/// The memory request of a verification pod. The pod's memory limit is that of a data node, but
/// only data with very large elements needs that much.
const VERIFY_MEMORY_MIB: u64 = 512;
/// The user ID and group ID that the Pontoon image runs as.
const USER: u32 = 10001;

fn size(cache: &Cache) -> Size {
    cache.spec.size(cache.spec.plan().unwrap_or(Plan::Hobbyist))
}

/// The pod spec that nodes and verifications have in common.
fn common_spec(options: &Options, cache: &Cache, command: &str, memory_mib: u64) -> Value {
    let spec = &cache.spec;
    let scheduling = spec.scheduling.clone().unwrap_or_default();
    let tag = spec.version.as_ref().unwrap_or(&options.tag);
    let shared_secrets = options
        .pull_secrets
        .iter()
        .map(|name| json!({ "name": name }));
    let own_secrets = spec.image_pull_secrets.iter().flatten().map(|s| json!(s));
    let memory = format!("{memory_mib}Mi");
    let cpu_millis = size(cache).cpu_millis;
    let field = |name: &str, path: &str| json!({ "name": name, "valueFrom": { "fieldRef": { "fieldPath": path } } });
    let user = (!options.openshift).then_some(USER);

    let mut pod = json!({
        "containers": [{
            "name": names::CONTAINER,
            "image": image::join(&options.repository, tag),
            "imagePullPolicy": options.pull_policy,
            "command": ["pontoon", "pod", command],
            "env": [field(env::IP, "status.podIP"), field(env::MACHINE, "spec.nodeName")],
            "resources": {
                "requests": { "memory": memory, "cpu": format!("{}m", cpu_millis / 10) },
                "limits": { "memory": memory, "cpu": format!("{cpu_millis}m") },
            },
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
            },
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": [],
        }],
        "securityContext": {
            "runAsNonRoot": true,
            "runAsUser": user,
            "runAsGroup": user,
            "fsGroup": user,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": { "type": "RuntimeDefault" },
        },
        // A Service named pontoon would set variables that a node reads as its configuration.
        "enableServiceLinks": false,
        "imagePullSecrets": shared_secrets.chain(own_secrets).collect::<Vec<_>>(),
        "nodeSelector": scheduling.node_selector,
        "tolerations": scheduling.tolerations,
        "affinity": scheduling.affinity,
        "priorityClassName": scheduling.priority_class_name,
        "volumes": [],
    });
    mount(
        &mut pod,
        "scratch",
        path::SCRATCH,
        json!({ "emptyDir": {} }),
    );
    pod
}

fn push(list: &mut Value, item: Value) {
    list.as_array_mut().expect("it is a list").push(item);
}

fn mount(pod: &mut Value, name: &str, at: &str, mut volume: Value) {
    volume["name"] = json!(name);
    push(&mut pod["volumes"], volume);
    let mount = json!({ "name": name, "mountPath": at });
    push(&mut pod["containers"][0]["volumeMounts"], mount);
}

fn secret(name: &str) -> Value {
    json!({ "secret": { "secretName": name, "defaultMode": 0o440 } })
}

/// Builds an optional volume with one `key` of a Secret, or with all its keys. A node needs the
/// Secret only for a restore, so its pod must still start after the Secret has been deleted.
fn optional_secret(name: &str, key: Option<&str>) -> Value {
    let mut volume = secret(name);
    volume["secret"]["optional"] = json!(true);
    volume["secret"]["items"] = json!(key.map(|key| [json!({ "key": key, "path": key })]));
    volume
}

/// Mounts the keys of an encrypted volume. The Secret is optional, so that a node without it
/// starts, and reports with its exit code that its data is intact.
fn mount_disk_key(pod: &mut Value, keys: &DiskEncryption) {
    let mut volume = optional_secret(&keys.secret_name, None);
    volume["secret"]["items"] = json!([{ "key": keys.key(), "path": path::DISK_KEY_FILE }]);
    mount(pod, "disk-key", path::DISK_KEY, volume);
}

fn mount_archive(pod: &mut Value, cache: &Cache, source: &ArchiveSource) {
    let credentials = optional_secret(&source.credentials_secret, None);
    mount(pod, "store", path::STORE_CREDENTIALS, credentials);
    let key = optional_secret(&source.master_key_secret, Some("master.key"));
    mount(pod, "master-key", path::MASTER_KEY, key);

    if let Some(account) = &cache.spec.service_account_name {
        let tokens = WorkloadIdentity::ALL.map(|identity| {
            let token = json!({ "audience": identity.audience, "path": identity.scheme });
            json!({ "serviceAccountToken": token })
        });
        pod["serviceAccountName"] = json!(account);
        mount(
            pod,
            "identity",
            path::IDENTITY,
            json!({ "projected": { "sources": tokens } }),
        );
    }
}

/// Adds the spec's labels and annotations to a pod's metadata. The operator's labels take
/// precedence.
fn decorate(metadata: &mut Value, cache: &Cache) {
    metadata["annotations"]["kubectl.kubernetes.io/default-container"] = json!(names::CONTAINER);
    for (key, value) in cache.spec.pod_annotations.iter().flatten() {
        metadata["annotations"][key] = json!(value);
    }
    for (key, value) in cache.spec.pod_labels.iter().flatten() {
        if metadata["labels"][key].is_null() {
            metadata["labels"][key] = json!(value);
        }
    }
}

fn set_launch(pod: &mut Value, launch: Value) {
    let variable = json!({ "name": env::LAUNCH, "value": launch.to_string() });
    push(&mut pod["containers"][0]["env"], variable);
}

/// The pod that verifies the newest full backup in `source`, which has `backup_len` bytes.
pub(crate) fn verification(
    options: &Options,
    cache: &Cache,
    name: &str,
    source: &ArchiveSource,
    backup_len: u64,
) -> Pod {
    let mut spec = common_spec(options, cache, "verify", size(cache).memory_mib);

    let requests = &mut spec["containers"][0]["resources"]["requests"];
    // Request twice the backup's size: verification writes the backup to temporary files, plus a
    // second copy of the key names of its collections.
    requests["ephemeral-storage"] = json!(format!("{}Mi", (backup_len >> 20) * 2 + 64));
    // Lower the memory request only if the pod runs the operator's own release. Another release may
    // load the whole backup into memory.
    if cache.spec.version.iter().all(|tag| *tag == options.tag) {
        let memory_mib = VERIFY_MEMORY_MIB.min(size(cache).memory_mib);
        requests["memory"] = json!(format!("{memory_mib}Mi"));
    }

    mount_archive(&mut spec, cache, source);
    set_launch(&mut spec, json!(source));
    let pod = serde_json::from_value(task_pod(cache, name, "verification", spec));
    pod.expect("it is a valid pod")
}

/// The pod that reads the volume of a stopped node.
pub(crate) fn archiving(
    options: &Options,
    cache: &Cache,
    name: &str,
    volume: &VolumeLaunch,
    disk_key: Option<&DiskEncryption>,
    owner: Option<OwnerReference>,
) -> Value {
    let mut spec = common_spec(options, cache, "archive", size(cache).memory_mib);
    let container = &mut spec["containers"][0];
    // The cache's own release may lack the command.
    container["image"] = json!(image::join(&options.repository, &options.tag));
    let memory_mib = WITNESS_MEMORY_MIB.min(size(cache).memory_mib);
    container["resources"]["requests"]["memory"] = json!(format!("{memory_mib}Mi"));

    let claim = json!({ "persistentVolumeClaim": { "claimName": names(cache).node(volume.id) } });
    mount(&mut spec, "data", path::VOLUME, claim);
    if let Some(keys) = disk_key {
        mount_disk_key(&mut spec, keys);
    }
    if let Some(source) = &volume.archive {
        mount_archive(&mut spec, cache, source);
    }
    set_launch(&mut spec, json!(volume));

    let mut pod = task_pod(cache, name, "archiving", spec);
    pod["metadata"]["ownerReferences"] = json!(owner.as_slice());
    pod
}

/// Completes a pod that runs once, and is no node.
fn task_pod(cache: &Cache, name: &str, component: &str, mut spec: Value) -> Value {
    spec["restartPolicy"] = json!("Never");
    spec["automountServiceAccountToken"] = json!(false);
    spec["terminationGracePeriodSeconds"] = json!(1);
    // Drop the anti-affinity that keeps nodes apart, so that this pod can run next to a node.
    spec["affinity"] = json!({ "nodeAffinity": spec["affinity"]["nodeAffinity"] });

    let mut metadata = owned::metadata(cache, name);
    let labels = metadata["labels"].as_object_mut().expect("it has labels");
    labels.remove(label::CACHE);
    labels.insert(label::VERIFIES.into(), json!(names(cache).cache));
    labels.insert(label::COMPONENT.into(), json!(component));
    decorate(&mut metadata, cache);

    json!({ "metadata": metadata, "spec": spec })
}

/// Builds the pod and PersistentVolumeClaim of one node.
pub(crate) struct Template<'a> {
    pub options: &'a Options,
    pub cache: &'a Cache,
    pub state: &'a State,
    pub node: &'a NodeRecord,
}

impl Template<'_> {
    fn memory_mib(&self) -> u64 {
        if self.node.witness {
            WITNESS_MEMORY_MIB
        } else {
            self.state.memory_mib
        }
    }

    fn metadata(&self) -> Value {
        let mut metadata = owned::metadata(self.cache, &names(self.cache).node(self.node.id));
        let component = if self.node.witness { "witness" } else { "data" };
        metadata["labels"][label::COMPONENT] = json!(component);
        metadata["labels"][label::NODE] = json!(self.node.id.to_string());
        metadata["annotations"][slice::CLUSTER] = json!(self.state.cluster);
        metadata
    }

    /// Builds the node's PersistentVolumeClaim.
    pub(crate) fn claim(&self) -> Value {
        let volume = &self.node.volume;
        let mut metadata = self.metadata();
        metadata["annotations"][VOLUME] = json!(json!(volume).to_string());
        metadata["annotations"][NAMESPACE] = json!(self.state.namespace);
        json!({
            "metadata": metadata,
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": volume.storage_class,
                "resources": { "requests": { "storage": format!("{}Mi", volume.disk_mib) } },
            },
        })
    }

    /// Builds the part of the pod spec that [`Template::digest`] covers. It omits what can differ
    /// between starts without requiring a restart, such as the launch parameters.
    fn stable_spec(&self) -> Value {
        let names = names(self.cache);
        let name = names.node(self.node.id);
        let mut pod = common_spec(self.options, self.cache, "node", self.memory_mib());
        let claim = json!({ "persistentVolumeClaim": { "claimName": name } });
        mount(&mut pod, "data", path::VOLUME, claim);
        mount(&mut pod, "peer", path::PEER, secret(&name));
        if !self.node.witness {
            mount(&mut pod, "server", path::SERVER, secret(&names.server()));
        }
        if !self.node.witness && self.has_directory() {
            mount(&mut pod, "shards", path::SHARDS, secret(&names.shards()));
            push(&mut pod["containers"][0]["command"], json!("--sharded"));
        }
        if self.node.volume.is_encrypted {
            push(&mut pod["containers"][0]["command"], json!("--encrypted"));
            if let Some(keys) = &self.state.encryption.secret {
                mount_disk_key(&mut pod, keys);
            }
        }

        let port = |name: &str, port: u16| json!({ "name": name, "containerPort": port });
        let container = &mut pod["containers"][0];
        container["ports"] = json!([
            port(names::CLIENT_PORT_NAME, names::CLIENT_PORT),
            port("peer", names::PEER_PORT),
            port("metrics", names::METRICS_PORT),
            port("probes", names::PROBE_PORT),
        ]);

        let probe = |path: &str, period: u32, failures: u32| {
            json!({
                "httpGet": { "path": path, "port": "probes" },
                "periodSeconds": period,
                "timeoutSeconds": 5,
                "failureThreshold": failures,
            })
        };
        container["readinessProbe"] = probe("/readyz", 2, 2);
        container["livenessProbe"] = probe("/livez", 10, 12);

        pod["hostname"] = json!(name);
        pod["subdomain"] = json!(names.nodes());
        let account = self.cache.spec.service_account_name.clone();
        pod["serviceAccountName"] = json!(account.unwrap_or_else(|| names.nodes()));
        pod["terminationGracePeriodSeconds"] = json!(60);
        let scheduling = self.cache.spec.scheduling.as_ref();
        pod["topologySpreadConstraints"] =
            json!(scheduling.and_then(|s| s.topology_spread_constraints.as_ref()));
        pod
    }

    /// Whether the node reads the list of shards. It keeps that when the last other shard is
    /// removed, which saves a restart.
    fn has_directory(&self) -> bool {
        self.cache.shard().is_some() || self.state.layout.has_had_shards()
    }

    /// Returns a digest of the pod's desired configuration. A running pod with a different digest
    /// must be restarted.
    pub(crate) fn digest(&self) -> String {
        let spec = &self.cache.spec;
        let mut parts = vec![self.stable_spec(), json!(self.state.restart)];
        // Include these two fields only if set, so that pods of earlier releases keep their digest.
        if spec.pod_annotations.is_some() || spec.pod_labels.is_some() {
            parts.push(json!([spec.pod_annotations, spec.pod_labels]));
        }
        owned::digest(&json!(parts))
    }

    /// Builds the node's pod. With `strict`, the pod stays pending rather than share a machine with
    /// another node while some machine has none. Use `strict` only with a new volume, because an
    /// existing volume may be tied to a shared machine.
    pub(crate) fn pod(&self, strict: bool) -> Value {
        let names = names(self.cache);
        let mut spec = self.stable_spec();
        let listed = self
            .cache
            .spec
            .allow_list
            .as_ref()
            .map(|list| list.join(" "));
        let annotations = self.cache.metadata.annotations.as_ref();
        let initial = annotations.and_then(|all| all.get(pontoon_kube::names::INITIAL_ALLOW_LIST));
        let launch = NodeLaunch {
            cache: names.cache.into(),
            namespace: names.namespace.into(),
            cluster: self.state.cluster.clone(),
            id: self.node.id,
            witness: self.node.witness,
            memory_mib: self.memory_mib(),
            disk_mib: self.node.volume.disk_mib,
            members: self.state.members(),
            origin: self.node.origin.clone(),
            hosts: Some(crate::context::hosts(self.cache)),
            allow_list: listed.or(initial.cloned()).unwrap_or_default(),
            is_shard: self.has_directory(),
            // The joining nodes have no cluster until the first one starts.
            is_held: self.state.is_held()
                && matches!(
                    self.node.origin,
                    Origin::Restore(_) | Origin::Bootstrap | Origin::Standby(_)
                ),
            is_encrypted: self.node.volume.is_encrypted,
        };
        set_launch(&mut spec, json!(launch));

        if let Origin::Restore(restore) = &self.node.origin {
            mount_archive(&mut spec, self.cache, &restore.source);
            if let Some(name) = &restore.rules_secret {
                let rules = optional_secret(name, Some("rules.json"));
                mount(&mut spec, "rules", path::RULES, rules);
            }
        }

        let mut metadata = self.metadata();
        if spec["topologySpreadConstraints"].is_null() {
            spec["topologySpreadConstraints"] =
                json!([self.spread(HOSTNAME, strict), self.spread(ZONE, false)]);
            metadata["annotations"][STRICT_SPREAD] = json!(strict.then_some("true"));
        }

        // The other shards' nodes should be on other machines too, if there are enough.
        if self.cache.shard().is_some() && spec["affinity"]["podAntiAffinity"].is_null() {
            let term =
                json!({ "topologyKey": HOSTNAME, "labelSelector": shards::selector(self.cache) });
            spec["affinity"]["podAntiAffinity"] = json!({
                "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 50, "podAffinityTerm": term }],
            });
        }

        metadata["labels"][label::ROLE] = json!("unknown");
        metadata["annotations"][DIGEST] = json!(self.digest());
        metadata["annotations"][MEMORY] = json!(self.memory_mib().to_string());
        // Eviction is safe: the operator recreates the pod, and the disruption budget protects the
        // majority.
        metadata["annotations"]["cluster-autoscaler.kubernetes.io/safe-to-evict"] = json!("true");
        // Always mount the API token, even if the user's ServiceAccount disables that by default.
        // The node needs the token to write its EndpointSlices.
        spec["automountServiceAccountToken"] = json!(true);
        decorate(&mut metadata, self.cache);
        json!({ "metadata": metadata, "spec": spec })
    }

    fn spread(&self, key: &str, strict: bool) -> Value {
        let replaced = self.node.replaces.map(|id| {
            [json!({ "key": label::NODE, "operator": "NotIn", "values": [id.to_string()] })]
        });
        json!({
            "topologyKey": key,
            "maxSkew": 1,
            "whenUnsatisfiable": if strict { "DoNotSchedule" } else { "ScheduleAnyway" },
            // A machine that is cordoned or unreachable does not count as free.
            "nodeTaintsPolicy": "Honor",
            "labelSelector": {
                "matchLabels": { label::CACHE: names(self.cache).cache },
                "matchExpressions": replaced,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::VOLUME_OF_1_GIB;

    fn options() -> Options {
        Options {
            openshift: false,
            default_deny: false,
            repository: "pontoon".into(),
            tag: "1".into(),
            pull_policy: "Never".into(),
            pull_secrets: Vec::new(),
            watch_namespace: None,
            namespace: "pontoon".into(),
            identity: "test".into(),
            listen: ([127, 0, 0, 1], 0).into(),
        }
    }

    #[test]
    fn only_changes_that_need_a_restart_change_the_digest() {
        let digests = |change: fn(&mut Cache, &mut State)| {
            let spec = serde_json::from_value(json!({ "plan": "business" })).unwrap();
            let mut cache = Cache::new("c", spec);
            let mut state = State::default();
            state.bootstrap(Plan::Business, &VOLUME_OF_1_GIB);
            state.memory_mib = 1024;
            change(&mut cache, &mut state);

            let options = &options();
            let cache = &cache;
            let state = &state;
            let digest = |node| {
                Template {
                    options,
                    cache,
                    state,
                    node,
                }
                .digest()
            };
            (digest(&state.nodes[0]), digest(&state.nodes[2]))
        };

        let (data, witness) = digests(|_, _| {});
        let changed = |change| {
            let (new_data, new_witness) = digests(change);
            (new_data != data, new_witness != witness)
        };

        assert_eq!(
            changed(|_, s| s.nodes[0].origin = Origin::Existing),
            (false, false)
        );
        assert_eq!(
            changed(|c, _| c.spec.plan = "premium".into()),
            (false, false)
        );
        assert_eq!(
            changed(|c, _| c.spec.tls_secret = Some("tls".into())),
            (false, false)
        );
        // An unencrypted node keeps running as it is, until it is replaced.
        assert_eq!(
            changed(|_, s| s.encryption.secret = Some(DiskEncryption::default())),
            (false, false)
        );
        assert_eq!(changed(|_, s| s.memory_mib = 2048), (true, false));
        assert_eq!(
            changed(|c, _| c.spec.version = Some("2".into())),
            (true, true)
        );
        assert_eq!(changed(|_, s| s.restart = "now".into()), (true, true));
    }
}
