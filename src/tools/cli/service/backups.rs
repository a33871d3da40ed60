//! `pontoon service` subcommands that create backups and restore from them.
//!
//! **Invariant**: the CLI converts a relative time such as `10m ago` to an RFC 3339 timestamp once,
//! before sending it. Consoles of every release accept that format.

use anyhow::bail;
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::clock::Clock;
use pontoon_common::input::{self, Zone};
use pontoon_common::time::stamp;
use pontoon_term::{ExitStatus, Output};

use super::catalog;
use super::client::{Client, ConsoleArgs, url_encode};
use super::lookup::{DELETED, Service, ServiceSelector, choose, not_found};
use super::text::{
    format_backups, format_deleted, format_recovery_options, items, rfc3339, str_field,
    titled_table, to_the_second,
};
use super::wait::{Goal, Wait};
use crate::failure::coded;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List a service's backups, and the states that can be restored
    #[command(after_help = "Example:\n  pontoon service backups sessions --dir ./console")]
    Backups(ServiceSelector),
    /// Back up a service now: the log since the last backup, or a full backup
    #[command(after_help = "Example:\n  pontoon service backup sessions --full --dir ./console")]
    Backup {
        #[command(flatten)]
        one: ServiceSelector,
        /// Create a full backup
        #[arg(long)]
        full: bool,
        /// Alias for --full
        #[arg(long)]
        base: bool,
    },
    /// Set the hour of a service's daily full backup
    #[command(
        after_help = "Example:\n  pontoon service backup-hour sessions --hour 3 --dir ./console"
    )]
    BackupHour {
        #[command(flatten)]
        one: ServiceSelector,
        /// Hour in UTC, 0 to 23
        #[arg(long, value_name = "HOUR", value_parser = input::hour)]
        hour: u8,
    },
    /// Restore a service to a point in time, a log index or its newest full backup
    ///
    /// This replaces the current data. The URI stays the same, and the service is unavailable
    /// during the restore. The replaced data stays restorable for seven days, with --timeline.
    #[command(after_help = "\
Examples:
  pontoon service restore sessions --full-backup --yes --wait --dir ./console
  pontoon service restore sessions --time '10m ago' --yes --wait --dir ./console
  pontoon service restore sessions --time '2026-11-25 14:03 Europe/Berlin' \\
      --yes --dir ./console")]
    Restore {
        #[command(flatten)]
        one: ServiceSelector,
        #[command(flatten)]
        point: Point,
        /// Confirm that later writes are discarded
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Create a new service from another's data at a point in time or log index
    #[command(after_help = "\
Example:
  pontoon service fork sessions --name before --plan startup \\
      --time 2026-11-25T14:03:07Z --dir ./console")]
    Fork {
        #[command(flatten)]
        one: ServiceSelector,
        /// Name of the new service
        #[arg(long)]
        name: String,
        /// Plan and size of the new service; see `pontoon service plans`
        #[arg(long)]
        plan: String,
        #[command(flatten)]
        point: Point,
        #[command(flatten)]
        wait: Wait,
    },
    /// Recover a service that has permanently lost a majority of its disks
    ///
    /// The service continues from a surviving disk or from its archive. Without --confirm, this
    /// changes nothing and lists the options with the last log index of each.
    #[command(mut_arg("wait", |wait| wait.requires("confirm")), after_help = "\
Examples:
  pontoon service recover sessions --dir ./console
  pontoon service recover sessions --confirm node-3@1234 --wait --dir ./console")]
    Recover {
        #[command(flatten)]
        one: ServiceSelector,
        /// Option to recover from, as this command prints it without --confirm
        #[arg(long, value_name = "WHAT@INDEX")]
        confirm: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// List the deleted services that can still be restored
    #[command(after_help = "Example:\n  pontoon service deleted --dir ./console")]
    Deleted(ConsoleArgs),
    /// Restore a deleted service from its backups
    ///
    /// The service gets its data, users and settings back. Its id, URI, password and CA are new.
    #[command(after_help = "Example:\n  pontoon service undelete sessions --wait --dir ./console")]
    Undelete {
        #[command(flatten)]
        one: ServiceSelector,
        /// Name of the restored service [default: its previous name]
        #[arg(long)]
        name: Option<String>,
        /// Plan and size of the restored service [default: its previous plan]
        #[arg(long)]
        plan: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Point {
    /// Restore up to this log index
    #[arg(long, value_name = "N", conflicts_with = "time")]
    index: Option<u64>,
    /// Restore up to this time: "10m ago", "2026-11-25 14:03" (UTC unless a zone follows) or
    /// RFC 3339 [default: the latest state]
    #[arg(long, value_name = "TIME")]
    time: Option<String>,
    /// Restore the newest full backup, without the writes after it
    #[arg(long, conflicts_with_all = ["index", "time"])]
    full_backup: bool,
    /// Restore from a timeline that an earlier restore replaced; see `pontoon service backups`
    #[arg(long, value_name = "ID", value_parser = parse_timeline)]
    timeline: Option<String>,
    /// Give keys the TTL that they had at the restore point, instead of their original expiry time
    #[arg(long)]
    shift_expiry: bool,
}

/// The point to restore to, with any relative time converted to a timestamp.
struct Target {
    /// The JSON fields that select this point in a restore or fork request.
    request: Json,
    text: String,
    /// If the time was given without a zone, the zone that was assumed and a notice for the user.
    assumed: Option<(String, String)>,
}

impl Point {
    fn resolve(&self, now_ms: u64) -> anyhow::Result<Target> {
        let parse = |text: &str| input::time(text, now_ms, &Zone::utc());
        let moment = self.time.as_deref().map(parse).transpose();
        let moment = moment.map_err(|reason| coded("invalid", reason))?;
        let moment = moment.filter(|moment| !moment.is_now);
        let time = moment.as_ref().map(|moment| stamp(moment.ms));

        let mut request =
            json!({ "index": self.index, "time": time, "shift_expiry": self.shift_expiry });
        let mut text = match (self.index, time) {
            (Some(index), _) => format!("log index {index}"),
            (None, Some(time)) => time,
            (None, None) => "the latest state".into(),
        };
        if self.full_backup {
            request["full_backup"] = json!(true);
            text = "the newest full backup".into();
        }
        if let Some(timeline) = &self.timeline {
            request["timeline"] = json!(timeline);
            text += &format!(" of timeline {timeline}");
        }

        Ok(Target {
            request,
            text,
            assumed: moment.and_then(|moment| moment.assumed_zone.clone().zip(moment.note())),
        })
    }
}

impl Target {
    /// Prints which time zone was assumed, if any. For JSON output, `annotate` reports it instead.
    fn announce(&self, console: &Client) {
        if let (Some((_, note)), Output::Text) = (&self.assumed, console.output) {
            console.progress(note);
        }
    }

    fn annotate(&self, mut result: Json) -> Json {
        if let Some((zone, _)) = &self.assumed {
            result["assumed_zone"] = json!(zone);
        }
        result
    }
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitStatus> {
    match action {
        Action::Backups(one) => {
            let service = one.find().await?;
            let all = service.get("/backups").await?;
            let options = restore_options(&service).await.unwrap_or_default();
            let text = format!("{}\n\n{options}", format_backups(&all).trim_end());
            service.console.print(&all, text.trim_end());
        }
        Action::Backup { one, full, base } => {
            let service = one.find().await?;
            let request = json!({ "base": full || base });
            let created = service.post("/backups", request).await?;
            let text = match items(&created).count() {
                0 => format!("the log of {service} is already archived"),
                _ => format_backups(&created),
            };
            service.console.print(&created, &text);
        }
        Action::BackupHour { one, hour } => {
            let service = one.find().await?;
            let overview = service.change(json!({ "backup_hour": hour })).await?;
            let text = format!("the daily full backup of {service} is now at {hour:02}:00 UTC");
            service.console.print(&overview, &text);
        }
        Action::Restore {
            one,
            point,
            yes,
            wait,
        } => restore(&one, &point, yes, &wait).await?,
        Action::Fork {
            one,
            name,
            plan,
            point,
            wait,
        } => {
            let target = point.resolve(Clock::system().wall_ms())?;
            let source = one.find().await?;
            target.announce(&source.console);

            let mut request = target.request.clone();
            request["name"] = json!(name);
            request["plan"] = json!(catalog::plan_id(&source.console, &plan).await?);
            let forked = target.annotate(source.post("/fork", request).await?);
            finish_fork(source.console, forked, &wait, "").await?;
        }
        Action::Recover { one, confirm, wait } => {
            let service = one.find().await?;
            let Some(confirm) = confirm else {
                let overview = service.get("?connection=false").await?;
                service
                    .console
                    .print(&overview["left"], &format_recovery_options(&overview));
                return Ok(ExitStatus::No);
            };

            let mark = wait.mark(&service).await?;
            let request = json!({ "confirm": confirm.trim().to_lowercase() });
            let overview = service.post("/recover", request).await?;
            let (overview, state) = match wait.until(&service, Goal::Restored, mark).await? {
                Some(overview) => (overview, "was"),
                None => (overview, "is being"),
            };
            let text = format!("{service} {state} recovered from {confirm}");
            service.console.print(&overview, &text);
        }
        Action::Deleted(place) => {
            place.show(DELETED, format_deleted).await?;
        }
        Action::Undelete {
            one,
            name,
            plan,
            wait,
        } => {
            let console = one.place.open()?;
            let all = console.get(DELETED).await?;
            let all: Vec<&Json> = items(&all).collect();
            let found = choose(&all, &one.id)?;
            let found = found.ok_or_else(|| not_found(&all, &one.id, "deleted"))?;

            let path = format!("{DELETED}/{}/restore", url_encode(str_field(found, "id")));
            let request = json!({ "name": name, "plan": plan });
            let forked = console.send(Method::POST, &path, Some(request)).await?;
            finish_fork(console, forked, &wait, "; its URI, password and CA are new").await?;
        }
    }
    Ok(ExitStatus::Yes)
}

/// Formats a table of the restore points that are available on every plan, with the flags that
/// select them. Returns `None` for JSON output, or if the console lists none.
async fn restore_options(service: &Service) -> Option<String> {
    if matches!(service.console.output, Output::Json) {
        return None;
    }
    let window = service.get("/recovery-window").await.ok()?;
    for timeline in items(&window["unreadable_timelines"]) {
        eprintln!("warning: {}", str_field(timeline, "description"));
    }

    let options = &window["restore_options"];
    items(options).next()?;

    let rows = items(options).map(|option| {
        let mut flags = Vec::new();
        let mut kept_until = "-".to_string();
        if let Some(ms) = option["kept_until_ms"].as_u64() {
            flags.extend(["--timeline", str_field(option, "timeline")]);
            kept_until = to_the_second(ms);
        }
        if option["full_backup"] == true {
            flags.push("--full-backup");
        }
        if flags.is_empty() {
            flags.push("no flag");
        }
        vec![
            str_field(option, "description").into(),
            flags.join(" "),
            kept_until,
        ]
    });
    Some(titled_table(
        &["to restore or fork", "pass", "kept until"],
        rows,
    ))
}

async fn restore(
    one: &ServiceSelector,
    point: &Point,
    yes: bool,
    wait: &Wait,
) -> anyhow::Result<()> {
    let target = point.resolve(Clock::system().wall_ms())?;
    let service = one.find().await?;
    target.announce(&service.console);
    let to = &target.text;
    if !yes {
        if let Some(options) = restore_options(&service).await {
            service.console.progress(&options);
        }
        bail!(
            "this replaces the current data of service {service} with its data as of {to}; pass \
             --yes to confirm"
        );
    }

    let mark = wait.mark(&service).await?;
    let accepted = service.post("/restore", target.request.clone()).await?;
    if let Some(warning) = accepted["warning"].as_str() {
        service.console.progress(&format!(
            "warning: {warning}; `pontoon service backups {}` lists the choices",
            service.id
        ));
    }

    let (mut overview, state) = match wait.until(&service, Goal::Restored, mark).await? {
        Some(overview) => (overview, "was"),
        None => (accepted.clone(), "is being"),
    };
    let to = accepted["target"].as_str().unwrap_or(to);
    overview["target"] = json!(to);
    overview["warning"] = accepted["warning"].clone();

    let text = format!(
        "{service} {state} restored to {to}; see `pontoon service events {}` for the exact point",
        service.id
    );
    service.console.print(&target.annotate(overview), &text);
    Ok(())
}

/// Waits for the service that a fork or an undelete created, and prints the result with `remark`.
async fn finish_fork(
    console: Client,
    mut forked: Json,
    wait: &Wait,
    remark: &str,
) -> anyhow::Result<()> {
    let service = Service::new(console, &forked["service"]);
    if let Some(overview) = wait.until(&service, Goal::Running, 0).await? {
        forked["overview"] = overview;
    }
    let text = format!(
        "created {} with the data up to log index {} ({}){remark}",
        service.id,
        forked["index"],
        rfc3339(&forked["time_ms"])
    );
    service.console.print(&forked, &text);
    Ok(())
}

fn parse_timeline(text: &str) -> Result<String, &'static str> {
    pontoon_config::parse_cluster_id(text).or(Err(
        "expected a timeline that `pontoon service backups` lists",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_sent_as_rfc_3339_and_an_assumed_zone_is_reported() {
        let now_ms = pontoon_common::time::millis("2026-12-26T15:00:00Z").unwrap();
        let of = |time: &str| {
            let point = Point {
                index: None,
                time: Some(time.into()),
                full_backup: false,
                timeline: None,
                shift_expiry: false,
            };
            let target = point.resolve(now_ms).unwrap();
            let zone = target.annotate(json!({}))["assumed_zone"].clone();
            json!([target.request["time"], zone])
        };

        assert_eq!(of("10m ago"), json!(["2026-12-26T14:50:00Z", null]));
        assert_eq!(
            of("2026-12-26 14:03"),
            json!(["2026-12-26T14:03:00Z", "UTC"])
        );
        assert_eq!(
            of("2026-12-26T14:03:07+01:00"),
            json!(["2026-12-26T13:03:07Z", null])
        );
        assert_eq!(of("Now"), json!([null, null]));
    }
}
