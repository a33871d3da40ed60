//! The names, labels, annotations, ports and event reasons of the objects that belong to a `Cache`.
//!
//! Invariant: the object names of two caches never collide, because CRD validation rejects a cache
//! name that ends in one of `RESERVED_SUFFIXES`.

/// The port for clients.
pub const CLIENT_PORT: u16 = 6379;
/// The port for other nodes and admin clients.
pub const PEER_PORT: u16 = 7379;
/// The port at which all shards accept the clients of the Service of shard 0.
pub const GUEST_PORT: u16 = 7380;
/// The port of `/metrics`.
pub const METRICS_PORT: u16 = 9121;
/// The port of `/readyz` and `/livez`.
pub const PROBE_PORT: u16 = 8080;
/// The name of the client port in pods, Services and EndpointSlices.
pub const CLIENT_PORT_NAME: &str = "redis";
/// The name of Pontoon's container in a pod, which may also have sidecars.
pub const CONTAINER: &str = "pontoon";

/// Maximum length of a cache's name. With any suffix added, the name still fits in a DNS label.
pub(crate) const NAME_LEN_MAX: usize = 40;
/// The suffixes of Services, which a cache's own name must not end in.
pub(crate) const RESERVED_SUFFIXES: [&str; 3] = ["-replica", "-any", "-nodes"];

/// The value of [`label::MANAGED_BY`], and the operator's field manager.
pub const OPERATOR: &str = "pontoon-operator";

/// Label keys.
pub mod label {
    /// The name of the cache.
    pub const CACHE: &str = "pontoon.dev/cache";
    /// A node's ID.
    pub const NODE: &str = "pontoon.dev/node";
    /// `primary`, `standby`, `learner`, `witness` or `unknown`. Nothing is routed by this label.
    pub const ROLE: &str = "pontoon.dev/role";
    /// `data` or `witness` on a node's pod and PersistentVolumeClaim; `verification` or
    /// `archiving` on a pod that works on the backups.
    pub const COMPONENT: &str = "app.kubernetes.io/component";
    /// The name of the cache on whose backups a pod works. That pod has no [`CACHE`] label.
    pub const VERIFIES: &str = "pontoon.dev/verifies";
    /// No pod has this label. It keeps a Service's selector from matching any.
    pub const NO_POD: &str = "pontoon.dev/no-pod";
    /// Marks every `Cache` that a console has created, and those of its shards.
    pub const CONSOLE: &str = "pontoon.dev/console";
    /// Marks every object that the operator creates.
    pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
}

/// Annotations that users put on a `Cache`. The operator acts once on each new value.
pub mod request {
    /// Takes a full backup.
    pub const BACKUP: &str = "pontoon.dev/backup";
    /// Archives the log up to now.
    pub const ARCHIVE: &str = "pontoon.dev/archive";
    /// Restarts the nodes one at a time.
    pub const RESTART: &str = "pontoon.dev/restart";
    /// Generates a new password, unless the spec names a Secret for it.
    pub const ROTATE_PASSWORD: &str = "pontoon.dev/rotate-password";
    /// Reissues the certificates that the cache's own CA signed.
    pub const RENEW_CERTIFICATES: &str = "pontoon.dev/renew-certificates";
    /// Makes a standby region the source, and the source its standby. Nothing is lost.
    pub const PROMOTE: &str = "pontoon.dev/promote";
    /// Makes a standby region the source without the other region.
    pub const FORCE_PROMOTE: &str = "pontoon.dev/force-promote";
    /// Replaces the data with a new copy from the other region.
    pub const RESYNC: &str = "pontoon.dev/resync";
    /// Ends the pairing of a source with its standby region.
    pub const DETACH: &str = "pontoon.dev/detach";
}

/// The names that the deletion of a `Cache` uses.
pub mod deletion {
    /// The finalizer of a `Cache` whose last writes must be archived.
    pub const FINALIZER: &str = "pontoon.dev/archive-last-writes";
    /// The annotation whose value `true` lets a deletion proceed if they cannot be.
    pub const ACCEPT_LOSS: &str = "pontoon.dev/accept-loss";
    /// The annotation that the operator sets to the cache's UID once the volumes may be deleted.
    pub const SETTLED: &str = "pontoon.dev/settled";
    /// The reason of the condition `Ready` while the deletion is blocked. Its message is the cause.
    pub const BLOCKED: &str = "DeletionBlocked";
}

/// The annotation of a `Cache` without `spec.allowList` whose allow-list a console will set. The
/// nodes enforce its value until then.
pub const INITIAL_ALLOW_LIST: &str = "pontoon.dev/initial-allow-list";

/// The annotation of a `Cache` whose value `false` keeps the service URI at shard 0. Unlike a field
/// of the spec, it can be set before an upgrade from release 0.4.0.
pub const SPREAD_CLIENTS: &str = "pontoon.dev/spread-clients";

/// The annotation of a `Cache` whose value `true` confirms that its volumes are to be decrypted
/// once it has no `spec.diskEncryption`.
pub const DECRYPT: &str = "pontoon.dev/decrypt";

/// The annotation that the operator keeps on the source of a standby region.
pub const SOURCE_MARK: &str = "pontoon.dev/is-source";

/// Annotations on the EndpointSlices of the primary and replica Services. They determine which node
/// may write a slice.
pub mod slice {
    /// The ID of the cluster whose nodes may write the slice. Only the operator sets this; when it
    /// changes the value, it also empties the slice and resets [`TERM`].
    pub const CLUSTER: &str = "pontoon.dev/cluster";
    /// The Raft term of the primary that wrote the slice; `0` until the cluster has had a primary.
    pub const TERM: &str = "pontoon.dev/term";
    /// The node ID of the primary that wrote the slice.
    pub const PRIMARY: &str = "pontoon.dev/primary";
    /// A standby that is about to leave the cluster, and that the primary leaves out of the replica
    /// slice. The operator sets this.
    pub const RETIRING: &str = "pontoon.dev/retiring";
    /// Lets the primary of shard 0 give its slice [`GUEST_PORT`](super::GUEST_PORT), like the other
    /// slices of its Service. The operator sets this.
    pub const SHARED_PORT: &str = "pontoon.dev/shared-port";
    /// The progress of a restore, as text.
    pub const PROGRESS: &str = "pontoon.dev/progress";
    /// The [`Restored`](crate::launch::Restored) point, as JSON.
    pub const RESTORED: &str = "pontoon.dev/restored";
    /// Keeps a new cluster from starting while the restore of all shards may be rolled back. The
    /// operator creates the slice with it, and removes it once the restore is accepted.
    pub const HOLD: &str = "pontoon.dev/hold";
    /// The value that the pod gives to [`HOLD`] once its data is on its volume.
    pub const HOLD_LOADED: &str = "loaded";
}

/// The reasons of the Kubernetes events about a `Cache`.
pub mod reason {
    /// A new cluster has its first primary.
    pub const SERVING: &str = "Serving";
    /// Another node became the primary because the previous one failed.
    pub const FAILOVER: &str = "Failover";
    /// The primary handed over to another node.
    pub const SWITCHOVER: &str = "Switchover";
    /// A shard has no primary, so the service URI leads only to the others.
    pub const WITHDRAWN: &str = "ShardWithdrawn";
    /// A step in the replacement of a node.
    pub const REPLACEMENT: &str = "Replacement";
    /// A node was added, removed or restarted to match the spec.
    pub const NODES_CHANGED: &str = "NodesChanged";
    /// The cache was started after a stop.
    pub const STARTED: &str = "Started";
    /// The cache was stopped.
    pub const STOPPED: &str = "Stopped";
    /// Settings were applied.
    pub const SETTINGS: &str = "SettingsApplied";
    /// The password changed, or the previous one expired.
    pub const PASSWORD: &str = "PasswordChanged";
    /// Certificates were renewed or replaced.
    pub const CERTIFICATES: &str = "CertificatesChanged";
    /// All encrypted volumes have the same, new disk key.
    pub const DISK_KEY: &str = "DiskKeyChanged";
    /// A full backup was taken, or expired backups were deleted.
    pub const BACKUP: &str = "Backup";
    /// A full backup was verified.
    pub const VERIFIED: &str = "BackupVerified";
    /// A backup or its verification failed.
    pub const BACKUP_FAILED: &str = "BackupFailed";
    /// A restore or a recovery has started.
    pub const RESTORING: &str = "Restoring";
    /// A restore or a recovery has finished.
    pub const RESTORED: &str = "Restored";
    /// A restore or a recovery was refused or has failed.
    pub const RESTORE_FAILED: &str = "RestoreFailed";
    /// A change of the number of shards has started or finished.
    pub const RESHARDING: &str = "Resharding";
    /// The invitation for a standby region was created.
    pub const INVITED: &str = "Invited";
    /// A standby region has started to take a copy of its source.
    pub const COPYING: &str = "Copying";
    /// That copy is complete.
    pub const COPIED: &str = "Copied";
    /// The cache has another role in its pair of regions.
    pub const ROLE_CHANGED: &str = "RoleChanged";
    /// A requested promotion is complete.
    pub const PROMOTED: &str = "Promoted";
    /// A source has ended its pairing.
    pub const DETACHED: &str = "Detached";
    /// A promotion, resync or detachment was refused or has failed.
    pub const REQUEST_FAILED: &str = "RequestFailed";
    /// Data that may hold writes which the other region lacks is being replaced.
    pub const UNREPLICATED: &str = "UnreplicatedWrites";
    /// A cache that was ready has stopped accepting writes.
    pub const OUTAGE: &str = "Outage";
    /// The cache accepts writes again after an outage.
    pub const OUTAGE_ENDED: &str = "OutageEnded";
    /// Fields that an older CustomResourceDefinition had erased are in the spec again.
    pub const FIELDS_RESTORED: &str = "FieldsRestored";
    /// Something needs attention.
    pub const PROBLEM: &str = "Problem";
}

/// The `action` of an event which reports that asynchronous writes may have been lost.
pub const ASYNC_LOSS: &str = "async-loss";

/// The names of one cache's objects.
#[derive(Debug, Clone, Copy)]
pub struct Names<'a> {
    /// The cache's name.
    pub cache: &'a str,
    /// The cache's namespace.
    pub namespace: &'a str,
}

impl Names<'_> {
    fn with(&self, suffix: impl std::fmt::Display) -> String {
        format!("{}-{suffix}", self.cache)
    }

    /// The name of the Service and EndpointSlice that route to the primary.
    pub fn primary(&self) -> String {
        self.cache.into()
    }

    /// The name of the Service and EndpointSlice that route to the standbys.
    pub fn replica(&self) -> String {
        self.with("replica")
    }

    /// The EndpointSlice through which the Service of shard 0 routes to this shard's primary. No
    /// cache has a dot in its name.
    pub fn guests(&self) -> String {
        format!("{}.guests", self.cache)
    }

    /// The Service that selects all ready data nodes.
    pub fn fallback(&self) -> String {
        self.with("any")
    }

    /// The name of the headless Service that gives each node a DNS name. The nodes' ServiceAccount,
    /// Role, RoleBinding, PodDisruptionBudget and NetworkPolicy have the same name.
    pub fn nodes(&self) -> String {
        self.with("nodes")
    }

    /// The name shared by a node's pod, PersistentVolumeClaim and Secret.
    pub fn node(&self, id: u64) -> String {
        self.with(id)
    }

    /// The Secret for clients: `uri`, `replica-uri`, `fallback-uri`, `host`, `port`, `username`,
    /// `password`, `ca.crt`, and the two variables of Upstash's SDKs.
    pub fn connection(&self) -> String {
        self.with("connection")
    }

    /// The Secret with an admin certificate: `tls.crt`, `tls.key`, `ca.crt` and `cluster-id`.
    pub fn admin(&self) -> String {
        self.with("admin")
    }

    /// The Secret with the CA's key and the passwords. Only the operator reads it.
    pub fn keys(&self) -> String {
        self.with("keys")
    }

    /// The Secret that data nodes serve clients with: `tls.crt`, `tls.key` and `password`.
    pub fn server(&self) -> String {
        self.with("server")
    }

    /// The Secret with the addresses of all shards, and an admin certificate for each.
    pub fn shards(&self) -> String {
        self.with("shards")
    }

    /// The Secret from which a standby region is created.
    pub fn invitation(&self) -> String {
        self.with("invitation")
    }

    /// The ConfigMap in which the operator records the nodes that it has created.
    pub fn state(&self) -> String {
        self.with("state")
    }

    /// The DNS name of one of the Services.
    pub fn host(&self, service: &str) -> String {
        format!("{service}.{}.svc", self.namespace)
    }

    /// The DNS name of a node.
    pub(crate) fn node_host(&self, id: u64) -> String {
        format!("{}.{}", self.node(id), self.host(&self.nodes()))
    }

    /// The address at which other nodes reach a node.
    pub fn peer_addr(&self, id: u64) -> String {
        format!("{}:{PEER_PORT}", self.node_host(id))
    }

    /// The address at which clients reach a node.
    pub fn client_addr(&self, id: u64) -> String {
        format!("{}:{CLIENT_PORT}", self.node_host(id))
    }
}
