//! `pontoon service` subcommands that change a service's nodes while it keeps serving.

use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_common::input;

use super::catalog;
use super::client::encoded;
use super::lookup::One;
use super::text::{items, word};
use super::wait::{Goal, Wait};
use crate::cli::failure::coded;

#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Change a service's plan or size online, one node at a time
    #[command(after_help = "\
Examples:
  pontoon service plan sessions --to premium --wait --dir ./console
  pontoon service plan sessions --to premium-16 --wait --dir ./console")]
    Plan {
        #[command(flatten)]
        one: One,
        /// Plan and size, such as hobbyist, business or premium-16; see `pontoon service plans`
        #[arg(long, value_name = "PLAN")]
        to: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Upgrade a service online, one node at a time
    ///
    /// The upgrade starts in the next maintenance window, unless --now is given.
    #[command(mut_arg("wait", |wait| wait.requires("now")), after_help = "\
Example:
  pontoon service upgrade sessions --to 0.2.0 --now --wait --dir ./console")]
    Upgrade {
        #[command(flatten)]
        one: One,
        /// Release from the catalog
        #[arg(long, value_name = "RELEASE")]
        to: String,
        /// Start now instead of in the maintenance window
        #[arg(long)]
        now: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Set the weekly maintenance window in which pending upgrades start
    #[command(after_help = "\
Example:
  pontoon service window sessions --day sunday --hour 3 --dir ./console")]
    Window {
        #[command(flatten)]
        one: One,
        /// Day of the week, such as Sunday or sun
        #[arg(long, value_name = "DAY")]
        day: String,
        /// Hour in UTC, 0 to 23
        #[arg(long, value_name = "HOUR", value_parser = input::hour)]
        hour: u8,
    },
    /// Restart a node; a primary switches over first if possible
    #[command(
        after_help = "Example:\n  pontoon service restart-node sessions --node 2 --dir ./console"
    )]
    RestartNode {
        #[command(flatten)]
        one: One,
        /// Node id
        #[arg(long, value_name = "ID")]
        node: u64,
    },
    /// Make a standby the primary
    Switchover(Switchover),
    /// Alias for `switchover`
    HandOver(Switchover),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  pontoon service switchover sessions --dir ./console")]
pub struct Switchover {
    #[command(flatten)]
    one: One,
    /// Id of the new primary [default: the standby with the least lag]
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
}

/// Runs the subcommand.
pub async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Plan { one, to, wait } => {
            let service = one.find().await?;
            let console = &service.console;
            let plan = catalog::plan_id(console, &to).await?;
            // The change reports an invalid plan itself, and older consoles have no preview.
            let preview = format!("/plan-change?plan={}", encoded(&plan));
            let preview = service.get(&preview).await.unwrap_or_default();
            let mark = wait.mark(&service).await?;
            let seen = service.change(json!({ "plan": plan })).await?;
            if preview["is_downgrade"] == true {
                for consequence in items(&preview["consequences"]).filter_map(Json::as_str) {
                    console.progress(&format!("note: {consequence}"));
                }
            }
            match wait.until(&service, Goal::Running, mark).await? {
                Some(seen) => console.print(&seen, &format!("{service} now has plan {plan}")),
                None => console.print(&seen, &format!("{service} is changing to plan {plan}")),
            }
        }
        Action::Upgrade { one, to, now, wait } => {
            let service = one.find().await?;
            let mark = wait.mark(&service).await?;
            let change = json!({ "upgrade": { "release": to, "now": now } });
            let seen = service.change(change).await?;
            let seen = wait
                .until(&service, Goal::Running, mark)
                .await?
                .unwrap_or(seen);
            let release = word(&seen["service"], "release");
            let text = match word(&seen["service"], "next_release") {
                "" if wait.wait => format!("{service} now runs release {release}"),
                "" if now => format!("{service} is being upgraded to release {release}"),
                "" => format!("{service} stays on release {release}"),
                next => format!(
                    "{service} will be upgraded to release {next} in its maintenance window, {}",
                    maintenance_window(&seen)
                ),
            };
            service.console.print(&seen, &text);
        }
        Action::Window { one, day, hour } => {
            let day = input::weekday(&day).map_err(|why| coded("invalid", why))?;
            let service = one.find().await?;
            let change = json!({ "window": { "day": input::WEEKDAYS[day], "hour": hour } });
            let seen = service.change(change).await?;
            let window = maintenance_window(&seen);
            let text = format!("the maintenance window of {service} is now {window}");
            service.console.print(&seen, &text);
        }
        Action::RestartNode { one, node } => {
            let service = one.find().await?;
            let path = format!("/nodes/{node}/restart");
            let done = service.send(Method::POST, &path, None).await?;
            let text = format!("node {node} restarted");
            service.console.print(&done, &text);
        }
        Action::Switchover(Switchover { one, node })
        | Action::HandOver(Switchover { one, node }) => {
            let service = one.find().await?;
            // Consoles of every release serve this route; older ones lack `/switchover`.
            let done = service.post("/hand-over", json!({ "node": node })).await?;
            let text = format!("node {} is now the primary", done["node"]);
            service.console.print(&done, &text);
        }
    }
    Ok(())
}

fn maintenance_window(seen: &Json) -> String {
    let window = &seen["service"]["window"];
    let hour = window["hour"].as_u64().unwrap_or(0);
    format!("{} {hour:02}:00 UTC", word(window, "day"))
}
