//! The catalog: the plans, clouds, regions and releases that a service can use. An administrator
//! can replace the built-in catalog with a TOML file.
//!
//! A region can have Docker hosts, on which its services run as containers, or a Kubernetes
//! cluster. Otherwise clouds and regions are only labels.

pub mod kubernetes;
mod source;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_common::input;
use pontoon_control::model::Service;
use pontoon_control::plan;

use crate::error::Error;
use crate::provider::Deployment;
use kubernetes::Regions;
use source::Source;

/// The name of the catalog in the console's directory.
pub const CATALOG: &str = "catalog.toml";

/// The built-in catalog.
const DEFAULT: &str = include_str!("../catalog.toml");

/// The plans, clouds and releases that are available for services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Catalog {
    /// Plans, in display order.
    #[serde(rename = "plan")]
    pub plans: Vec<Plan>,
    /// Clouds, in display order.
    #[serde(rename = "cloud")]
    pub clouds: Vec<Cloud>,
    /// Releases that services can run. New services use the first. The last is always the console's
    /// own binary.
    #[serde(rename = "release", default)]
    pub releases: Vec<Release>,
}

/// A Pontoon version that services can run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Release {
    /// Release ID.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Absolute path of the release's binary on the console's machine; empty if there is none.
    #[serde(skip_serializing, default)]
    pub program: String,
    /// The release's image, for regions with Docker hosts or Kubernetes; empty if there is none.
    #[serde(skip_serializing, default)]
    pub image: String,
}

/// The release ID of the console's own binary.
pub const OWN: &str = "console";

/// A service plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// The tier (`hobbyist`, `startup`, `business` or `premium`), optionally followed by a hyphen
    /// and a size, as in `startup-4`.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Description of the plan's nodes.
    pub nodes: String,
    /// Memory of each data node, in MiB.
    pub memory_mib: u32,
    /// CPU limit of each data node, in percent of one core (0 = unlimited). Enforced only for
    /// containers.
    #[serde(default)]
    pub cpu_percent: u64,
    /// Disk limit of each data node, in MiB (0 = unlimited).
    #[serde(default)]
    pub disk_mib: u64,
    /// Description of the backup retention.
    pub history: String,
    /// Backup retention in days. With 0, there is no point-in-time restore.
    #[serde(default)]
    pub history_days: u32,
    /// Displayed price, unless the region or the cloud overrides it.
    pub price: String,
}

/// A cloud provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Cloud {
    /// Cloud ID.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Prices by plan ID, which override the plans' own prices.
    #[serde(default)]
    pub prices: BTreeMap<String, String>,
    /// The cloud's regions.
    #[serde(rename = "region")]
    pub regions: Vec<Region>,
}

/// A region of a cloud.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Region {
    /// Region ID.
    pub id: String,
    /// Display name.
    pub name: String,
    /// Prices by plan ID, which override those of the cloud and the plans.
    #[serde(default)]
    pub prices: BTreeMap<String, String>,
    /// The file that lists the region's Docker hosts. Without it, services run as processes on the
    /// console's machine.
    #[serde(skip_serializing, default)]
    #[schema(ignore)]
    pub engines: Option<PathBuf>,
    /// The region's backup store, which overrides `--backup-store` and has the same syntax.
    #[serde(skip_serializing, default)]
    #[schema(ignore)]
    pub backup_store: Option<String>,
}

/// What runs the nodes of a region's services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// Processes on the console's machine. The cloud and region are only labels.
    Local,
    /// Containers on Docker hosts.
    Docker,
    /// Pods in a Kubernetes cluster.
    Kubernetes,
}

impl Plan {
    /// Returns the plan's tier, such as `startup`, which determines the number and roles of its
    /// nodes.
    pub fn tier(&self) -> plan::Plan {
        plan::Plan::of_id(&self.id).unwrap_or(plan::Plan::Hobbyist)
    }

    /// Whether a standby takes over when the primary fails.
    pub fn has_failover(&self) -> bool {
        self.tier().shape().0 > 1
    }

    /// Returns the default `maxclients` setting for the plan's memory size.
    pub fn max_connections(&self) -> u64 {
        pontoon_config::maxclients(self.memory_mib.into())
    }

    /// The plan's price in a region. A region's price overrides its cloud's, which overrides the
    /// plan's.
    pub fn price_in<'a>(&'a self, cloud: &'a Cloud, region: &'a Region) -> &'a str {
        let own = region.prices.get(&self.id);
        let own = own.or_else(|| cloud.prices.get(&self.id));
        own.unwrap_or(&self.price)
    }
}

impl Release {
    /// Returns the release's image if the nodes run in `containers`, and otherwise the path of its
    /// binary.
    pub fn begins(&self, containers: bool) -> &str {
        if containers {
            &self.image
        } else {
            &self.program
        }
    }

    /// Whether the release can run as containers (if `containers`) or as processes (otherwise). The
    /// console's own release can do both: containers use the Docker hosts' default image.
    pub fn is_for(&self, containers: bool) -> bool {
        self.id == OWN || !self.begins(containers).is_empty()
    }
}

/// Formats an amount of memory or disk space, such as `256 MiB` or `4 GiB`.
pub fn mib_text(mib: u64) -> String {
    if mib >= 1024 && mib.is_multiple_of(256) {
        format!("{} GiB", mib as f64 / 1024.0)
    } else {
        format!("{mib} MiB")
    }
}

impl Catalog {
    /// Reads the catalog at `path`, or the default catalog if that file does not exist. `engines`
    /// is the file that lists the Docker hosts for regions that have none of their own.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is invalid. The error names the file and the line.
    pub fn open(path: &Path, engines: Option<&Path>) -> anyhow::Result<Catalog> {
        read(path, engines).map(|(catalog, _)| catalog)
    }

    /// Returns the plans grouped by tier. Tiers, and the sizes within each, are in ascending order.
    pub fn tiers(&self) -> Vec<Vec<&Plan>> {
        let sizes = |name: &&str| {
            let all = self.plans.iter();
            let mut sizes: Vec<&Plan> = all.filter(|p| p.tier().name() == *name).collect();
            sizes.sort_by_key(|p| (p.memory_mib, p.cpu_percent, p.disk_mib));
            Some(sizes).filter(|sizes| !sizes.is_empty())
        };
        plan::Plan::NAMES.iter().filter_map(sizes).collect()
    }

    /// Looks up a plan by its exact ID.
    pub fn plan(&self, id: &str) -> Option<&Plan> {
        self.plans.iter().find(|p| p.id == id)
    }

    /// Looks up a plan by a user-supplied ID, ignoring letter case.
    ///
    /// # Errors
    /// Fails if there is no such plan. The error lists the plans.
    pub fn chosen(&self, id: &str) -> Result<&Plan, Error> {
        let ids = || self.plans.iter().map(|p| p.id.as_str());
        let found = input::find(id, ids()).and_then(|id| self.plan(id));
        found.ok_or_else(|| {
            let all = ids().collect::<Vec<_>>().join(", ");
            Error::Invalid(format!("unknown plan {id:?}; expected one of {all}"))
        })
    }

    /// Looks up a region by user-supplied IDs, ignoring letter case. An empty `cloud` or `region`
    /// matches anything, and the first match is returned.
    ///
    /// # Errors
    /// Fails if there is no such region. The error lists the regions.
    pub fn located(&self, cloud: &str, region: &str) -> Result<&Region, Error> {
        find_place(self, cloud, region).map(|(_, region)| region)
    }

    /// All regions with their clouds. The first is the default.
    pub fn places(&self) -> impl Iterator<Item = (&Cloud, &Region)> {
        let clouds = self.clouds.iter();
        clouds.flat_map(|cloud| cloud.regions.iter().map(move |region| (cloud, region)))
    }

    /// Looks up a release by its exact ID.
    pub fn release(&self, id: &str) -> Option<&Release> {
        self.releases.iter().find(|r| r.id == id)
    }

    /// Returns the file that lists the Docker hosts of the service's region, if there is one.
    pub fn engines(&self, service: &Service) -> Option<&Path> {
        let (_, region) = self.region(&service.cloud, &service.region)?;
        region.engines.as_deref()
    }

    /// The backup store of the service's region, if it overrides the default.
    pub fn backup_store(&self, service: &Service) -> Option<&String> {
        let (_, region) = self.region(&service.cloud, &service.region)?;
        region.backup_store.as_ref()
    }

    /// Whether the service's nodes run in containers. An existing deployment takes precedence over
    /// the catalog, because the region may have gained or lost its Docker hosts since.
    pub fn has_containers(&self, service: &Service, deployment: Option<&Deployment>) -> bool {
        let known = deployment.filter(|p| !p.nodes.is_empty());
        known.map_or(
            self.engines(service).is_some(),
            Deployment::is_of_containers,
        )
    }

    /// Looks up a cloud and region by their exact IDs.
    pub fn region(&self, cloud: &str, region: &str) -> Option<(&Cloud, &Region)> {
        let cloud = self.clouds.iter().find(|c| c.id == cloud)?;
        let region = cloud.regions.iter().find(|r| r.id == region)?;
        Some((cloud, region))
    }
}

/// Like [`Catalog::open`], but also returns the configurations of the Kubernetes regions.
pub fn read(path: &Path, engines: Option<&Path>) -> anyhow::Result<(Catalog, Regions)> {
    let text = match input::read_text(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => DEFAULT.to_string(),
        read => read.with_context(|| path.display().to_string())?,
    };
    let (mut catalog, regions) = Source { path, text: &text }.load()?;

    catalog.releases.push(Release {
        id: OWN.into(),
        name: format!("Console version ({})", env!("CARGO_PKG_VERSION")),
        program: String::new(),
        image: String::new(),
    });

    if let Some(engines) = engines {
        source::check_engines(engines)?;
        for region in catalog.clouds.iter_mut().flat_map(|c| &mut c.regions) {
            region.engines.get_or_insert_with(|| engines.into());
        }
    }
    Ok((catalog, regions))
}

/// Like [`Catalog::located`], but also returns the region's cloud.
pub fn find_place<'a>(
    catalog: &'a Catalog,
    cloud: &str,
    region: &str,
) -> Result<(&'a Cloud, &'a Region), Error> {
    let matches = |typed: &str, id: &str| input::trim(typed).is_empty() || input::same(typed, id);
    let mut places = catalog.places();
    let similar = places.find(|(c, r)| matches(cloud, &c.id) && matches(region, &r.id));
    if let Some(found) = catalog.region(cloud, region).or(similar) {
        return Ok(found);
    }

    let describe = |c: &Cloud| {
        let ids: Vec<&str> = c.regions.iter().map(|r| r.id.as_str()).collect();
        format!("{} ({})", c.id, ids.join(", "))
    };
    let all: Vec<String> = catalog.clouds.iter().map(describe).collect();
    Err(Error::Invalid(format!(
        "unknown region {region:?} in cloud {cloud:?}; available clouds and regions: {}",
        all.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::kubernetes::check_plan;

    #[test]
    fn each_tier_starts_with_its_original_size_and_reaches_64_gib() {
        let catalog = Catalog::open(Path::new("no such file"), None).unwrap();
        let tiers = catalog.tiers();
        let smallest = tiers.iter().map(|sizes| {
            let plan = sizes[0];
            (&*plan.id, plan.memory_mib, plan.cpu_percent, plan.disk_mib)
        });
        let expected = [
            ("hobbyist", 256, 50, 4 * 1024),
            ("startup", 1024, 100, 16 * 1024),
            ("business", 1024, 200, 16 * 1024),
            ("premium", 1024, 200, 16 * 1024),
        ];
        assert_eq!(smallest.collect::<Vec<_>>(), expected);

        for sizes in tiers {
            assert_eq!(sizes.last().unwrap().memory_mib, 64 * 1024);
            for size in &sizes[1..] {
                let tier = sizes[0];
                assert_eq!(size.id, format!("{}-{}", tier.id, size.memory_mib / 1024));
                assert_eq!(size.history_days, tier.history_days);
                check_plan(size).unwrap();
            }
        }
        assert_eq!(catalog.plan("startup-4").unwrap().max_connections(), 16_384);
    }

    #[test]
    fn ids_match_in_any_case_and_a_place_has_defaults() {
        let catalog = Catalog::open(Path::new("no such file"), None).unwrap();
        assert_eq!(catalog.chosen(" PREMIUM-16 ").unwrap().id, "premium-16");
        for (cloud, region, expected) in [
            ("", "", "aws/us-east-1"),
            ("GCP", "", "gcp/us-central1"),
            ("", " FRA1", "digitalocean/fra1"),
            ("Azure", "WestEurope", "azure/westeurope"),
        ] {
            let (cloud, region) = find_place(&catalog, cloud, region).unwrap();
            assert_eq!(format!("{}/{}", cloud.id, region.id), expected);
        }
        assert!(find_place(&catalog, "moon", "").is_err() && catalog.chosen("").is_err());
    }

    #[test]
    fn the_default_has_four_clouds_with_us_and_eu() {
        let catalog = Catalog::open(Path::new("no such file"), None).unwrap();
        assert_eq!(catalog.clouds.len(), 4);
        assert!(catalog.clouds.iter().all(|c| c.regions.len() == 2));
        assert!(catalog.region("aws", "eu-central-1").is_some());
        let error = catalog.located("aws", "fra1").unwrap_err().to_string();
        assert!(error.contains("aws (us-east-1, eu-central-1)"), "{error}");
        assert_eq!(catalog.releases[0].id, OWN);
    }

    #[test]
    fn a_kubernetes_region_needs_neither_plans_nor_binaries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("catalog.toml");
        let text = r#"
            release = [{ id = "2", name = "2", image = "pontoon:2" }]
            [[cloud]]
            id = "own"
            name = "Own"
            region = [{ id = "a", name = "A", kubernetes = { namespace = "caches" } }]
        "#;
        std::fs::write(&path, text).unwrap();
        let (catalog, regions) = read(&path, None).unwrap();
        assert_eq!((catalog.tiers().len(), regions.len()), (4, 1));
        assert!(catalog.releases[0].is_for(true) && !catalog.releases[0].is_for(false));
    }

    #[test]
    fn a_region_can_have_a_store_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("catalog.toml");
        let region = "id = \"eu-central-1\"";
        let more = format!("{region}\nbackup_store = \"s3://eu/backups\"");
        std::fs::write(&path, DEFAULT.replacen(region, &more, 1)).unwrap();
        let catalog = Catalog::open(&path, None).unwrap();
        let store_of = |id| &catalog.region("aws", id).unwrap().1.backup_store;
        assert_eq!(store_of("eu-central-1").as_deref(), Some("s3://eu/backups"));
        assert_eq!(store_of("us-east-1"), &None);
    }

    #[test]
    fn a_regions_price_comes_before_its_clouds_and_that_before_the_plans() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("catalog.toml");
        let text = DEFAULT
            .replacen(
                "name = \"AWS\"",
                "name = \"AWS\"\nprices = { business = \"$2\", premium = \"$3\" }",
                1,
            )
            .replacen(
                "id = \"eu-central-1\"",
                "id = \"eu-central-1\"\nprices = { premium = \"$4\" }",
                1,
            );
        std::fs::write(&path, text).unwrap();
        let catalog = Catalog::open(&path, None).unwrap();

        let price = |cloud, region, plan| {
            let (cloud, region) = catalog.region(cloud, region).unwrap();
            catalog.plan(plan).unwrap().price_in(cloud, region)
        };
        assert_eq!(price("aws", "eu-central-1", "premium"), "$4");
        assert_eq!(price("aws", "eu-central-1", "business"), "$2");
        assert_eq!(price("aws", "eu-central-1", "startup"), "$25 / month");
        assert_eq!(price("aws", "us-east-1", "premium"), "$3");
        assert_eq!(price("gcp", "us-central1", "premium"), "$90 / month");
    }

    #[test]
    fn errors_list_the_valid_values() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("catalog.toml");
        let with = |from: &str, to: &str| {
            std::fs::write(&path, DEFAULT.replacen(from, to, 1)).unwrap();
            format!("{:#}", Catalog::open(&path, None).unwrap_err())
        };

        let plan = with("\"startup\"", "\"tiny\"");
        assert!(
            plan.contains("unknown plan \"tiny\"; expected one of hobbyist"),
            "{plan}"
        );
        let memory = with("memory_mib = 256", "memory_mib = 1");
        assert!(memory.contains("between 64 and 1048576"), "{memory}");

        let release = with(
            "[[plan]]",
            "[[release]]\nid = \"8\"\nname = \"8\"\nprogram = \"pontoon\"\n[[plan]]",
        );
        assert!(release.contains("absolute path of a file"), "{release}");

        for place in ["name = \"AWS\"", "name = \"EU (Frankfurt)\""] {
            let price = with(place, &format!("{place}\nprices = {{ tiny = \"$1\" }}"));
            assert!(
                price.contains("unknown plan \"tiny\"; expected one of hobbyist"),
                "{price}"
            );
        }
    }
}
