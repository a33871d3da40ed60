//! The faults of the simulation with regions. Most hit a primary or the link, often in a handover.
//!
//! Invariant: no fault loses a disk, so none excuses a lost write or a new copy. The end of a fault
//! undoes nothing that the operator has staged.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IndexedRandom;
use tonic::Request;

use pontoon_proto::NodeRequest;
use pontoon_proto::admin_server::Admin as _;
use pontoon_raft::admin::Service;

use super::{Side, World, long_links};

const DURATION_MS: std::ops::Range<u64> = 50..2000;
/// The time from the end of one fault to the start of the next.
const GAP_MS: std::ops::Range<u64> = 200..3000;
/// A handover without faults takes up to this long.
const HANDOVER_MS: u64 = 150;

/// The kinds of faults, by the names of their counters. Some are listed twice to be more frequent.
const KINDS: [(&str, Fault); 12] = [
    ("kills", Fault::Kill),
    ("kills", Fault::Kill),
    ("cuts", Fault::PowerCut),
    ("write-cuts", Fault::PowerCutInWrite),
    ("restarts", Fault::KillAll),
    ("pauses", Fault::Pause),
    ("isolations", Fault::Isolation),
    ("switchovers", Fault::Switchover),
    ("link-resets", Fault::LinkReset),
    ("link-cuts", Fault::LinkCut),
    ("one-way-cuts", Fault::OneWayCut),
    ("slowdowns", Fault::SlowNetwork),
];

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    PowerCut,
    PowerCutInWrite,
    /// Kills all nodes of a region.
    KillAll,
    Pause,
    /// Cuts a node off from its own region, but not from the other.
    Isolation,
    Switchover,
    LinkReset,
    LinkCut,
    OneWayCut,
    SlowNetwork,
}

#[derive(Default)]
pub(super) struct Faults {
    /// When the next fault starts, unless faults are suspended.
    next_at: Option<Instant>,
    /// When the network's faults end.
    heal_at: Option<Instant>,
    /// Whether the operator keeps the regions apart.
    is_link_cut: bool,
    /// The region whose nodes the operator keeps down.
    pub stopped: Option<Side>,
}

impl World {
    fn later(&mut self, ms: std::ops::Range<u64>) -> Instant {
        Instant::now() + Duration::from_millis(self.rng.random_range(ms))
    }

    pub(super) fn resume_faults(&mut self) {
        self.faults.next_at = Some(self.later(GAP_MS));
    }

    pub(super) fn schedule_fault_during_handover(&mut self) {
        self.faults.next_at = Some(self.later(0..HANDOVER_MS));
    }

    /// Ends the current faults, and starts no more.
    pub(super) fn suspend_faults(&mut self) {
        self.trace.record(|| "no faults for now".into());
        self.faults.next_at = None;
        self.heal();

        for node in &mut self.nodes {
            node.paused_until = None;
            node.restart_at = node.restart_at.map(|_| Instant::now());
            node.disk.cancel_power_cut();
        }
    }

    pub(super) fn set_link_cut(&mut self, is_cut: bool) {
        self.trace.record(|| format!("the link is cut: {is_cut}"));
        self.faults.is_link_cut = is_cut;
        self.heal();
    }

    fn heal(&mut self) {
        self.net.heal();
        if self.faults.is_link_cut {
            long_links().for_each(|(from, to)| self.net.cut(from, to));
        }
    }

    /// Ends the fault that is over, and starts the one that is due.
    pub(super) fn inject_faults(&mut self) {
        let now = Instant::now();
        if self.faults.heal_at.take_if(|at| *at <= now).is_some() {
            self.heal();
        }
        if self.faults.next_at.is_none_or(|at| at > now) {
            return;
        }

        let Some(index) = self.choose_victim() else {
            return;
        };
        let (name, fault) = KINDS[self.rng.random_range(0..KINDS.len())];
        let id = self.nodes[index].id;
        self.trace.record(|| format!("fault: {fault:?} at {id}"));

        let until = self.later(DURATION_MS);
        if self.inject(fault, index, until) {
            self.shared.count(name);
            self.faults.heal_at = Some(until);
            self.faults.next_at = Some(self.later(GAP_MS) + (until - now));
        }
    }

    /// Returns the index of a running node, which is mostly a primary.
    fn choose_victim(&mut self) -> Option<usize> {
        let side = *Side::BOTH.choose(&mut self.rng)?;
        let primary = self.primary(side).map(|(node, _)| node.id);
        let any = side.hosts()[self.rng.random_range(1..=3)];
        let id = primary.filter(|_| self.rng.random_ratio(3, 4));

        let id = id.unwrap_or(any);
        let index = self.nodes.iter().position(|n| n.id == id && n.is_up());
        index.filter(|_| self.faults.stopped != Some(side))
    }

    /// Returns false if the fault does not apply to this node.
    fn inject(&mut self, fault: Fault, index: usize, until: Instant) -> bool {
        let net = self.net.clone();
        let node = &mut self.nodes[index];
        let id = node.id;
        let side = Side::of(id);

        match fault {
            Fault::Kill | Fault::PowerCut => {
                node.crash(matches!(fault, Fault::PowerCut));
                node.restart_at = Some(until);
            }
            Fault::PowerCutInWrite => node.disk.schedule_power_cut(),
            Fault::KillAll => self.nodes_mut(side).for_each(|node| {
                node.crash(false);
                node.restart_at = Some(until);
            }),
            Fault::Pause => node.paused_until = Some(until),
            Fault::Isolation => side.hosts().into_iter().for_each(|peer| {
                net.cut(id, peer);
                net.cut(peer, id);
            }),
            Fault::Switchover => return self.switch_over(side),
            Fault::LinkReset => long_links().for_each(|(from, to)| net.reset(from, to)),
            Fault::LinkCut => long_links().for_each(|(from, to)| net.cut(from, to)),
            Fault::OneWayCut => long_links()
                .filter(|(from, _)| Side::of(*from) == side)
                .for_each(|(from, to)| net.cut(from, to)),
            Fault::SlowNetwork => net.set_slow((2_000, 30_000), 20),
        }
        true
    }

    /// Makes a region's primary hand its role to another data node, if there is one.
    fn switch_over(&self, side: Side) -> bool {
        let Some((primary, handles)) = self.primary(side) else {
            return false;
        };
        let clusters = self.shared.clusters.borrow();
        let mut data_nodes = clusters[side as usize].data_nodes.iter().copied();
        let Some(id) = data_nodes.find(|id| *id != primary.id) else {
            return false;
        };

        primary.spawn(async move {
            let request = Request::new(NodeRequest { id });
            let _ = Service(handles.group).transfer(request).await;
        });
        true
    }
}
