//! The RBAC permissions and the NetworkPolicy of a cache's pods.
//!
//! Invariants: the pods can write their own EndpointSlices and nothing else. The NetworkPolicy
//! admits only them, those of the other shards and the operator to the peer port. It admits
//! everybody to another port only if no other policy restricts the pods.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use serde_json::{Value, json};

use pontoon_kube::names::{CLIENT_PORT, GUEST_PORT, METRICS_PORT, PEER_PORT, PROBE_PORT, label};

use crate::context::names;
use crate::nodes::labelled;
use crate::owned::{Kind, metadata};
use crate::reconcile::Pass;
use crate::shards;

impl Pass<'_> {
    /// Creates or updates the pods' ServiceAccount, Role, RoleBinding and NetworkPolicy.
    pub(crate) async fn ensure_access(&mut self) -> anyhow::Result<()> {
        let name = names(self.cache).nodes();
        for (kind, mut object) in [
            (Kind::ServiceAccount, json!({})),
            (Kind::Role, self.pod_rights()),
            (Kind::RoleBinding, self.role_binding()),
            (Kind::NetworkPolicy, self.network_policy()),
        ] {
            object["metadata"] = metadata(self.cache, &name);
            match self.ctx.apply(self.cache, kind, object).await {
                // A rejected change, such as an invalid selector, must not block repairs.
                Err(error) if self.state.has_served => self.problems.push(format!("{error:#}")),
                applied => drop(applied?),
            }
        }
        Ok(())
    }

    fn pod_rights(&self) -> Value {
        let names = names(self.cache);
        let mut slices = vec![names.primary(), names.replica()];
        slices.extend(shards::is_derived(self.cache).then(|| names.guests()));
        let rule = |resource: &str, verbs: &[&str]| {
            json!({
                "apiGroups": ["discovery.k8s.io"],
                "resources": [resource],
                "resourceNames": slices,
                "verbs": verbs,
            })
        };

        let mut rules = vec![rule("endpointslices", &["get", "list", "watch", "update"])];
        if self.ctx.options.openshift {
            // OpenShift requires this permission for writing a pod's IP address into an
            // EndpointSlice.
            rules.push(rule("endpointslices/restricted", &["create"]));
        }
        json!({ "rules": rules })
    }

    fn role_binding(&self) -> Value {
        let names = names(self.cache);

        // Also bind the accounts of the existing pods. After `spec.serviceAccountName` changes,
        // they use the previous account until they are recreated.
        let pods = labelled(&self.ctx.stores.pods, self.cache);
        let in_use = pods
            .iter()
            .filter_map(|pod| pod.spec.as_ref()?.service_account_name.clone());
        let mut accounts = BTreeSet::from([names.nodes()]);
        accounts.extend(in_use.chain(self.cache.spec.service_account_name.clone()));

        let subject =
            |name| json!({ "kind": "ServiceAccount", "name": name, "namespace": names.namespace });
        json!({
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "Role",
                "name": names.nodes(),
            },
            "subjects": Vec::from_iter(accounts.iter().map(subject)),
        })
    }

    fn network_policy(&self) -> Value {
        let options = &self.ctx.options;
        let access = self.cache.spec.network_policy.clone().unwrap_or_default();
        let own_pods = json!({ "matchLabels": { label::CACHE: names(self.cache).cache } });
        let operator = json!({
            "namespaceSelector": {
                "matchLabels": { "kubernetes.io/metadata.name": options.namespace },
            },
            "podSelector": {
                "matchLabels": { "app.kubernetes.io/name": "pontoon", label::COMPONENT: "operator" },
            },
        });

        let mut client_ports = vec![json!({ "port": CLIENT_PORT })];
        if self.cache.shard().is_some() || self.state.layout.has_had_shards() {
            client_ports.push(json!({ "port": GUEST_PORT }));
        }

        let is_closed = options.default_deny || self.is_isolated();
        let mut ingress = Vec::new();
        for (ports, from) in [
            (client_ports, access.clients_from),
            (vec![json!({ "port": METRICS_PORT })], access.metrics_from),
        ] {
            // A rule without sources admits everybody, so admitting nobody means having no rule.
            if !from.as_ref().map_or(is_closed, Vec::is_empty) {
                ingress.push(json!({ "ports": ports, "from": from }));
            }
        }
        ingress.push(json!({
            "ports": [{ "port": PEER_PORT }, { "port": PROBE_PORT }],
            "from": [{ "podSelector": shards::selector(self.cache) }, operator],
        }));

        json!({
            "spec": { "podSelector": own_pods, "policyTypes": ["Ingress"], "ingress": ingress },
        })
    }

    /// Whether another policy restricts the connections to the cache's pods. Policies add up, so a
    /// rule that admits everybody would cancel that one.
    fn is_isolated(&self) -> bool {
        let pods = labelled(&self.ctx.stores.pods, self.cache);
        let mut labels: Vec<_> = pods.iter().map(|pod| pod.labels().clone()).collect();
        if labels.is_empty() {
            // The first pod does not exist yet, so use the labels that all pods will have.
            let own = metadata(self.cache, "")["labels"].take();
            let own: BTreeMap<String, String> = serde_json::from_value(own).unwrap_or_default();
            let given = self.cache.spec.pod_labels.clone().into_iter().flatten();
            labels.push(given.chain(own).collect());
        }

        let isolates = |policy: &NetworkPolicy| {
            policy.metadata.namespace == self.cache.metadata.namespace
                && labels.iter().any(|pod| restricts_ingress(policy, pod))
        };
        self.ctx.stores.foreign_policies.find(isolates).is_some()
    }
}

fn restricts_ingress(policy: &NetworkPolicy, labels: &BTreeMap<String, String>) -> bool {
    let spec = policy.spec.clone().unwrap_or_default();
    let types = spec.policy_types.unwrap_or_default();
    let selector = Selector::try_from(spec.pod_selector.unwrap_or_default()).ok();
    (types.is_empty() || types.iter().any(|kind| kind == "Ingress"))
        && selector.is_none_or(|selector| selector.matches(labels))
}
