//! Decides whether this pod writes an EndpointSlice, and what it writes.
//!
//! Invariants: only a node of the cluster named in the slice's `CLUSTER` annotation writes the
//! slice, and the Raft term in its `TERM` annotation never decreases. An update keeps the slice's
//! `resourceVersion`, so the API server rejects it if the slice has changed since it was read.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use kube::ResourceExt as _;

use pontoon_kube::launch::Restored;
use pontoon_kube::names::slice::{
    CLUSTER, HOLD, HOLD_LOADED, PRIMARY, PROGRESS, RESTORED, SHARED_PORT, TERM,
};
use pontoon_kube::names::{CLIENT_PORT, GUEST_PORT};

use crate::pod::Pod;
use crate::uri_port::Choice;

/// The progress that a pod reports while its slice has [`HOLD`].
pub(crate) const HELD_PROGRESS: &str = "waiting for the other shards";

/// A pod that a Service routes clients to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backend {
    pub id: u64,
    pub ip: IpAddr,
    pub machine: String,
}

/// The content that this pod wants an EndpointSlice to have, given the state of its node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Claim {
    #[default]
    Nothing,
    /// The node is starting. If it wrote the slice before the restart, it corrects its own address,
    /// so that clients get `LOADING` instead of a timeout.
    OwnAddress,
    /// The node takes no clients through this slice, and removes its own address.
    Withdrawn,
    /// The node is restoring the cluster, which has no primary yet.
    Restoring { progress: Option<String> },
    /// The volume is ready, and the node waits for the verdict on the restore of all shards.
    Held { restored: Option<Restored> },
    /// The node is the primary.
    Primary {
        term: u64,
        backends: Vec<Backend>,
        port: Choice,
        restored: Option<Restored>,
    },
}

impl Backend {
    pub(crate) fn of(pod: &Pod) -> Backend {
        Backend {
            id: pod.launch.id,
            ip: pod.ip,
            machine: pod.machine.clone(),
        }
    }

    fn endpoint(&self, pod: &Pod) -> Endpoint {
        Endpoint {
            addresses: vec![self.ip.to_string()],
            conditions: Some(EndpointConditions {
                ready: Some(true),
                serving: Some(true),
                terminating: Some(false),
            }),
            node_name: Some(self.machine.clone()),
            target_ref: Some(ObjectReference {
                kind: Some("Pod".into()),
                name: Some(pod.names().node(self.id)),
                namespace: Some(pod.launch.namespace.clone()),
                ..ObjectReference::default()
            }),
            ..Endpoint::default()
        }
    }
}

/// Returns the Raft term in the EndpointSlice's annotations, or `None` if the slice does not belong
/// to this pod's cluster.
pub(super) fn term(slice: &EndpointSlice, pod: &Pod) -> Option<u64> {
    let annotations = slice.annotations();
    let term = annotations.get(TERM).and_then(|term| term.parse().ok());
    (annotations.get(CLUSTER) == Some(&pod.launch.cluster)).then_some(term.unwrap_or(0))
}

/// Whether a held node may start. After a rollback, the slice belongs to another cluster.
pub(super) fn may_start(slice: &EndpointSlice, pod: &Pod) -> bool {
    term(slice, pod).is_some() && !slice.annotations().contains_key(HOLD)
}

/// Whether the slice routes clients to this pod.
pub(super) fn lists(slice: &EndpointSlice, pod: &Pod) -> bool {
    let mut addresses = slice.endpoints.iter().flat_map(|e| &e.addresses);
    addresses.any(|address| address.parse() == Ok(pod.ip))
}

/// Returns the updated slice that this pod must write. Returns `None` if the slice is up to date,
/// or if this pod is not entitled to write it.
pub(super) fn decide(slice: &EndpointSlice, pod: &Pod, claim: &Claim) -> Option<EndpointSlice> {
    let published = term(slice, pod)?;
    let id = pod.launch.id.to_string();
    let own = Backend::of(pod).endpoint(pod);
    let is_author = slice.annotations().get(PRIMARY) == Some(&id);

    let mut next = slice.clone();
    match claim {
        // The operator has removed the address of this node's previous pod.
        Claim::OwnAddress if slice.endpoints.is_empty() && is_author => next.endpoints = vec![own],
        Claim::OwnAddress if published == 0 || is_author => {
            let mut endpoints = next.endpoints.iter_mut();
            let listed = endpoints.find(|endpoint| endpoint.target_ref == own.target_ref)?;
            // Keep the conditions. The operator may have marked this shard as not ready, and only a
            // primary may undo that.
            let conditions = listed.conditions.take();
            *listed = Endpoint { conditions, ..own };
        }
        Claim::Withdrawn => next
            .endpoints
            .retain(|endpoint| endpoint.target_ref != own.target_ref),
        Claim::Restoring { progress } if published == 0 => {
            next.endpoints = vec![own];
            let progress = progress.clone().map(|text| (PROGRESS.into(), text));
            next.annotations_mut().extend(progress);
        }
        Claim::Held { restored } if published == 0 => {
            next.endpoints = vec![own];
            let annotations = next.annotations_mut();
            *annotations.get_mut(HOLD)? = HOLD_LOADED.into();
            annotations.insert(PROGRESS.into(), HELD_PROGRESS.into());
            if let Some(restored) = restored {
                annotations.insert(RESTORED.into(), serde_json::json!(restored).to_string());
            }
        }
        Claim::Primary {
            term,
            backends,
            port,
            restored,
        } if *term >= published => {
            next.endpoints = backends.iter().map(|b| b.endpoint(pod)).collect();
            set_port(&mut next, *port);

            let annotations = next.annotations_mut();
            annotations.insert(TERM.into(), term.to_string());
            annotations.insert(PRIMARY.into(), id);
            annotations.remove(PROGRESS);
            if let Some(restored) = restored {
                annotations.insert(RESTORED.into(), serde_json::json!(restored).to_string());
            }
        }
        _ => return None,
    }

    (next != *slice).then_some(next)
}

/// Sets the slice's port, if the operator has allowed that with the `SHARED_PORT` annotation. The
/// operator decides the port of any other slice.
fn set_port(slice: &mut EndpointSlice, choice: Choice) {
    let number = match choice {
        _ if !slice.annotations().contains_key(SHARED_PORT) => return,
        Choice::Unchanged => return,
        Choice::ClientPort => CLIENT_PORT,
        Choice::GuestPort => GUEST_PORT,
    };
    for port in slice.ports.iter_mut().flatten() {
        port.port = Some(number.into());
    }
}

#[cfg(test)]
pub(super) mod testing {
    use pontoon_kube::launch::Origin;

    use super::*;
    use crate::pod::testing::example;

    pub(crate) fn node(id: u8) -> Pod {
        let (mut pod, _) = example(Origin::Existing);
        pod.launch.id = id.into();
        pod.ip = [10, 0, 0, id].into();
        pod
    }

    /// A slice as the operator creates it.
    pub(crate) fn empty(cluster: &str) -> EndpointSlice {
        let mut slice = EndpointSlice::default();
        slice.metadata.resource_version = Some("1".into());
        let annotations = [(CLUSTER.into(), cluster.into()), (TERM.into(), "0".into())];
        slice.annotations_mut().extend(annotations);
        slice
    }

    pub(crate) fn primary(pod: &Pod, term: u64) -> Claim {
        Claim::Primary {
            term,
            backends: vec![Backend::of(pod)],
            port: Choice::ClientPort,
            restored: None,
        }
    }

    pub(crate) fn written_by(pod: &Pod, term: u64) -> EndpointSlice {
        decide(&empty("c-1"), pod, &primary(pod, term)).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::testing::*;
    use super::*;

    #[test]
    fn a_new_primary_takes_the_slice_and_writes_it_once() {
        let old = node(1);
        let new = node(2);
        let slice = decide(&written_by(&old, 3), &new, &primary(&new, 4)).unwrap();
        assert!(lists(&slice, &new) && !lists(&slice, &old));
        assert_eq!(term(&slice, &new), Some(4));
        assert_eq!(slice.annotations()[PRIMARY], "2");
        assert_eq!(slice.endpoints[0].node_name.as_deref(), Some("m1"));
        assert_eq!(slice.resource_version().as_deref(), Some("1"));
        assert_eq!(decide(&slice, &new, &primary(&new, 4)), None);
    }

    #[test]
    fn the_primary_of_shard_0_uses_the_port_of_the_other_shards_if_it_may() {
        let pod = node(1);
        let write = |slice: &mut EndpointSlice, port| {
            let claim = Claim::Primary {
                term: 3,
                backends: vec![Backend::of(&pod)],
                port,
                restored: None,
            };
            if let Some(next) = decide(slice, &pod, &claim) {
                *slice = next;
            }
            slice.ports.as_ref().unwrap()[0].port.unwrap()
        };

        let mut slice = empty("c-1");
        slice.ports = serde_json::from_str(r#"[{ "port": 6379 }]"#).unwrap();
        assert_eq!(write(&mut slice, Choice::GuestPort), 6379);

        let annotations = slice.annotations_mut();
        annotations.insert(SHARED_PORT.into(), "true".into());
        assert_eq!(write(&mut slice, Choice::GuestPort), 7380);
        assert_eq!(write(&mut slice, Choice::Unchanged), 7380);
        assert_eq!(write(&mut slice, Choice::ClientPort), 6379);
    }

    #[test]
    fn a_deposed_primary_does_not_take_the_slice_back() {
        let old = node(1);
        let slice = written_by(&node(2), 10);
        let restoring = Claim::Restoring { progress: None };
        for claim in [primary(&old, 9), Claim::OwnAddress, restoring] {
            assert_eq!(decide(&slice, &old, &claim), None, "{claim:?}");
        }
    }

    #[test]
    fn a_slice_of_another_cluster_is_left_alone() {
        let pod = node(1);
        for slice in [empty("c-2"), EndpointSlice::default()] {
            for claim in [primary(&pod, 99), Claim::Restoring { progress: None }] {
                assert_eq!(decide(&slice, &pod, &claim), None, "{claim:?}");
            }
        }
    }

    #[test]
    fn a_primary_repairs_its_slice_within_its_term() {
        let pod = node(1);
        let mut emptied = written_by(&pod, 3);
        emptied.endpoints.clear();
        let repaired = decide(&emptied, &pod, &primary(&pod, 3));
        assert_eq!(repaired, Some(written_by(&pod, 3)));
    }

    #[test]
    fn only_a_primary_returns_a_withdrawn_shard() {
        let pod = node(1);
        let mut withdrawn = written_by(&pod, 3);
        withdrawn.endpoints[0].conditions.as_mut().unwrap().ready = Some(false);
        assert_eq!(decide(&withdrawn, &pod, &Claim::OwnAddress), None);

        let returned = decide(&withdrawn, &pod, &primary(&pod, 3));
        assert_eq!(returned, Some(written_by(&pod, 3)));
    }

    #[test]
    fn a_node_withdraws_only_its_own_address() {
        let slice = written_by(&node(1), 3);
        assert_eq!(decide(&slice, &node(2), &Claim::Withdrawn), None);

        let emptied = decide(&slice, &node(1), &Claim::Withdrawn).unwrap();
        assert!(emptied.endpoints.is_empty());
    }

    #[test]
    fn a_restarted_primary_corrects_only_its_own_address() {
        let mut pod = node(1);
        let before = written_by(&pod, 3);
        let standbys = Claim::Primary {
            term: 3,
            backends: vec![Backend::of(&node(2))],
            port: Choice::ClientPort,
            restored: None,
        };
        let replicas = decide(&before, &pod, &standbys).unwrap();

        pod.ip = [10, 0, 9, 9].into();
        let after = decide(&before, &pod, &Claim::OwnAddress).unwrap();
        assert!(lists(&after, &pod) && !lists(&after, &node(1)));
        assert_eq!(after.metadata, before.metadata);
        assert_eq!(decide(&replicas, &pod, &Claim::OwnAddress), None);
        assert_eq!(decide(&empty("c-1"), &pod, &Claim::OwnAddress), None);
        assert_eq!(decide(&before, &pod, &Claim::Nothing), None);

        let mut emptied = before;
        emptied.endpoints.clear();
        assert_eq!(decide(&emptied, &pod, &Claim::OwnAddress), Some(after));
        assert_eq!(decide(&emptied, &node(2), &Claim::OwnAddress), None);
    }

    #[test]
    fn a_restore_reports_progress_and_then_its_result() {
        let pod = node(1);
        let progress = Some("1 of 9 MiB read".to_string());
        let slice = decide(&empty("c-1"), &pod, &Claim::Restoring { progress }).unwrap();
        assert!(lists(&slice, &pod));
        assert_eq!(term(&slice, &pod), Some(0));
        assert_eq!(slice.annotations()[PROGRESS], "1 of 9 MiB read");

        let claim = Claim::Primary {
            term: 5,
            backends: vec![Backend::of(&pod)],
            port: Choice::ClientPort,
            restored: Some(Restored {
                index: 7,
                time_ms: 8,
                damaged_files: 0,
                slots: None,
                source: None,
            }),
        };
        let slice = decide(&slice, &pod, &claim).unwrap();
        assert!(!slice.annotations().contains_key(PROGRESS));
        let slice = decide(&slice, &node(2), &primary(&node(2), 6)).unwrap();
        assert_eq!(slice.annotations()[RESTORED], r#"{"index":7,"timeMs":8}"#);
    }
}
