//! `pontoon service` subcommands that list, show, create, rename, power and delete services.

use std::collections::BTreeMap;

use anyhow::bail;
use reqwest::Method;
use serde_json::{Value as Json, json};

use pontoon_control::encryption::EncryptionStatus;
use pontoon_control::shards::SHARDS_MAX;
use pontoon_control::workload::Workload;
use pontoon_term::{ExitStatus, Output};

use super::catalog::{self, Location, REGIONS};
use super::client::ConsoleArgs;
use super::lookup::{Service, ServiceSelector};
use super::settings::parse_setting;
use super::text::{format_service, format_services, format_window, str_field};
use super::wait::{Goal, Wait};

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List all services
    #[command(after_help = "Example:\n  pontoon service list --dir ./console")]
    List(ConsoleArgs),
    /// Show a service's connection details, recovery window and nodes; exit with 3 if it is
    /// unavailable
    #[command(after_help = "Example:\n  pontoon service show sessions --dir ./console")]
    Show(ServiceSelector),
    /// Create a service
    #[command(after_help = "\
Examples:
  pontoon service create --name sessions --plan premium --wait --dir ./console
  pontoon service create --name pages --plan business --workload cache \\
      --dir ./console
  pontoon service create --name agents --plan startup \\
      --set reported-version=8.4.0 --dir ./console
  pontoon service create --name carts --plan startup-4 --region eu-central-1 \\
      --dir ./console")]
    Create(CreateArgs),
    /// Change a service's number of shards
    ///
    /// The service stays available while slots move, and keeps its URI. A change that would not fit
    /// is refused. Before a service without shards is converted, its requests are observed, and
    /// those that shards would refuse are reported.
    #[command(after_help = "\
Examples:
  pontoon service reshard sessions 3 --check --observe 600 --dir ./console
  pontoon service reshard sessions 3 --wait --dir ./console")]
    Reshard(super::reshard::Args),
    /// Rename a service
    #[command(
        after_help = "Example:\n  pontoon service rename sessions --name carts --dir ./console"
    )]
    Rename {
        #[command(flatten)]
        one: ServiceSelector,
        /// New name
        #[arg(long)]
        name: String,
    },
    /// Power a service off or on; its data and URI are kept
    #[command(after_help = "Example:\n  pontoon service power sessions off --wait --dir ./console")]
    Power {
        #[command(flatten)]
        one: ServiceSelector,
        /// Power state
        #[arg(value_parser = ["on", "off"])]
        power: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Turn a service's deletion protection on or off
    #[command(after_help = "Example:\n  pontoon service protect sessions on --dir ./console")]
    Protect {
        #[command(flatten)]
        one: ServiceSelector,
        /// Whether requests to delete the service are refused
        #[arg(value_parser = ["on", "off"])]
        protection: String,
    },
    /// Turn a service's encrypted disks on or off
    ///
    /// The nodes are replaced one at a time, and the service stays available. The console needs a
    /// --disk-key.
    #[command(
        after_help = "Example:\n  pontoon service encrypt sessions on --wait --dir ./console"
    )]
    Encrypt {
        #[command(flatten)]
        one: ServiceSelector,
        /// Whether the nodes' disks are encrypted
        #[arg(value_parser = ["on", "off"])]
        encryption: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete a service and its data
    ///
    /// Its last writes are archived first. If that fails, its disks are kept until a retry succeeds
    /// or you repeat the command with --accept-loss. Its backups are kept for seven days, during
    /// which `pontoon service undelete` restores it.
    #[command(after_help = "\
Examples:
  pontoon service delete sessions --yes --wait --dir ./console
  pontoon service delete sessions --yes --accept-loss --dir ./console")]
    Delete {
        #[command(flatten)]
        one: ServiceSelector,
        /// Confirm that the data is deleted
        #[arg(long)]
        yes: bool,
        /// Delete the service even if its last writes cannot be archived
        #[arg(long)]
        accept_loss: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    place: ConsoleArgs,
    /// Display name
    #[arg(long)]
    name: String,
    /// Plan and size, such as hobbyist, business or premium-16; see `pontoon service plans`
    #[arg(long)]
    plan: String,
    /// What the service is for: a database or queue has synchronous writes and no eviction, and
    /// a cache has asynchronous writes and evicts keys. Both are settings that you can change
    #[arg(long, value_enum, default_value_t)]
    workload: Workload,
    /// Keep rarely used values only on disk, so that the service holds four times its memory
    #[arg(long)]
    tiered: bool,
    /// Encrypt the nodes' disks with the console's --disk-key
    #[arg(long)]
    encrypted_disks: bool,
    /// Number of shards, 1 to 16, each with the plan's nodes and memory. `pontoon service
    /// reshard` changes it
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=i64::from(SHARDS_MAX)))]
    shards: u16,
    /// Initial setting, such as allow-list=10.0.0.0/8 or http=yes; repeat for more. The service
    /// reports Redis 7.4.0; with reported-version=8.4.0, libraries such as coredis and redisvl
    /// also use its newer commands
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_setting)]
    set: Vec<(String, String)>,
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    wait: Wait,
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitStatus> {
    match action {
        Action::List(place) => {
            let console = place.open()?;
            let all = console.get(match console.output {
                Output::Text => "services?connection=false",
                Output::Json => "services",
            });
            let all = all.await?;
            let regions = console.get(REGIONS).await?;
            console.print(&all, &format_services(&all, &regions));
        }
        Action::Show(one) => return show(&one.find().await?).await,
        Action::Create(args) => create(args).await?,
        Action::Reshard(args) => super::reshard::run(args).await?,
        Action::Rename { one, name } => {
            let service = one.find().await?;
            let overview = service.change(json!({ "name": name })).await?;
            let text = format!(
                "{service} was renamed to {}",
                str_field(&overview["service"], "name")
            );
            service.console.print(&overview, &text);
        }
        Action::Power { one, power, wait } => {
            let service = one.find().await?;
            let mark = wait.mark(&service).await?;
            let overview = service.change(json!({ "power": power })).await?;
            let (goal, state) = match (power.as_str(), wait.wait) {
                ("on", true) => (Goal::Running, "running"),
                ("on", false) => (Goal::Running, "powering on"),
                (_, true) => (Goal::Off, "powered off; its data and URI are kept"),
                (_, false) => (Goal::Off, "powering off; its data and URI are kept"),
            };
            let overview = wait.until(&service, goal, mark).await?.unwrap_or(overview);
            let text = format!("{service} is {state}");
            service.console.print(&overview, &text);
        }
        Action::Protect { one, protection } => {
            let service = one.find().await?;
            let change = json!({ "deletion_protection": protection == "on" });
            let overview = service.change(change).await?;
            let text = format!("deletion protection of {service} is {protection}");
            service.console.print(&overview, &text);
        }
        Action::Encrypt {
            one,
            encryption,
            wait,
        } => encrypt(&one.find().await?, &encryption, &wait).await?,
        Action::Delete {
            one,
            yes,
            accept_loss,
            wait,
        } => {
            let service = one.find().await?;
            if !yes {
                bail!("this deletes service {service} and its data; pass --yes to confirm");
            }
            let mark = wait.mark(&service).await?;
            let query = if accept_loss { "?accept_loss=true" } else { "" };
            let overview = service.send(Method::DELETE, query, None).await?;
            let text = match wait.until(&service, Goal::Deleted, mark).await? {
                Some(_) => format!("{service} was deleted"),
                None => format!("{service} is being deleted"),
            };
            service.console.print(&overview, &text);
        }
    }
    Ok(ExitStatus::Yes)
}

async fn create(args: CreateArgs) -> anyhow::Result<()> {
    let console = args.place.open()?;
    let plan = catalog::plan_id(&console, &args.plan).await?;
    let (cloud, region) = args.location.resolve(&console).await?;

    let mut request = json!({
        "name": args.name, "plan": plan, "cloud": cloud, "region": region,
        "workload": args.workload, "tiered": args.tiered, "shards": args.shards,
        "settings": BTreeMap::from_iter(args.set),
    });
    if args.encrypted_disks {
        request["encrypted_disks"] = json!(true);
    }
    let created = console.send(Method::POST, "services", Some(request));
    let created = created.await?;

    let service = Service::new(console, &created);
    match args.wait.until(&service, Goal::Running, 0).await? {
        Some(mut overview) => {
            // Add a top-level `id`, as in the JSON output without --wait, for scripts.
            overview["id"] = json!(service.id);
            let text = format_service(&overview, None);
            service.console.print(&overview, &text);
        }
        // The message must start with the service's id, because scripts parse it.
        None => {
            let text = format!("{} is being created", service.id);
            service.console.print(&created, &text);
        }
    }
    Ok(())
}

async fn encrypt(service: &Service, state: &str, wait: &Wait) -> anyhow::Result<()> {
    let mark = wait.mark(service).await?;
    let change = json!({ "encrypted_disks": state == "on" });
    let overview = service.change(change).await?;

    let waited = wait.until(service, Goal::Running, mark).await?;
    let overview = waited.unwrap_or(overview);
    let status: EncryptionStatus = serde_json::from_value(overview["encryption"].clone())?;
    let text = format!("disks of {service}: {status}");
    service.console.print(&overview, &text);
    Ok(())
}

async fn show(service: &Service) -> anyhow::Result<ExitStatus> {
    let mut overview = service.get("").await?;
    // A backup store that cannot be read must not hide the connection details.
    let (window, text) = match service.get("/recovery-window").await {
        Ok(window) => {
            let text = format_window(&window);
            (window, text)
        }
        Err(error) => (Json::Null, format!("unknown: {error:#}")),
    };

    overview["recovery_window"] = window;
    service
        .console
        .print(&overview, &format_service(&overview, Some(&text)));
    Ok(match str_field(&overview, "health") {
        "running" | "changing" | "degraded" => ExitStatus::Yes,
        _ => ExitStatus::No,
    })
}
