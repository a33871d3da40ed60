//! Counts the faults and events of a run, so that a run which tested too little can fail.

/// Counts how often each kind of fault or event occurred in one simulation run, to show what the
/// run actually tested.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// Number of times that a different node became the leader.
    pub leaders: u64,
    pub truncations: u64,
    pub snapshots: u64,
    pub undos: u64,
    pub losses: u64,
    pub kills: u64,
    pub power_cuts: u64,
    pub pauses: u64,
    pub partitions: u64,
    pub resets: u64,
    /// Number of partitions in which the connections of a running node were refused.
    pub refusals: u64,
    /// Number of times that a disk was slowed down.
    pub disks: u64,
    pub failed_syncs: u64,
    pub clock_jumps: u64,
    pub clock_drifts: u64,
    /// Number of times that an operator corrected cluster time.
    pub corrections: u64,
    /// Number of times that cluster time was set from the wall clocks, including the first.
    pub time_guesses: u64,
    /// Number of locks whose duration was measured.
    pub locks: u64,
    pub transfers: u64,
    /// Number of members that were removed in order to be added again.
    pub changes: u64,
    /// Number of nodes that were lost and replaced under a new ID.
    pub replaced: u64,
    /// Number of bits that were flipped in a node's log.
    pub corrupt_logs: u64,
    /// Number of bits that were flipped in a node's store.
    pub corrupt_stores: u64,
    /// Number of socket writes with which a leader sent appends on an append link.
    pub link_writes: u64,
    /// Number of duplicated Raft append requests that were answered.
    pub duplicate_appends: u64,
    /// Number of duplicated Raft vote requests that were answered.
    pub duplicate_votes: u64,
    /// Number of terms in which a witness was the leader.
    pub witness: u64,
    pub acknowledged: u64,
    pub unknown: u64,
    /// Number of acknowledged transfers between accounts that used MULTI/EXEC.
    pub execs: u64,
    /// Number of acknowledged transfers between accounts that used a script.
    pub scripts: u64,
    /// Number of READONLY reads that were answered.
    pub standby_reads: u64,
    /// Number of Pub/Sub messages that the subscriber received.
    pub messages: u64,
    /// Number of times that a hash field was seen with an expiry time.
    pub expiring: u64,
    /// Number of hash fields that were seen to have expired.
    pub expired: u64,
    /// Number of asynchronous writes that were acknowledged before they were committed.
    pub early_replies: u64,
    /// Number of acknowledged asynchronous writes that were lost.
    pub lost_writes: u64,
    /// Number of idle connections that a running node closed after they had made or read an
    /// asynchronous write that was then lost.
    pub idle_closed: u64,
    /// Number of asynchronous writes that WAIT, WAITAOF or CLIENT DURABILITY SYNC confirmed.
    pub barriers: u64,
    /// Number of writes to JSON documents that were acknowledged or read.
    pub json_writes: u64,
    /// Number of searches that had to find such a write.
    pub searches: u64,
    /// Number of reads of cold values, and of those that failed or returned a wrong byte.
    pub cold_reads: u64,
    pub faulty_reads: u64,
    /// Number of turns after which a node had direct commits that Raft did not know yet.
    pub direct: u64,
    /// Number of standbys that were shut down, which left a single node.
    pub retired: u64,
}

/// The events that must each occur in 90 % of the seeds of a long run.
pub(crate) const REQUIRED_COVERAGE: [&str; 15] = [
    "direct",
    "retired",
    "leaders",
    "link-writes",
    "truncations",
    "snapshots",
    "undos",
    "losses",
    "expired",
    "transfers",
    "early-replies",
    "lost-writes",
    "barriers",
    "searches",
    "locks",
];

impl Coverage {
    /// The counters by name, for a cluster that started with one node.
    pub(crate) fn list_of_single_node(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("direct", self.direct),
            ("retired", self.retired),
            ("kills", self.kills),
            ("cuts", self.power_cuts),
            ("lost-sectors", self.losses),
            ("disks", self.disks),
            ("failed-syncs", self.failed_syncs),
            ("acknowledged", self.acknowledged),
            ("early-replies", self.early_replies),
            ("cold-reads", self.cold_reads),
        ]
    }

    /// The counters by name.
    pub(crate) fn list(&self) -> [(&'static str, u64); 43] {
        [
            ("execs", self.execs),
            ("scripts", self.scripts),
            ("looks", self.standby_reads),
            ("messages", self.messages),
            ("expiring", self.expiring),
            ("expired", self.expired),
            ("witness", self.witness),
            ("leaders", self.leaders),
            ("truncations", self.truncations),
            ("snapshots", self.snapshots),
            ("undos", self.undos),
            ("losses", self.losses),
            ("kills", self.kills),
            ("cuts", self.power_cuts),
            ("pauses", self.pauses),
            ("partitions", self.partitions),
            ("resets", self.resets),
            ("refusals", self.refusals),
            ("disks", self.disks),
            ("failed-syncs", self.failed_syncs),
            ("jumps", self.clock_jumps),
            ("drifts", self.clock_drifts),
            ("corrections", self.corrections),
            ("time-guesses", self.time_guesses),
            ("locks", self.locks),
            ("transfers", self.transfers),
            ("changes", self.changes),
            ("replaced", self.replaced),
            ("rot", self.corrupt_logs),
            ("rot-stores", self.corrupt_stores),
            ("link-writes", self.link_writes),
            ("appends-again", self.duplicate_appends),
            ("votes-again", self.duplicate_votes),
            ("acknowledged", self.acknowledged),
            ("unknown", self.unknown),
            ("early-replies", self.early_replies),
            ("lost-writes", self.lost_writes),
            ("idle-closed", self.idle_closed),
            ("barriers", self.barriers),
            ("json-writes", self.json_writes),
            ("searches", self.searches),
            ("cold-reads", self.cold_reads),
            ("faulty-reads", self.faulty_reads),
        ]
    }
}
