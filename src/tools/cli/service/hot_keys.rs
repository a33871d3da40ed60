//! `pontoon service hot-keys`: shows the most accessed keys of a service.
//!
//! **Invariant**: key names are printed quoted and escaped, so they cannot control the terminal.

use serde_json::Value as Json;

use pontoon_common::input;

use super::lookup::ServiceSelector;
use super::text::{items, str_field, titled_table};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Watch the primary's commands for a few seconds and show the most accessed keys
    ///
    /// Reads that standbys serve are not counted. A busy primary is slower while it is sampled.
    #[command(after_help = "\
Example:
  pontoon service hot-keys sessions --seconds 5 --dir ./console")]
    HotKeys {
        #[command(flatten)]
        one: ServiceSelector,
        /// Database number
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        db: u32,
        /// Duration of the sample, from 1 to 10 seconds
        #[arg(long, default_value_t = 2)]
        #[arg(value_parser = |text: &str| input::duration(text, input::SECOND))]
        seconds: u64,
    },
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    let Action::HotKeys { one, db, seconds } = action;
    let service = one.find().await?;
    service
        .console
        .progress(&format!("sampling {service} for {seconds} s..."));

    let time_limit_ms = seconds.saturating_mul(1000);
    let path = format!("/data/hot-keys?db={db}&time_limit_ms={time_limit_ms}");
    let report = service.get(&path).await?;
    service.console.print(&report, &format_report(&report));
    Ok(())
}

fn format_report(report: &Json) -> String {
    let mut coverage = format!(
        "sampled the primary for {} ms; commands: {}, keys: {}",
        report["elapsed_ms"], report["commands"], report["keys_seen"]
    );
    if report["stopped_early"] == true {
        coverage.push_str("; stopped early at a size limit or a lost connection");
    }
    if report["keys_seen"] == 0 {
        return coverage;
    }

    let rows = items(&report["keys"]).map(|key| {
        vec![
            key["reads"].to_string(),
            key["writes"].to_string(),
            format_name(key),
        ]
    });
    format!(
        "{coverage}\n{}",
        titled_table(&["reads", "writes", "key"], rows)
    )
}

fn format_name(key: &Json) -> String {
    let ellipsis = if key["name_truncated"] == true {
        "..."
    } else {
        ""
    };
    match &key["name"] {
        Json::String(name) => format!("{name:?}{ellipsis}"),
        binary => {
            let bytes = hex::decode(str_field(binary, "hex")).unwrap_or_default();
            format!("\"{}\"{ellipsis}", bytes.escape_ascii())
        }
    }
}
