//! Takes a standby's first data, or its replacement, from the source: a checkpoint of its store.
//!
//! Invariant: the checkpoint includes the source's promise to keep its log from there on, so the
//! standby can follow as soon as it starts.

use std::fs::File;
use std::io::{self, BufReader};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use prost::Message;

use pontoon_common::background;
use pontoon_common::bulk_writer::BulkWriter;
use pontoon_common::transfer::Meter;
use pontoon_common::write_batch::WriteBatch;
use pontoon_disk_key::{file, key_for};
use pontoon_keyspace::mutation::version;
use pontoon_keyspace::region::{Following, Hold, NAME, Position, Stage};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Sequence, rows};
use pontoon_proto::snapshot_chunk::Part;
use pontoon_proto::{
    BaseHeader, RegionCopy, RegionCopyHeader, RegionHello, RegionRole, RegionStatus,
};
use pontoon_raft::force_recover::seed::{Disk, NewCluster};
use pontoon_raft::snapshot_stream::{self, Receiver, SnapshotDir};
use pontoon_store as store;

use crate::connector::Connector;
pub use crate::wire::Error;
use crate::wire::{self, Body, Reader};

/// How long the source may take to create a checkpoint, or to finish verifying it.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(600);
/// The bytes that are encrypted at a time when a file is copied.
const COPY_LEN: usize = 256 * 1024;

/// A copy that the source has started to send.
pub struct Download {
    connection: wire::Connection,
    pub sizes: RegionCopyHeader,
    wanted: Wanted,
}

/// Which shard of the source to copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// The whole service, which must have no shards.
    Unsharded,
    /// Shard 0, whose header has the number of shards and the generation.
    First,
    Other {
        number: u16,
        generation: u64,
    },
    /// A shard that has no slots yet, for a standby that is running.
    Added {
        number: u16,
        generation: u64,
    },
}

/// A complete and verified checkpoint of the source. Its files are deleted when this is dropped.
pub struct Checkpoint {
    dir: SnapshotDir,
    source_cluster_id: String,
    shards: u16,
    /// Whether the other shards must reach this copy's time before all can be promoted.
    has_slots: bool,
}

impl Download {
    /// Asks the other region for a copy. `status` is that of the service whose data is to be
    /// replaced, or the default for a first copy.
    pub async fn start(
        connector: &dyn Connector,
        status: &RegionStatus,
    ) -> Result<Download, Error> {
        Download::start_shard(connector, status, Wanted::Unsharded).await
    }

    /// Like [`Download::start`], for a service that may have shards.
    pub async fn start_shard(
        connector: &dyn Connector,
        status: &RegionStatus,
        wanted: Wanted,
    ) -> Result<Download, Error> {
        let (shard, generation) = match wanted {
            Wanted::Unsharded | Wanted::First => (0, 0),
            Wanted::Other { number, generation } | Wanted::Added { number, generation } => {
                (number.into(), generation)
            }
        };

        let peer = connector.peer().await;
        let peer = peer.map_err(|error| Error::refused(format!("{error:#}")))?;
        let peer = peer.ok_or_else(|| Error::refused("the link file is missing"))?;

        let hello = RegionHello {
            role: RegionRole::Standby.into(),
            generation: status.generation,
            shard,
            ..RegionHello::default()
        };
        let (mut connection, _) = wire::call(connector, &peer.or_at(&status.peer), hello).await?;

        let request = Body::Copy(RegionCopy {
            supported_version: version::supported(),
            supports_shards: wanted != Wanted::Unsharded,
            generation,
        });
        connection.writer.send(request).await?;
        match connection.reader.receive_within(SOURCE_TIMEOUT).await? {
            Body::CopyHeader(sizes) => Ok(Download {
                connection,
                sizes,
                wanted,
            }),
            _ => Err(Error::unexpected()),
        }
    }

    /// Writes the copy to the new directory `dir`.
    pub async fn finish(mut self, dir: PathBuf, meter: &Meter) -> Result<Checkpoint, Error> {
        let reader = &mut self.connection.reader;
        let Part::Header(header) = next_part(reader).await? else {
            return Err(Error::unexpected());
        };
        let header = BaseHeader::decode(header).map_err(|_| Error::unexpected())?;

        let failed = |error| Error::refused(format!("cannot store the copy: {error}"));
        let mut receiver = Receiver::create(dir, Arc::default()).map_err(failed)?;
        meter.start(self.sizes.file_bytes, "received");
        loop {
            let part = next_part(reader).await?;
            let is_last = matches!(part, Part::End(_));
            if let Part::Data(data) = &part {
                meter.advance(data.len() as u64);
            }

            let received = background::in_place(|| snapshot_stream::receive(&mut receiver, part));
            received.map_err(failed)?;
            if is_last {
                break;
            }
        }

        Ok(Checkpoint {
            dir: background::in_place(|| receiver.finish()).map_err(failed)?,
            source_cluster_id: header.cluster_id,
            shards: crate::shards::count(self.sizes.shards),
            has_slots: !matches!(self.wanted, Wanted::Added { .. }),
        })
    }
}

async fn next_part(reader: &mut Reader) -> Result<Part, Error> {
    match reader.receive_within(SOURCE_TIMEOUT).await? {
        Body::Chunk(chunk) => chunk.part.ok_or_else(Error::unexpected),
        _ => Err(Error::unexpected()),
    }
}

impl Checkpoint {
    /// Builds the data directories of the standby's nodes, which must be on the checkpoint's file
    /// system. `disks` has one for each member, in the order of their IDs. Blocks.
    pub fn seed(self, cluster: &NewCluster, disks: Vec<Disk<'_>>) -> anyhow::Result<()> {
        let nodes = cluster.members.values().zip(disks);
        let (data_nodes, witnesses): (Vec<_>, Vec<_>) = nodes.partition(|(member, _)| member.data);

        // Each node gets files of its own, so that a corrupt block affects only one.
        let copies = std::thread::scope(|scope| {
            let copying = data_nodes.iter().skip(1).map(|(_, disk)| {
                let to = disk.data_dir.join("copy");
                scope.spawn(|| copy_files(self.dir.path(), to, Originals::Keep))
            });
            let threads: Vec<_> = copying.collect();
            let copied = threads.into_iter().map(|thread| thread.join());
            let copied = copied.map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)));
            copied.collect::<anyhow::Result<Vec<_>>>()
        })?;

        // The first node takes the downloaded files, unless it needs them under another key.
        let downloaded = self.dir.path();
        let converted = match data_nodes.first() {
            Some((_, disk)) if key_for(disk.data_dir)? != key_for(downloaded)? => {
                let to = disk.data_dir.join("copy");
                Some(copy_files(downloaded, to, Originals::Delete)?)
            }
            _ => None,
        };
        let first = converted.as_ref().unwrap_or(&self.dir);

        let mut position = None;
        for ((_, disk), files) in data_nodes
            .into_iter()
            .zip([first].into_iter().chain(&copies))
        {
            let rows = |at: &_| self.following_row(at);
            position = Some(cluster.seed_data_node(disk, files.path(), rows)?);
        }

        let position = position.context("the cluster has no data node")?;
        for (_, disk) in witnesses {
            cluster.seed_witness(disk, &position)?;
        }
        Ok(())
    }

    fn following_row(&self, at: &store::Position) -> WriteBatch {
        let mut following = Following::at_stage(Stage::Follows);
        following.position = Position {
            cluster_id: self.source_cluster_id.clone(),
            term: at.term,
            index: at.index,
            sequence: Sequence {
                epoch: at.epoch,
                number: at.sequence,
                time_ms: 0,
            },
        };

        if self.shards > 1 {
            following.hold = Hold {
                shards: self.shards,
                copied_ms: if self.has_slots {
                    at.service_time_ms
                } else {
                    0
                },
                ..Hold::default()
            };
        }

        let mut batch = WriteBatch::default();
        let name = rows::system_row(Table::Following as u8, NAME);
        batch.put(&name, &following.encode());
        batch
    }
}

/// What becomes of each file once it is copied. Deleting it saves the space of a whole checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Originals {
    Keep,
    Delete,
}

/// Copies a checkpoint durably to the new directory `to`.
fn copy_files(from: &Path, to: PathBuf, originals: Originals) -> anyhow::Result<SnapshotDir> {
    let context = || to.display().to_string();
    std::fs::create_dir_all(&to).with_context(context)?;
    let copy = SnapshotDir::temporary(to.clone());

    for (name, _) in snapshot_stream::list(from)? {
        copy_file(&from.join(&name), &to.join(&name)).with_context(context)?;
        if originals == Originals::Delete {
            std::fs::remove_file(from.join(&name))?;
        }
    }
    pontoon_common::fs::sync_dir(&to).with_context(context)?;
    Ok(copy)
}

/// Copies a file durably, and encrypts it with the key of its new directory.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    if key_for(from)? == key_for(to)? {
        std::fs::copy(from, to)?;
        return File::open(to)?.sync_all();
    }

    let mut reader = BufReader::with_capacity(COPY_LEN, file::Reader::open(from)?);
    let mut writer = file::Writer::new(to, File::create(to)?, BulkWriter::new)?;
    io::copy(&mut reader, &mut writer)?;
    writer.get_ref().sync_all()
}
