//! Plays each region's supervisor: it creates the nodes, and replaces them when they need a copy.
//!
//! Invariant: every copy starts a cluster with a new ID, so an ID names one continuous history.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rand::RngExt;

use pontoon_common::transfer::Meter;
use pontoon_config as config;
use pontoon_proto::RegionStatus;
use pontoon_raft::force_recover::seed::{Disk, NewCluster};
use pontoon_region::copy::{Checkpoint, Download};
use pontoon_store as store;
use pontoon_wal as wal;

use super::clients::Cluster;
use super::{Side, Site, Violated, World};
use crate::node::{self, Node, SEGMENT_BYTES, Tiered};
use crate::rows::FileBackend;

const SEGMENT_HEADER_LEN: usize = 4096;

impl World {
    /// One node, three nodes, or two and a witness. Nine successive seeds have all pairs of these.
    fn members(&self, side: Side) -> Vec<config::Member> {
        let [_, ids @ ..] = side.hosts();
        let plan = match side {
            Side::First => self.seed % 3,
            Side::Second => self.seed / 3 % 3,
        };

        let count = if plan == 0 { 1 } else { 3 };
        let member = |id: &u64| node::member_of(*id, plan == 2 && *id == ids[2]);
        ids[..count].iter().map(member).collect()
    }

    fn site(&self, host: u64, cluster_id: &str) -> Site {
        Site {
            cluster_id: cluster_id.into(),
            host,
            net: self.net.clone(),
            endpoints: self.endpoints.clone(),
        }
    }

    /// Replaces a region's nodes with empty ones, without starting them. Returns their cluster ID.
    pub(super) fn create_cluster(&mut self, side: Side) -> String {
        self.nodes_mut(side).for_each(|node| node.crash(false));
        self.nodes.retain(|node| Side::of(node.id) != side);
        self.clusters_created += 1;
        let id = format!("sim-{}", self.clusters_created);
        self.trace.record(|| format!("{side:?} becomes {id}"));

        let members = self.members(side);
        for member in &members {
            let mut node = Node::new(
                member.id,
                self.dir.join(format!("{id}-{}", member.id)),
                self.rng.random(),
                self.net.clone(),
                members.clone(),
                Tiered::of_seed(self.seed),
            );
            node.site = Some(self.site(member.id, &id));
            node.clocks.set_skew(self.skews_us[side as usize], 0);
            self.nodes.push(node);
        }

        let data_nodes = members.iter().filter(|member| member.data);
        self.shared.clusters.borrow_mut()[side as usize] = Cluster {
            id: id.clone(),
            data_nodes: data_nodes.map(|member| member.id).collect(),
        };
        id
    }

    /// Waits until the standby asks for a copy, and gives it one.
    pub(super) fn replace_standby(&mut self) -> Result<(), Violated> {
        let side = self.source.other();
        let status = self.retry("copy: the standby does not ask for one", |world| {
            let status = world.call(side, |region| async move { region.status().await })?;
            Ok(status.filter(|status| status.needs_copy))
        })?;

        self.copy_source(status.generation)?;
        self.shared.count("copies");
        Ok(())
    }

    /// Starts the standby from a copy of the source. `generation` is that of its old data, or 0.
    pub(super) fn copy_source(&mut self, generation: u64) -> Result<(), Violated> {
        let side = self.source.other();
        let checkpoint = self.retry("copy: none arrives", |world| {
            world.download(side, generation)
        })?;

        let id = self.create_cluster(side);
        if let Err(error) = self.seed_nodes(side, id, checkpoint) {
            return Err(self.fail(&format!("copy: {error:#}")));
        }
        self.nodes_mut(side).for_each(Node::start);
        Ok(())
    }

    fn download(&mut self, side: Side, generation: u64) -> Result<Option<Checkpoint>, Violated> {
        let site = self.site(side.hosts()[0], "");
        let dir = self.dir.join(format!("download-{}", self.steps));
        let downloaded = self.complete("copy: a download hangs", async move {
            let status = RegionStatus {
                generation,
                ..Default::default()
            };
            let download = Download::start(&site, &status).await?;
            download.finish(dir, &Meter::default()).await
        })?;

        if let Err(error) = &downloaded {
            self.trace.record(|| format!("no copy: {error}"));
            self.run_for(100..300)?;
        }
        Ok(downloaded.ok())
    }

    /// The store and the log use threads here, because seeding blocks. No simulated time passes.
    fn seed_nodes(&self, side: Side, id: String, checkpoint: Checkpoint) -> anyhow::Result<()> {
        let members = self.members(side);
        let members = members.iter().map(pontoon_node::member_of).collect();

        let mut disks = Vec::new();
        for node in self.nodes.iter().filter(|node| Side::of(node.id) == side) {
            std::fs::create_dir_all(&node.dir)?;
            disks.push(Disk {
                data_dir: &node.dir,
                store: store::Options {
                    base: Arc::new(FileBackend),
                    ..store::Options::new(node.dir.join("store"))
                },
                log: wal::Options {
                    segment_len: SEGMENT_BYTES as u32,
                    space_low: 0,
                    ballast_len: 0,
                    ..wal::Options::default()
                },
            });
        }
        checkpoint.seed(&NewCluster { id, members }, disks)?;

        let mut nodes = self.nodes.iter().filter(|node| Side::of(node.id) == side);
        Ok(nodes.try_for_each(|node| remove_spare_segment(&node.dir.join("log")))?)
    }
}

/// A log's thread may or may not have prepared another segment before it was stopped. That race
/// would make two runs of a seed differ.
fn remove_spare_segment(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let bytes = std::fs::read(&path)?;
        let records = bytes.get(SEGMENT_HEADER_LEN..);
        if records.is_some_and(|records| records.iter().all(|byte| *byte == 0)) {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}
