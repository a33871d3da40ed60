//! Summarizes the measurements of one deployment as text or JSON, with the worst ratio first.

use serde_json::{Value, json};

use pontoon_term::table;

use super::server::Usage;
use crate::stats::{Spread, rounded};

/// A row is counted as slow if it takes more than this many times the peer's CPU time.
const SLOW_RATIO: f64 = 1.5;
/// Longer names are shortened in the table.
const NAME_LEN_MAX: usize = 60;

/// The measurements of one row.
pub(super) struct Row {
    pub name: String,
    pub calls: usize,
    /// The name and version of the peer, or `None` if no peer has the command.
    pub peer: Option<String>,
    /// The usage in each round, of Pontoon and of the peer.
    pub rounds: [Vec<Usage>; 2],
    /// Whether the row took less time on some server than the measurement itself.
    pub is_imprecise: bool,
}

impl Row {
    fn ratio(&self) -> Option<Spread> {
        let [ours, theirs] = self
            .rounds
            .each_ref()
            .map(|rounds| rounds.iter().map(|usage| usage.cpu.as_secs_f64()));
        Spread::of_ratios(ours.zip(theirs))
    }

    fn median(&self, side: usize, figure: fn(&Usage) -> f64) -> Option<f64> {
        Some(Spread::of(self.rounds[side].iter().map(figure))?.median)
    }

    fn cpu_us_per_call(&self, side: usize) -> Option<f64> {
        Some(self.median(side, |usage| usage.cpu.as_secs_f64())? * 1e6 / self.calls as f64)
    }

    pub(super) fn ratio_text(&self) -> String {
        let mark = if self.is_imprecise { " ~" } else { "" };
        self.ratio().map_or("-".into(), |ratio| ratio.text() + mark)
    }

    fn cells(&self) -> Vec<String> {
        let time = |side| {
            self.cpu_us_per_call(side)
                .map_or("-".into(), |us| format!("{us:.2}"))
        };
        vec![
            shortened(&self.name),
            self.ratio_text(),
            time(0),
            time(1),
            self.calls.to_string(),
            self.peer.clone().unwrap_or_else(|| "-".into()),
        ]
    }

    fn json(&self) -> Value {
        let [pontoon, peer] = [0, 1].map(|side| {
            let elapsed = self.median(side, |usage| usage.elapsed.as_secs_f64())?;
            Some(json!({
                "cpu_us_per_call": rounded(self.cpu_us_per_call(side)?),
                "elapsed_ms": rounded(elapsed * 1e3),
                "written_bytes": self.median(side, |usage| usage.written_bytes as f64)? as u64,
            }))
        });
        json!({
            "name": self.name,
            "calls": self.calls,
            "ratio": self.ratio().map(|ratio| ratio.json()),
            "imprecise": self.is_imprecise,
            "pontoon": pontoon,
            "peer": peer,
            "peer_version": self.peer,
        })
    }
}

/// Cuts out the middle of a long name, whose end names the value.
fn shortened(name: &str) -> String {
    match name.rsplit_once(" (") {
        Some((requests, value)) if name.len() > NAME_LEN_MAX => {
            let kept = NAME_LEN_MAX.saturating_sub(value.len() + "... (".len());
            format!("{requests:.kept$}... ({value}")
        }
        _ => name.into(),
    }
}

/// The results of one deployment.
#[derive(Default)]
pub(super) struct Report {
    pub title: &'static str,
    /// The commands and patterns. Only these count toward the mean.
    pub rows: Vec<Row>,
    pub life: Vec<Row>,
    /// The name and the error of each row that failed.
    pub failures: Vec<(String, String)>,
}

impl Report {
    /// Takes the geometric mean of the ratios in each round, and returns the spread of those means.
    /// A mean of the rows' medians would leave out occasional work, such as compactions.
    fn mean(&self) -> Option<Spread> {
        let of_round = |round: usize| {
            geometric_mean(self.rows.iter().filter_map(|row| {
                let [ours, theirs] = &row.rounds;
                Some(
                    ours.get(round)?
                        .cpu
                        .div_duration_f64(theirs.get(round)?.cpu),
                )
            }))
        };
        Spread::of((0..).map_while(of_round))
    }

    fn worst(&self) -> Option<&Row> {
        worst_first(&self.rows)
            .into_iter()
            .find(|row| row.ratio().is_some())
    }

    fn count_above(&self, limit: f64) -> usize {
        let ratios = self.rows.iter().filter_map(Row::ratio);
        ratios.filter(|ratio| ratio.median > limit).count()
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!("{}: CPU time divided by the peer's\n\n", self.title);
        for rows in [&self.rows, &self.life] {
            if rows.is_empty() {
                continue;
            }
            let header = ["row", "ratio", "us/call", "peer's", "calls", "peer"];
            let mut cells = vec![header.map(String::from).to_vec()];
            cells.extend(worst_first(rows).into_iter().map(Row::cells));
            text += &format!("{}\n\n", table(&cells));
        }

        if let (Some(mean), Some(worst)) = (self.mean(), self.worst()) {
            text += &format!(
                "Geometric mean of {} commands and patterns: {}\n\
                 Worst: {}, {}\nRows above {SLOW_RATIO}: {}\n",
                self.count_above(0.0),
                mean.text(),
                worst.ratio_text(),
                worst.name,
                self.count_above(SLOW_RATIO)
            );
        }
        if self.rows.iter().any(|row| row.is_imprecise) {
            text += "A ~ marks a row that took less CPU time than measuring it did.\n";
        }
        for (name, error) in &self.failures {
            text += &format!("Failed: {name}: {error}\n");
        }
        text
    }

    pub(super) fn json(&self) -> Value {
        let rows = |rows| Vec::from_iter(worst_first(rows).into_iter().map(Row::json));
        let failures = self.failures.iter();
        let failures = failures.map(|(name, error)| json!({ "name": name, "error": error }));
        json!({
            "geometric_mean": self.mean().map(|mean| mean.json()),
            "worst": self.worst().map(Row::json),
            "rows": rows(&self.rows),
            "life": rows(&self.life),
            "failures": Vec::from_iter(failures),
        })
    }
}

/// Sorts by ratio. Rows without one come last, in their original order.
fn worst_first(rows: &[Row]) -> Vec<&Row> {
    let median = |row: &Row| row.ratio().map_or(0.0, |ratio| ratio.median);
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|a, b| median(b).total_cmp(&median(a)));
    rows
}

fn geometric_mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let logarithms: Vec<_> = values.map(f64::ln).collect();
    let mean = logarithms.iter().sum::<f64>() / logarithms.len() as f64;
    (!logarithms.is_empty()).then(|| mean.exp())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn row(name: &str, milliseconds: [&[u64]; 2]) -> Row {
        let usage = |ms: &u64| Usage {
            cpu: Duration::from_millis(*ms),
            ..Usage::default()
        };
        Row {
            name: name.into(),
            calls: 1000,
            peer: (!milliseconds[1].is_empty()).then(|| "Valkey".into()),
            rounds: milliseconds.map(|rounds| rounds.iter().map(usage).collect()),
            is_imprecise: false,
        }
    }

    #[test]
    fn the_worst_row_is_first_and_only_compared_commands_count_toward_the_mean() {
        let report = Report {
            title: "One server",
            rows: vec![
                row("alone", [&[7, 7, 7], &[]]),
                row("fast", [&[5, 5, 5], &[10, 10, 10]]),
                row("slow", [&[20, 80, 180], &[10, 10, 10]]),
            ],
            life: vec![row("load", [&[900], &[10]])],
            failures: vec![("broken".into(), "ERR syntax error".into())],
        };

        let expected = "\
One server: CPU time divided by the peer's

row    ratio                 us/call  peer's  calls  peer
slow   8.00 (2.00 to 18.00)  80.00    10.00   1000   Valkey
fast   0.50 (0.50 to 0.50)   5.00     10.00   1000   Valkey
alone  -                     7.00     -       1000   -

row   ratio                   us/call  peer's  calls  peer
load  90.00 (90.00 to 90.00)  900.00   10.00   1000   Valkey

Geometric mean of 2 commands and patterns: 2.00 (1.00 to 3.00)
Worst: 8.00 (2.00 to 18.00), slow
Rows above 1.5: 1
Failed: broken: ERR syntax error
";
        assert_eq!(report.text(), expected);
        assert_eq!(report.json()["worst"]["name"], "slow");
        assert_eq!(report.json()["rows"][2]["peer"], Value::Null);
    }

    #[test]
    fn a_long_name_keeps_its_value() {
        let name = shortened(&format!("SADD k {} (small set)", "a ".repeat(50)));
        assert!(
            name.len() == NAME_LEN_MAX && name.ends_with("... (small set)"),
            "{name}"
        );
    }
}
