//! The end of a live import: following until the cut-over, catching up, and comparing.
//!
//! **Invariants.** A result is complete only if the service has the source's whole stream and no
//! client wrote to the source from the start of the comparison on. The source's writers stay paused
//! only after a complete cut-over.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

use indicatif::HumanBytes;
use pontoon_term::progress::Progress;

use super::control::Pause;
use super::follower::{Follower, HOW_TO_RESUME};
use super::report::Report;
use super::{Args, compare};
use crate::cli::redis::Conn;

/// How often the source is asked for its offset. This also keeps that connection from idling out.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Comparisons that are tried while the source keeps changing.
const ROUNDS_MAX: usize = 3;
/// How long catching up may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// For a source without byte offsets: the silence that stands for the end of its stream.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// Follows the source until the cut-over is requested.
pub fn follow(follower: &mut Follower) -> anyhow::Result<()> {
    let progress = Progress::new("changes");
    let (mut shown, mut polled) = (0, Instant::now());
    let mut end = follower.source_offset()?;
    while !follower.asked.cut_over.load(Relaxed) {
        follower.step()?;
        if polled.elapsed() >= POLL_INTERVAL {
            (polled, end) = (Instant::now(), follower.source_offset()?);
        }
        let behind = end.saturating_sub(follower.source.place().offset);
        let changes = follower.report.changes;
        progress.advance(changes - shown, || format!("{} behind", HumanBytes(behind)));
        shown = changes;
    }
    Ok(())
}

/// Catches up and compares. With --follow, the source's writers are paused over a new connection.
pub fn finish(
    args: &Args,
    mut follower: Follower,
    connect: impl Fn() -> anyhow::Result<Conn>,
) -> anyhow::Result<Report> {
    let mut pause = None;
    if args.follow {
        refuse_replica(&mut follower)?;
    }
    if args.follow && args.pause > 0 {
        // The writers should not have to wait for a backlog.
        if follower.control.has_byte_offsets {
            catch_up(&mut follower)?;
        }
        pause = Some(Pause::begin(
            connect()?,
            Duration::from_secs(args.pause.into()),
        )?);
    }
    catch_up(&mut follower)?;
    for _ in 0..ROUNDS_MAX {
        follower.written = false;
        let mut compared = compare::run(&mut follower, args)?;
        if let Some(pause) = pause.as_ref().filter(|_| compared.is_equal()) {
            pause.extend(&mut follower.control)?;
        }
        catch_up(&mut follower)?;
        compared.moving = follower.written;
        follower.report.compared = Some(compared);
        if !follower.written {
            break;
        }
    }
    if args.follow {
        refuse_replica(&mut follower)?;
    }
    let is_shard = follower.control.is_shard;
    let mut report = follower.finish()?;
    if is_shard {
        report.leave_out("the other shards: the source is one node of a Redis Cluster");
    }
    if let Some(pause) = pause.filter(|_| report.is_clean()) {
        pause.keep();
        report.paused_s = args.pause;
    }
    Ok(report)
}

/// Pausing a replica only freezes its stream, while its primary goes on acknowledging writes.
fn refuse_replica(follower: &mut Follower) -> anyhow::Result<()> {
    if let Some(primary) = follower.control.replication()?.primary() {
        follower.checkpoint()?;
        bail!(
            "cut-over refused: the source is a replica, and its primary {primary} would keep \
             accepting writes; {HOW_TO_RESUME} and with the primary as the source"
        );
    }
    Ok(())
}

/// Applies everything that has happened at the source by now.
fn catch_up(follower: &mut Follower) -> anyhow::Result<()> {
    let goal = follower.source_offset()?;
    let began = Instant::now();
    let (mut progressed, mut polled) = (began, began);
    loop {
        let is_done = if follower.control.has_byte_offsets {
            follower.has_applied(goal)
        } else {
            // Only the comparison, which then covers every key, can tell.
            progressed.elapsed() >= QUIET_PERIOD || began.elapsed() >= STALL_TIMEOUT
        };
        if is_done {
            return Ok(());
        }
        if follower.step()? {
            progressed = Instant::now();
        }
        ensure!(
            progressed.elapsed() < STALL_TIMEOUT,
            "the source's last changes did not arrive; {HOW_TO_RESUME}"
        );
        if polled.elapsed() >= POLL_INTERVAL {
            polled = Instant::now();
            follower.source_offset()?;
        }
    }
}
