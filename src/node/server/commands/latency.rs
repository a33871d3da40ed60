//! LATENCY: events that took longer than latency-monitor-threshold, and latencies by command.
//!
//! The events are `command`, `fast-command`, `expire-cycle` and `eviction-cycle`. Redis's fork and
//! AOF events have no counterpart here. `INFO pontoon` reports the log's fsync times instead.

use pontoon_engine::command::help;
use pontoon_engine::command::table::{self, Spec};
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_resp::ReplyBuffer;

use crate::dispatch::{Exec, Handler};
use crate::stats::{Series, tally, wall_us};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("latency|latest", latest),
    ("latency|history", history),
    ("latency|reset", reset),
    ("latency|graph", graph),
    ("latency|doctor", doctor),
    ("latency|histogram", histogram),
    ("latency|help", help),
];

fn latest(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let events = exec.server.stats.events();
    out.array(events.len());
    for (name, series) in &events {
        let (at, ms) = series.samples.back().copied().unwrap_or_default();
        out.array(4);
        out.bulk(name.as_bytes());
        out.int(at as i64);
        out.int(ms as i64);
        out.int(series.max as i64);
    }
    Ok(())
}

/// Returns the name and samples of the latency event `name`, if it has any samples.
fn series(exec: &Exec<'_>, name: &[u8]) -> Option<(&'static str, Series)> {
    let events = exec.server.stats.events();
    events
        .into_iter()
        .find(|(known, _)| known.as_bytes() == name)
}

fn history(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let samples = series(exec, args[2]).map_or_else(Default::default, |(_, s)| s.samples);
    out.array(samples.len());
    for (at, ms) in samples {
        out.array(2);
        out.int(at as i64);
        out.int(ms as i64);
    }
    Ok(())
}

fn reset(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let stats = &exec.server.stats;
    out.len_int(if args.len() == 2 {
        stats.reset_events(None)
    } else {
        args[2..]
            .iter()
            .map(|name| stats.reset_events(Some(name)))
            .sum()
    });
    Ok(())
}

/// The size of the graph, in characters.
const GRAPH_ROWS: usize = 4;
const GRAPH_COLUMNS: usize = 80;

fn graph(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let Some((name, series)) = series(exec, args[2]) else {
        return Err(CommandError::text(format!(
            "ERR No samples available for event '{}'",
            quoted(args[2])
        )));
    };

    let skip = series.samples.len().saturating_sub(GRAPH_COLUMNS);
    let samples: Vec<(u64, u64)> = series.samples.into_iter().skip(skip).collect();
    let high = samples.iter().map(|s| s.1).max().unwrap_or(0);
    let low = samples.iter().map(|s| s.1).min().unwrap_or(0);

    let mut text = format!(
        "{name} - high {high} ms, low {low} ms (all time high {} ms)\n",
        series.max
    );
    text += &"-".repeat(GRAPH_COLUMNS);
    text.push('\n');
    for row in (0..GRAPH_ROWS).rev() {
        for (_, ms) in &samples {
            // A column's height is proportional to its sample.
            let level = (*ms as usize * GRAPH_ROWS)
                .div_ceil(high.max(1) as usize)
                .max(1);
            text.push(if level > row { '#' } else { ' ' });
        }
        text.push('\n');
    }

    let now = wall_us() / 1_000_000;
    let oldest = samples.first().map_or(0, |s| now.saturating_sub(s.0));
    text += &format!("\nOldest sample: {oldest} s ago.\n");
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn doctor(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let events = exec.server.stats.events();
    let mut text = String::new();
    if exec.core.settings.latency_monitor_ms == 0 {
        text += "Latency monitoring is off. CONFIG SET latency-monitor-threshold <milliseconds> turns it on.\n";
    } else if events.is_empty() {
        text += "No latency events were recorded since the last reset.\n";
    }

    for (name, series) in &events {
        let n = series.samples.len() as u64;
        let sum: u64 = series.samples.iter().map(|s| s.1).sum();
        text += &format!(
            "{name}: {n} latency spikes, {} ms on average, {} ms at worst.\n",
            sum / n.max(1),
            series.max
        );
    }

    if !events.is_empty() {
        text += "SLOWLOG GET lists the slow commands. INFO pontoon reports the log's sync times.\n";
    }
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn histogram(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    tally::publish_all(exec.server);
    let header = out.deferred();
    let mut written = 0;
    if args.len() == 2 {
        for spec in table::all() {
            written += write_histogram(exec, spec, out);
        }
    } else {
        for name in &args[2..] {
            if let Some(spec) = table::by_full_name(name) {
                written += write_histogram(exec, spec, out);
                for sub in spec.subcommands() {
                    written += write_histogram(exec, sub, out);
                }
            }
        }
    }

    out.end_map(header, written);
    Ok(())
}

/// Writes a command's cumulative latency counts for each power of two of microseconds. Returns the
/// number of map entries written: 0 if the command was never called, otherwise 1.
fn write_histogram(exec: &Exec<'_>, spec: &Spec, out: &mut ReplyBuffer) -> usize {
    let Some(histogram) = exec.server.stats.histogram(spec.id) else {
        return 0;
    };

    out.bulk(spec.full_name.as_bytes());
    out.map(2);
    out.bulk(b"calls");
    out.int(histogram.len() as i64);
    out.bulk(b"histogram_usec");

    let header = out.deferred();
    let mut rows = 0;
    let mut before = 0;
    let mut level = 1024u64;
    loop {
        let upto = histogram.highest_equivalent(level);
        let count = histogram.count_between(0, level);
        if count > before {
            out.int((upto / 1000) as i64);
            out.int(count as i64);
            rows += 1;
        }
        before = count;
        if count == histogram.len() || level > histogram.high() {
            break;
        }
        level *= 2;
    }

    out.end_map(header, rows);
    1
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "LATENCY",
        &[
            ("DOCTOR", "Summarize the recorded latency spikes."),
            ("GRAPH <event>", "Draw an event's latencies."),
            (
                "HISTORY <event>",
                "List an event's samples as timestamp and milliseconds.",
            ),
            (
                "LATEST",
                "Show the latest and the highest latency of each event.",
            ),
            (
                "RESET [<event> ...]",
                "Delete the samples of the given events, or of all events.",
            ),
            (
                "HISTOGRAM [COMMAND ...]",
                "Show a cumulative histogram of each command's latency in microseconds.",
            ),
        ],
    );
    Ok(())
}
