//! Inspects Kubernetes nodes, which are called machines here to distinguish them from a cache's
//! nodes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeStatus, PersistentVolume, Taint, Toleration};
use kube::ResourceExt;

use pontoon_kube::spec::Scheduling;

pub(crate) const HOSTNAME: &str = "kubernetes.io/hostname";
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";

/// Drops the fields that the operator does not read. The list of images is by far the largest.
pub(crate) fn trim(machine: &mut Node) {
    machine.metadata.annotations = None;
    let mut conditions = machine.status.take().and_then(|status| status.conditions);
    if let Some(conditions) = &mut conditions {
        conditions.retain(|condition| condition.type_ == "Ready");
    }
    machine.status = Some(NodeStatus {
        conditions,
        ..NodeStatus::default()
    });
}

/// Whether two versions of a Kubernetes node have the same labels, spec and readiness. Other
/// changes do not affect caches.
pub(crate) fn same(old: &Node, new: &Node) -> bool {
    (old.labels(), &old.spec, is_ready(old)) == (new.labels(), &new.spec, is_ready(new))
}

pub(crate) fn is_ready(machine: &Node) -> bool {
    let conditions = machine.status.iter().filter_map(|s| s.conditions.as_ref());
    let mut conditions = conditions.flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The machines that a new pod may be scheduled on, leaving their free capacity aside. Empty if the
/// spec has constraints that only the scheduler can evaluate.
pub(crate) fn eligible(machines: &[Arc<Node>], scheduling: &Scheduling) -> Vec<String> {
    if scheduling.affinity.is_some() || scheduling.topology_spread_constraints.is_some() {
        return Vec::new();
    }

    let tolerations = scheduling.tolerations.as_deref().unwrap_or_default();
    let admits = |machine: &&Arc<Node>| {
        let spec = machine.spec.clone().unwrap_or_default();
        let mut selector = scheduling.node_selector.iter().flatten();
        let repels = |taint: &Taint| {
            taint.effect != "PreferNoSchedule" && !tolerations.iter().any(|t| tolerates(t, taint))
        };
        is_ready(machine)
            && spec.unschedulable != Some(true)
            && !spec.taints.iter().flatten().any(repels)
            && selector.all(|(key, value)| machine.labels().get(key) == Some(value))
    };

    let eligible = machines.iter().filter(admits);
    eligible.map(|machine| machine.name_any()).collect()
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let matches = |field: &Option<String>, value: &str| ["", value].contains(&&*text(field));
    matches(&toleration.key, &taint.key)
        && matches(&toleration.effect, &taint.effect)
        && (text(&toleration.operator) == "Exists" || text(&toleration.value) == text(&taint.value))
}

/// The label that identifies the only machine from which a volume can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MachinePin {
    key: String,
    pub value: String,
}

impl MachinePin {
    /// Returns the machine that a local volume's node affinity pins it to. Besides the hostname
    /// label, a storage driver's own label counts if its value is `last_machine`, where the pod
    /// last ran. Returns `None` for a zonal volume, which survives even if its zone has no
    /// machines.
    pub(crate) fn of(volume: &PersistentVolume, last_machine: &str) -> Option<MachinePin> {
        let required = volume
            .spec
            .as_ref()?
            .node_affinity
            .as_ref()?
            .required
            .as_ref()?;
        let [term] = &required.node_selector_terms[..] else {
            return None;
        };

        term.match_expressions.iter().flatten().find_map(|e| {
            let [value] = e.values.as_deref()? else {
                return None;
            };
            (e.operator == "In" && (e.key == HOSTNAME || value == last_machine)).then(|| {
                MachinePin {
                    key: e.key.clone(),
                    value: value.clone(),
                }
            })
        })
    }

    /// Whether the machine has been deleted, as opposed to being unreachable.
    pub(crate) fn is_machine_deleted(&self, machines: &[Arc<Node>]) -> bool {
        !machines.iter().any(|machine| {
            machine.name_any() == self.value || machine.labels().get(&self.key) == Some(&self.value)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn machine(name: &str, ready: &str, spec: Value) -> Arc<Node> {
        let machine = json!({
            "metadata": { "name": name, "labels": { HOSTNAME: name } },
            "spec": spec,
            "status": { "conditions": [{ "type": "Ready", "status": ready }] },
        });
        Arc::new(from_value(machine).unwrap())
    }

    #[test]
    fn only_ready_machines_that_admit_the_pod_are_eligible() {
        let tainted = json!({ "taints": [{ "key": "cache", "effect": "NoSchedule" }] });
        let machines = [
            machine("free", "True", json!({})),
            machine("down", "Unknown", json!({})),
            machine("cordoned", "True", json!({ "unschedulable": true })),
            machine("tainted", "True", tainted),
        ];
        let with = |scheduling: Value| eligible(&machines, &from_value(scheduling).unwrap());

        assert_eq!(with(json!({})), ["free"]);
        let tolerations = json!({ "tolerations": [{ "key": "cache", "operator": "Exists" }] });
        assert_eq!(with(tolerations), ["free", "tainted"]);
        assert!(with(json!({ "nodeSelector": { "disk": "ssd" } })).is_empty());
        assert!(with(json!({ "affinity": {} })).is_empty());
    }

    #[test]
    fn a_volume_is_lost_with_its_machine_but_not_with_its_zone() {
        let is_lost = |key: &str, value: &str| {
            let expression = json!({ "key": key, "operator": "In", "values": [value] });
            let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": [expression] }] });
            let volume = json!({ "spec": { "nodeAffinity": { "required": required } } });
            let machines = [machine("down", "Unknown", json!({}))];
            let pin = MachinePin::of(&from_value(volume).unwrap(), "deleted");
            pin.is_some_and(|pin| pin.is_machine_deleted(&machines))
        };

        assert!(is_lost(HOSTNAME, "deleted"));
        assert!(is_lost("driver.example/node", "deleted"));
        assert!(!is_lost(HOSTNAME, "down"));
        assert!(!is_lost(ZONE, "empty-zone"));
    }
}
