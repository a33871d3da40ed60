//! `pontoon service reshard`: changes the number of shards of a console's service.

use reqwest::Method;
use serde_json::json;

use pontoon_control::shards::SHARDS_MAX;
use pontoon_reconciler::resharding::describe_crossing;

use super::lookup::ServiceSelector;
use super::wait::{Goal, Wait};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    one: ServiceSelector,
    /// Number of shards, 1 to 16
    #[arg(value_name = "SHARDS", value_parser = clap::value_parser!(u16).range(1..=i64::from(SHARDS_MAX)))]
    count: u16,
    /// Only check the change, and report the requests that would fail
    #[arg(long, conflicts_with = "wait")]
    check: bool,
    /// Time for which requests are observed before a conversion [default: 10]
    #[arg(long, value_name = "SECONDS")]
    observe: Option<u64>,
    /// Convert the service although some requests would then fail
    #[arg(long)]
    force: bool,
    /// Let a cache with an allkeys policy evict the keys that do not fit in their shard
    #[arg(long)]
    evict: bool,
    #[command(flatten)]
    wait: Wait,
}

pub(super) async fn run(args: Args) -> anyhow::Result<()> {
    let service = args.one.find().await?;
    let mark = args.wait.mark(&service).await?;
    let request = json!({
        "shards": args.count, "check": args.check, "observe_seconds": args.observe,
        "force": args.force, "evict": args.evict,
    });
    let result = service
        .send(Method::POST, "/reshard", Some(request))
        .await?;

    let verb = match args.wait.until(&service, Goal::Running, mark).await? {
        Some(_) => "has",
        None if args.check => "can have",
        None => "will have",
    };
    let mut text = match args.count {
        1 => format!("{service} {verb} no shards"),
        count => format!("{service} {verb} {count} shards"),
    };
    for (name, count) in result["failing_requests"].as_object().into_iter().flatten() {
        text += &format!("\nfails with shards: {count} times {name}");
    }
    if let Some(requests @ 1..) = result["observed_requests"].as_u64()
        && let Some(crossing) = result["crossing_requests"].as_u64()
    {
        text += &format!("\n{}", describe_crossing(crossing, requests));
    }
    service.console.print(&result, &text);
    Ok(())
}
