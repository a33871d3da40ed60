//! Measures for how long each request holds the engine's lock, from `INFO lockstats` of a node under
//! load.

use anyhow::Context;
use serde_json::{Value, json};

use pontoon_resp_client::info_field;

use crate::client::Client;
use crate::cluster::Pontoon;
use crate::load::{Load, Shape};
use crate::process::thread_cpu_seconds;
use crate::stats::{Spread, rate, rounded};

/// Times in microseconds: in total since the node started, or for each request of a run.
#[derive(Clone, Copy)]
struct Times {
    /// The exclusive holds in which commands run.
    commands: f64,
    /// All other exclusive holds, such as those for proposals and commits.
    others: f64,
    shared: f64,
    /// The CPU time of the client threads.
    cpu: f64,
}

impl Times {
    /// Returns the node's totals, and the number of commands that it has run.
    async fn of(client: &mut Client, pid: u32) -> anyhow::Result<(Times, f64)> {
        let info = client.ask(&[b"INFO", b"lockstats", b"stats"]).await?;
        let mut times = Times {
            commands: 0.0,
            others: 0.0,
            shared: 0.0,
            cpu: thread_cpu_seconds(pid, "clients-") * 1e6,
        };

        let text = String::from_utf8_lossy(info.as_bytes().unwrap_or_default());
        for (cause, usec) in text.lines().filter_map(parse_lockstat) {
            match cause {
                "commands" => times.commands += usec,
                "shared_reads" => times.shared += usec,
                _ => times.others += usec,
            }
        }

        let commands = info_field(&info, "total_commands_processed");
        let commands = commands.and_then(|count| count.parse().ok());
        Ok((times, commands.context("INFO does not count commands")?))
    }
}

/// Returns the cause and the microseconds of a line like `lockstat_apply:holds=2,usec=9,...`.
fn parse_lockstat(line: &str) -> Option<(&str, f64)> {
    let (cause, fields) = line.strip_prefix("lockstat_")?.split_once(':')?;
    let usec = fields.split(',').find_map(|f| f.strip_prefix("usec="))?;
    Some((cause, usec.parse().ok()?))
}

/// The results of one load.
pub(super) struct Holds {
    load: String,
    /// The medians for each request.
    times: Times,
    /// The exclusive time of commands, divided by the client threads' CPU time.
    share: Spread,
}

impl Holds {
    /// The requests per second at which the lock would never be free. There is no ceiling if the
    /// exclusive time is too small to appear in the report.
    fn ceiling(&self) -> Option<f64> {
        let exclusive = self.times.commands + self.times.others;
        (rounded(exclusive) > 0.0).then(|| (1e6 / exclusive).round())
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "load": self.load,
            "exclusive_us": rounded(self.times.commands),
            "other_exclusive_us": rounded(self.times.others),
            "shared_us": rounded(self.times.shared),
            "cpu_us": rounded(self.times.cpu),
            "exclusive_share": self.share.json(),
            "ceiling": self.ceiling(),
        })
    }
}

/// Runs a load `runs` times.
pub(super) async fn measure(
    pontoon: &Pontoon,
    load: String,
    shape: Shape,
    runs: u32,
) -> anyhow::Result<Holds> {
    let mut results = Vec::new();
    for run in 1..=runs {
        progress!("{load}: run {run} of {runs}, once the store has no background work");
        pontoon.wait_settled().await?;
        results.push(run_once(pontoon, shape).await?);
    }

    let median = |of: fn(&Times) -> f64| Spread::of(results.iter().map(of)).map(|s| s.median);
    let summarize = || {
        Some(Holds {
            load,
            times: Times {
                commands: median(|times| times.commands)?,
                others: median(|times| times.others)?,
                shared: median(|times| times.shared)?,
                cpu: median(|times| times.cpu)?,
            },
            share: Spread::of_ratios(results.iter().map(|times| (times.commands, times.cpu)))?,
        })
    };
    summarize().context("a run received no replies")
}

async fn run_once(pontoon: &Pontoon, shape: Shape) -> anyhow::Result<Times> {
    let target = pontoon.leader()?.1;
    let pid = pontoon.pids(false)?.pop().context("the node has stopped")?;
    let mut client = Client::connect(&target).await?;

    let mut load = Load::start(target, shape, rand::random())?;
    let warm = load.wait_started().await? + shape.warm_up;
    tokio::time::sleep_until(warm.into()).await;
    let (before, commands_before) = Times::of(&mut client, pid).await?;
    load.wait().await?;
    let (after, commands_after) = Times::of(&mut client, pid).await?;

    let per_request =
        |of: fn(&Times) -> f64| (of(&after) - of(&before)) / (commands_after - commands_before);
    Ok(Times {
        commands: per_request(|times| times.commands),
        others: per_request(|times| times.others),
        shared: per_request(|times| times.shared),
        cpu: per_request(|times| times.cpu),
    })
}

pub(super) fn table(rows: &[Holds]) -> String {
    let header = [
        "",
        "exclusive",
        "other holders",
        "shared",
        "CPU",
        "exclusive / CPU",
        "ceiling/s",
    ];
    let mut cells = vec![header.map(String::from).to_vec()];
    for row in rows {
        let Times {
            commands,
            others,
            shared,
            cpu,
        } = row.times;
        let mut line = vec![row.load.clone()];
        line.extend([commands, others, shared, cpu].map(|us| format!("{us:.3}")));
        let Spread { median, min, max } = row.share;
        line.push(format!("{median:.3} ({min:.3} to {max:.3})"));
        line.push(row.ceiling().map_or_else(|| "none".into(), rate));
        cells.push(line);
    }

    format!(
        "Microseconds for each request, under the engine's lock and in the client threads\n\n{}\n\
         The ceiling is a model. It ignores contention for the lock, and the shared holds.\n",
        pontoon_term::table(&cells)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_is_not_confused_with_the_longest_hold() {
        let line = "lockstat_shared_reads:holds=2,max_usec=7,usec=9";
        assert_eq!(parse_lockstat(line), Some(("shared_reads", 9.0)));
        assert_eq!(parse_lockstat("total_commands_processed:3"), None);
    }
}
