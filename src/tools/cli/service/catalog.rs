//! `pontoon service plans` and `regions`, and the choice of a plan and region from the catalog.
//!
//! **Invariant**: no price is shown for a region whose services are local processes.

use serde_json::{Value as Json, json};

use pontoon_common::input;
use pontoon_console_provisioning::catalog::mib_text;

use super::client::{Client, ConsoleArgs};
use super::text::{items, region_in, str_field, titled_table};
use crate::failure::coded;

/// The API route that lists each region's runtime (local, Docker or Kubernetes) and its plans.
pub(super) const REGIONS: &str = "regions";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// List the plans and their sizes
    #[command(after_help = "\
Examples:
  pontoon service plans --dir ./console
  pontoon service plans --region eu-central-1 --dir ./console")]
    Plans {
        #[command(flatten)]
        place: ConsoleArgs,
        #[command(flatten)]
        location: Location,
    },
    /// List the regions, and where their services run
    #[command(after_help = "Example:\n  pontoon service regions --dir ./console")]
    Regions(ConsoleArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct Location {
    /// Cloud from the catalog [default: the cloud of the region]
    #[arg(long)]
    cloud: Option<String>,
    /// Region from the catalog; see `pontoon service regions` [default: the first one]
    #[arg(long)]
    region: Option<String>,
}

impl Location {
    /// Looks up --cloud and --region in the console's catalog, and returns their canonical ids.
    pub(super) async fn resolve(&self, console: &Client) -> anyhow::Result<(String, String)> {
        self.find_in(&console.get("catalog").await?)
    }

    fn find_in(&self, catalog: &Json) -> anyhow::Result<(String, String)> {
        let all = items(&catalog["cloud"]).flat_map(|cloud| {
            let regions = items(&cloud["region"]);
            regions.map(move |region| (str_field(cloud, "id"), str_field(region, "id")))
        });
        let all: Vec<(&str, &str)> = all.collect();

        let fits = |wanted: &Option<String>, id: &str| {
            wanted.as_ref().is_none_or(|wanted| input::same(wanted, id))
        };
        let mut found = all.clone();
        found.retain(|(cloud, region)| fits(&self.cloud, cloud) && fits(&self.region, region));
        let is_ambiguous = self.cloud.is_none() && self.region.is_some() && found.len() > 1;

        let flags = [("--cloud", &self.cloud), ("--region", &self.region)];
        let flags = flags.map(|(flag, value)| Some(format!("{flag} {:?}", value.as_ref()?)));
        let flags = flags.into_iter().flatten().collect::<Vec<_>>().join(" ");
        let list = |locations: &[(&str, &str)]| {
            let locations = locations
                .iter()
                .map(|(cloud, region)| format!("{cloud} {region}"));
            locations.collect::<Vec<_>>().join(", ")
        };

        let message = match found.first() {
            Some((cloud, region)) if !is_ambiguous => {
                return Ok((cloud.to_string(), region.to_string()));
            }
            Some(_) => format!("{flags} matches {}; add --cloud", list(&found)),
            None => format!("no region matches {flags}; the catalog has {}", list(&all)),
        };
        Err(coded("invalid", message))
    }
}

/// Looks up a plan in the catalog, ignoring letter case, and returns its canonical id. An unknown
/// id is returned unchanged, so that the console rejects it.
pub(super) async fn plan_id(console: &Client, plan: &str) -> anyhow::Result<String> {
    let catalog = console.get("catalog").await?;
    let ids = items(&catalog["plan"]).map(|plan| str_field(plan, "id"));
    Ok(input::find(plan, ids).unwrap_or(plan).to_string())
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Plans { place, location } => {
            let console = place.open()?;
            let catalog = console.get("catalog").await?;
            let (cloud, region) = location.find_in(&catalog)?;
            let regions = console.get(REGIONS).await?;
            let plans = plans_in(&catalog, region_in(&regions, &cloud, &region));
            console.print(&plans, &format_plans(&plans));
        }
        Action::Regions(place) => {
            place.show(REGIONS, format_regions).await?;
        }
    }
    Ok(())
}

/// Returns the catalog's plans, sorted by tier and size, with their limits, prices and availability
/// in `region`.
fn plans_in(catalog: &Json, region: &Json) -> Json {
    let all = || items(&catalog["plan"]);
    let tier = |plan: &Json| str_field(plan, "id").split('-').next().map(String::from);
    let mut plans: Vec<Json> = all().cloned().collect();
    plans.sort_by_key(|plan| {
        let rank = all().position(|other| tier(other) == tier(plan));
        (rank, plan["memory_mib"].as_u64())
    });

    for plan in &mut plans {
        let offer = items(&region["plans"]).find(|offer| offer["id"] == plan["id"]);
        for key in ["max_connections", "price", "unavailable"] {
            plan[key] = offer.map_or(Json::Null, |offer| offer[key].clone());
        }
    }
    json!(plans)
}

fn format_plans(plans: &Json) -> String {
    let limit = |value: &Json, text: fn(u64) -> String| match value.as_u64() {
        None | Some(0) => "-".to_string(),
        Some(value) => text(value),
    };
    let has = |key: &str| items(plans).any(|plan| plan[key].is_string());
    let mut titles = vec!["plan", "memory", "cpus", "disk", "connections", "history"];
    titles.extend(has("price").then_some("price"));
    titles.push("nodes");

    let rows = items(plans).map(|plan| {
        let mark = if plan["unavailable"].is_string() {
            " *"
        } else {
            ""
        };
        let mut row = vec![
            format!("{}{mark}", str_field(plan, "id")),
            limit(&plan["memory_mib"], mib_text),
            limit(&plan["cpu_percent"], |p| (p as f64 / 100.0).to_string()),
            limit(&plan["disk_mib"], mib_text),
            limit(&plan["max_connections"], |count| count.to_string()),
            str_field(plan, "history").into(),
        ];
        row.extend(has("price").then(|| str_field(plan, "price").to_string()));
        row.push(str_field(plan, "nodes").into());
        row
    });

    let table = titled_table(&titles, rows);
    match items(plans).find_map(|plan| plan["unavailable"].as_str()) {
        Some(reason) => format!("{table}\n\n* Not available here. For example: {reason}"),
        None => table,
    }
}

fn format_regions(regions: &Json) -> String {
    let rows = items(regions).enumerate().map(|(at, region)| {
        let runs_on = match str_field(region, "runtime") {
            "local" => "the console's machine (the region is only a label)",
            "docker" => "Docker hosts",
            "kubernetes" => "Kubernetes",
            other => other,
        };
        let default = if at == 0 { "yes" } else { "" };
        let cells = [
            str_field(region, "cloud"),
            str_field(region, "region"),
            default,
            runs_on,
        ];
        cells.map(String::from).to_vec()
    });
    titled_table(&["cloud", "region", "default", "services run on"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cloud_and_the_region_have_defaults_and_take_any_case() {
        let catalog = json!({ "cloud": [
            { "id": "aws", "region": [{ "id": "us-east-1" }, { "id": "eu" }] },
            { "id": "own", "region": [{ "id": "rack-1" }, { "id": "eu" }] },
        ]});
        let of = |cloud: Option<&str>, region: Option<&str>| {
            let cloud = cloud.map(String::from);
            let region = region.map(String::from);
            match (Location { cloud, region }).find_in(&catalog) {
                Ok((cloud, region)) => format!("{cloud} {region}"),
                Err(error) => error.to_string(),
            }
        };

        assert_eq!(of(None, None), "aws us-east-1");
        assert_eq!(of(Some("OWN"), None), "own rack-1");
        assert_eq!(of(None, Some("Rack-1")), "own rack-1");
        assert_eq!(
            of(None, Some("eu")),
            "--region \"eu\" matches aws eu, own eu; add --cloud"
        );
        assert_eq!(
            of(Some("aws"), Some("rack-1")),
            "no region matches --cloud \"aws\" --region \"rack-1\"; the catalog has aws \
             us-east-1, aws eu, own rack-1, own eu"
        );
    }

    #[test]
    fn plans_are_listed_by_tier_with_the_prices_of_their_region() {
        let plan = |id: &str, mib: u64| json!({ "id": id, "memory_mib": mib, "price": "$5" });
        let plans = [
            plan("startup", 1024),
            plan("premium", 1024),
            plan("startup-4", 4096),
        ];
        let catalog = json!({ "plan": plans });
        let text = |offer: Json| format_plans(&plans_in(&catalog, &json!({ "plans": [offer] })));

        let local = text(json!({ "id": "startup-4", "price": null, "unavailable": "too large" }));
        let row = local.lines().nth(2).unwrap();
        assert!(row.starts_with("startup-4 *  4 GiB"), "{local}");
        assert!(local.ends_with("too large"), "{local}");
        assert!(!local.contains("price") && !local.contains('$'), "{local}");
        assert!(text(json!({ "id": "startup", "price": "$7" })).contains("$7"));
    }
}
