//! Starts the import of a running Redis: a full copy, or resuming from a checkpoint.
//!
//! **Invariants.** Nothing in the service changes until the source has been inspected and has
//! accepted PSYNC. With --flush, existing data is deleted only after the source's whole snapshot
//! has been received and read.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use pontoon_keyspace::IMPORT;
use pontoon_keyspace::rdb::Reader;
use pontoon_keyspace::types::Limits;
use pontoon_psync::{Checkpoint, Source, SyncReply};

use super::control::Control;
use super::file::{self, load};
use super::follower::{self, Follower};
use super::lease::Lease;
use super::loader::Loader;
use super::report::Report;
use super::signals::Asked;
use super::verify::{self, Samples};
use super::{Args, cutover, make_room};
use crate::cli::redis::{Conn, Uri};

/// Replaces the checkpoint during the full copy, which cannot be resumed.
const COPYING: &[u8] = b"copying";
/// How long a read of the source waits.
const TICK: Duration = Duration::from_millis(200);
/// How far the source's clock may be behind the service's.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

/// Imports a running Redis.
pub fn run(args: &Args, uri: &Uri, mut service: Conn) -> anyhow::Result<Report> {
    if args.attached {
        std::thread::spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            // An import can be killed at any point: the lease and the pause run out by themselves.
            std::process::exit(1);
        });
    }
    let asked = Asked::listen(args.follow)?;
    let source_ca = args.source_ca.as_deref();
    let connect = || Conn::open(uri, source_ca, TICK);
    let connect_until_stopped = || Conn::open_until(uri, source_ca, TICK, asked.stop.clone());
    inspect(args, Control::new(connect_until_stopped()?)?)?;
    let mut source = Source::open(connect_until_stopped()?, None)?;
    let mut report = Report::new(uri.shown());
    let checkpoint = checkpoint(args, &mut service)?;
    let mut loader = Loader::new(service);
    let lease = match &checkpoint {
        Some(Checkpoint { place, unapplied }) => {
            ensure!(
                source.begin(Some(place))? == SyncReply::Continues,
                "an earlier import stopped at offset {}, and the source cannot continue from \
                 there; --flush empties the service and starts over",
                place.offset
            );
            report.resume(place.offset, *unapplied);
            Lease::acquire(args.service.open()?, !args.merge)?
        }
        None => copy(args, &mut source, &mut loader, &mut report)?,
    };
    // Not before: many a source closes connections that were idle for as long as the copy took.
    let mut control = Control::new(connect()?)?;
    let may_have_expired = checkpoint.is_some() || !lease.suspends_expiry();
    let needs_resync = may_have_expired && control.has_byte_offsets;
    if needs_resync {
        wait_for_clock(&mut control.conn, &mut loader.service);
    }
    let mut follower = Follower::new(source, control, loader, lease, report, asked);
    if needs_resync {
        follower.begin_resync()?;
    }
    if args.follow {
        cutover::follow(&mut follower)?;
    }
    cutover::finish(args, follower, connect)
}

/// Refuses, or warns about, a source from which no complete result can come.
fn inspect(args: &Args, mut control: Control) -> anyhow::Result<()> {
    ensure!(
        !control.is_shard || args.merge,
        "the source is one node of a Redis Cluster and holds only one shard, so the import would \
         be incomplete; to import the shards one by one, run this with --merge for each primary"
    );
    if let Some(primary) = control.replication()?.primary().filter(|_| args.follow) {
        eprintln!(
            "warning: following a replica; a cut-over is possible only from its primary {primary}"
        );
    }
    Ok(())
}

/// The checkpoint that an interrupted import left in the service, unless --flush discards it.
fn checkpoint(args: &Args, service: &mut Conn) -> anyhow::Result<Option<Checkpoint>> {
    if args.flush {
        return Ok(None);
    }
    let occupied = "the service's key pontoon:import is not an import's checkpoint; rename it";
    service.ask(&[b"SELECT", b"0"])?;
    match service
        .ask(&[b"GET", IMPORT])
        .context("GET pontoon:import")?
        .as_bytes()
    {
        None => Ok(None),
        Some(COPYING) => service.ask(&[b"DEL", IMPORT]).map(|_| None),
        Some(text) => Checkpoint::parse(text).context(occupied).map(Some),
    }
}

/// Copies all of the source's data into the service, under the lease that is returned.
fn copy(
    args: &Args,
    source: &mut Source,
    loader: &mut Loader,
    report: &mut Report,
) -> anyhow::Result<Lease> {
    if !args.flush {
        make_room(args, &mut loader.service)?;
    }
    source.begin(None)?;
    let data = source.copy_begins()?;
    let mut spool = None;
    if args.flush && !loader.service.databases()?.is_empty() {
        let mut file = file::spool()?;
        let mut tee = Tee(&mut *source, BufWriter::new(&file));
        let mut reader = Reader::new(&mut tee, Limits::default()).context(file::UNREADABLE)?;
        let databases = file::read_through(&mut reader).context(file::UNREADABLE)?;
        let db = reader.stream_db();
        tee.1.flush().context(file::SPOOL_FAILED)?;
        drop(tee);
        source.copy_ends(&data, db)?;
        // The service may have closed the idle connection meanwhile.
        loader.service = args.service.open()?;
        file::check_databases(&mut loader.service, &databases)?;
        file.rewind()?;
        spool = Some(file);
    }
    // With --merge, the keys that the service already holds must go on expiring.
    let lease = Lease::acquire(args.service.open()?, !args.merge)?;
    if args.flush {
        make_room(args, &mut loader.service)?;
    }
    if !args.merge {
        follower::save(&mut loader.service, &lease, COPYING)?;
    }
    let now = if lease.suspends_expiry() {
        0
    } else {
        verify::now_ms()
    };
    // Both sides go on changing, so what is compared is chosen at the end.
    let mut unused = Samples::new(0);
    if let Some(file) = spool {
        let file = BufReader::new(KeepAlive(&mut *source, file));
        let mut reader = Reader::new(file, Limits::default())?;
        load(&mut reader, loader, report, &mut unused, data.len, now)?;
    } else {
        let mut reader = Reader::new(&mut *source, Limits::default()).context(file::UNREADABLE)?;
        load(&mut reader, loader, report, &mut unused, data.len, now)?;
        let db = reader.stream_db();
        source.copy_ends(&data, db)?;
    }
    // Valid even if the lease has lapsed: resuming copies every key that changed after this point.
    let (place, unapplied) = (source.place().clone(), report.unapplied());
    let checkpoint = Checkpoint { place, unapplied }.text();
    follower::save(&mut loader.service, &lease, checkpoint.as_bytes())?;
    source.applied()?;
    Ok(lease)
}

/// Waits until the source's clock shows the service's current time. After that, the source can no
/// longer extend the life of a key that has already expired at the service.
fn wait_for_clock(source: &mut Conn, service: &mut Conn) {
    let time = |server: &mut Conn| -> Option<Vec<u64>> {
        let reply = server.ask(&[b"TIME"]).ok()?;
        let parts = reply.as_slice()?.iter();
        parts
            .map(|part| pontoon_resp::number::parse_u64(part.as_bytes()?))
            .collect()
    };
    let (goal, began) = (time(service), Instant::now());
    while time(source).is_some_and(|now| Some(now) < goal) && began.elapsed() < CLOCK_SKEW_MAX {
        std::thread::sleep(TICK);
    }
}

/// Reads the source's snapshot and writes it to a file.
struct Tee<'a>(&'a mut Source, BufWriter<&'a File>);

impl Read for Tee<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(out)?;
        let failed = |e| io::Error::other(format!("{}: {e}", file::SPOOL_FAILED));
        self.1.write_all(&out[..count]).map_err(failed)?;
        Ok(count)
    }
}

/// Reads the spooled snapshot and sends keepalives to the source meanwhile.
struct KeepAlive<'a>(&'a mut Source, File);

impl Read for KeepAlive<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        // The old data is gone, so the snapshot is loaded whole even if the source is lost.
        let _ = self.0.alive();
        self.1.read(out)
    }
}
