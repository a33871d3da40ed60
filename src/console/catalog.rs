//! The catalog: the plans, clouds, regions and releases that a service can use. An operator can
//! replace the default with a file.
//!
//! A region can have Docker hosts, on which its services run as containers, or a Kubernetes cluster.
//! Otherwise clouds and regions are only labels.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use toml::de::{DeTable, Deserializer};
use utoipa::ToSchema;

use pontoon_control::model::Service;
use pontoon_control::plan;

use super::Error;
use super::kubernetes::{self, Regions};
use super::provider::Deployment;

/// The default one.
const DEFAULT: &str = include_str!("catalog.toml");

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

/// The id of the console's own program as a release.
pub const OWN: &str = "console";

/// A service plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// One of `hobbyist`, `startup`, `business` and `premium`.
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
    /// Backup retention in days. With 0, only the latest state can be restored.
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
    /// The file of the Docker engines on which its services run; none, they are processes of the console's machine.
    #[serde(skip_serializing, default)]
    #[schema(ignore)]
    pub engines: Option<PathBuf>,
    /// Where the backups of its services are, as `--backup-store` has it; none, there.
    #[serde(skip_serializing, default)]
    #[schema(ignore)]
    pub backup_store: Option<String>,
}

impl Plan {
    /// What it costs in a region: as that says, or its cloud, or else the plan.
    pub fn price_in<'a>(&'a self, cloud: &'a Cloud, region: &'a Region) -> &'a str {
        let own = region.prices.get(&self.id);
        let own = own.or_else(|| cloud.prices.get(&self.id));
        own.unwrap_or(&self.price)
    }
}

impl Release {
    /// What nodes are begun with: an image where they are containers, else a program.
    pub fn begins(&self, containers: bool) -> &str {
        if containers {
            &self.image
        } else {
            &self.program
        }
    }

    /// Whether it can be had there: the console's own is the engines' default image.
    pub fn is_for(&self, containers: bool) -> bool {
        self.id == OWN || !self.begins(containers).is_empty()
    }
}

/// Reads a catalog. Without plans of its own, it has the default ones.
fn parse(text: &str) -> anyhow::Result<(Catalog, Regions)> {
    let mut document = DeTable::parse(text)?;
    let regions = kubernetes::take_regions(document.get_mut(), text)?;
    if !document.get_ref().contains_key("plan") {
        let plans = DeTable::parse(DEFAULT)?.get_mut().remove_entry("plan");
        document.get_mut().extend(plans);
    }
    let catalog = Catalog::deserialize(Deserializer::from(document)).map_err(|mut error| {
        error.set_input(Some(text));
        error
    })?;
    Ok((catalog, regions))
}

impl Catalog {
    /// The operator's file, or the default where there is none. Regions without engines of their own have `engines`.
    ///
    /// # Errors
    /// When it cannot be read, names a plan that no node knows, or has a price for a plan that it has not.
    pub fn open(path: &Path, engines: Option<&Path>) -> anyhow::Result<Catalog> {
        Catalog::read(path, engines).map(|(catalog, _)| catalog)
    }

    /// The same, with the regions that are in Kubernetes.
    pub(crate) fn read(path: &Path, engines: Option<&Path>) -> anyhow::Result<(Catalog, Regions)> {
        let text = match std::fs::read_to_string(path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => DEFAULT.to_string(),
            read => read.with_context(|| path.display().to_string())?,
        };
        let (mut catalog, regions) = parse(&text).with_context(|| path.display().to_string())?;
        for plan in &catalog.plans {
            ensure!(
                plan::Plan::NAMES.contains(&plan.id.as_str()),
                "{}: unknown plan {:?}; expected one of {}",
                path.display(),
                plan.id,
                plan::Plan::NAMES.join(", ")
            );
            ensure!(
                (64..=1 << 20).contains(&plan.memory_mib),
                "{}: plan {} has memory_mib = {}; the value must be between 64 and 1048576",
                path.display(),
                plan.id,
                plan.memory_mib
            );
            ensure!(
                plan.history_days <= 3650,
                "{}: plan {} has history_days = {}; the value must be at most 3650",
                path.display(),
                plan.id,
                plan.history_days
            );
        }
        for cloud in &catalog.clouds {
            let regions = cloud.regions.iter().map(|r| (&r.id, &r.prices));
            for (place, prices) in regions.chain([(&cloud.id, &cloud.prices)]) {
                for plan in prices.keys() {
                    let what = || format!("{}: invalid prices for {place}", path.display());
                    catalog.chosen(plan).with_context(what)?;
                }
            }
        }
        for release in &catalog.releases {
            let program = Path::new(&release.program);
            let is_image_only = release.program.is_empty() && !release.image.is_empty();
            ensure!(
                (is_image_only || program.is_absolute() && program.is_file()) && release.id != OWN,
                "{}: invalid release {:?} with program = {:?}; program must be the absolute path \
                 of a file, or omitted if there is an image, and the ID {OWN:?} is reserved",
                path.display(),
                release.id,
                release.program
            );
        }
        catalog.releases.push(Release {
            id: OWN.into(),
            name: format!("Console version ({})", env!("CARGO_PKG_VERSION")),
            program: String::new(),
            image: String::new(),
        });
        for region in catalog.clouds.iter_mut().flat_map(|c| &mut c.regions) {
            if region.engines.is_none() {
                region.engines = engines.map(Path::to_path_buf);
            }
            if let Some(engines) = &region.engines {
                ensure!(
                    engines.is_absolute() && engines.is_file(),
                    "{}: region {} has engines = {engines:?}; the value must be the absolute path \
                     of a file that lists Docker hosts",
                    path.display(),
                    region.id
                );
            }
        }
        ensure!(
            !catalog.plans.is_empty() && catalog.clouds.iter().any(|c| !c.regions.is_empty()),
            "{}: the catalog needs at least one plan and one region",
            path.display()
        );
        Ok((catalog, regions))
    }

    /// The plan of that id.
    pub fn plan(&self, id: &str) -> Option<&Plan> {
        self.plans.iter().find(|p| p.id == id)
    }

    /// The plan that somebody chose.
    ///
    /// # Errors
    /// Where there is none of that id, with those that there are.
    pub fn chosen(&self, id: &str) -> Result<&Plan, Error> {
        self.plan(id).ok_or_else(|| {
            let all: Vec<&str> = self.plans.iter().map(|p| p.id.as_str()).collect();
            let all = all.join(", ");
            Error::Invalid(format!("unknown plan {id:?}; expected one of {all}"))
        })
    }

    /// The region that somebody chose.
    ///
    /// # Errors
    /// Where it is not there, with those that are.
    pub fn located(&self, cloud: &str, region: &str) -> Result<&Region, Error> {
        if let Some((_, found)) = self.region(cloud, region) {
            return Ok(found);
        }
        let of = |c: &Cloud| {
            let ids: Vec<&str> = c.regions.iter().map(|r| r.id.as_str()).collect();
            format!("{} ({})", c.id, ids.join(", "))
        };
        let all: Vec<String> = self.clouds.iter().map(of).collect();
        Err(Error::Invalid(format!(
            "unknown region {region:?} in cloud {cloud:?}; available clouds and regions: {}",
            all.join(", ")
        )))
    }

    /// What a plan costs where a service is.
    pub fn price<'a>(&'a self, plan: &'a Plan, service: &Service) -> &'a str {
        let place = self.region(&service.cloud, &service.region);
        place.map_or(plan.price.as_str(), |(cloud, region)| {
            plan.price_in(cloud, region)
        })
    }

    /// The release of that id.
    pub fn release(&self, id: &str) -> Option<&Release> {
        self.releases.iter().find(|r| r.id == id)
    }

    /// The engines of a service's region, if it has some.
    pub fn engines(&self, service: &Service) -> Option<&Path> {
        let (_, region) = self.region(&service.cloud, &service.region)?;
        region.engines.as_deref()
    }

    /// Where the backups of a service's region are, if it has a store of its own.
    pub fn backup_store(&self, service: &Service) -> Option<&String> {
        let (_, region) = self.region(&service.cloud, &service.region)?;
        region.backup_store.as_ref()
    }

    /// All stores that regions have of their own.
    pub fn backup_stores(&self) -> impl Iterator<Item = &String> {
        let regions = self.clouds.iter().flat_map(|c| &c.regions);
        regions.filter_map(|r| r.backup_store.as_ref())
    }

    /// Whether a service's nodes are containers, or will be: what it is counts once it is, since its region may have got
    /// engines since, or lost them.
    pub fn has_containers(&self, service: &Service, place: Option<&Deployment>) -> bool {
        let known = place.filter(|p| !p.nodes.is_empty());
        known.map_or(
            self.engines(service).is_some(),
            Deployment::is_of_containers,
        )
    }

    /// The cloud and region of those ids.
    pub fn region(&self, cloud: &str, region: &str) -> Option<(&Cloud, &Region)> {
        let cloud = self.clouds.iter().find(|c| c.id == cloud)?;
        let region = cloud.regions.iter().find(|r| r.id == region)?;
        Some((cloud, region))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_has_four_plans_and_four_clouds_with_us_and_eu() {
        let catalog = Catalog::open(Path::new("no such file"), None).unwrap();
        assert_eq!(catalog.plans.len(), 4);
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
        let (catalog, regions) = Catalog::read(&path, None).unwrap();
        assert_eq!((catalog.plans.len(), regions.len()), (4, 1));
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
        let of = |id| &catalog.region("aws", id).unwrap().1.backup_store;
        assert_eq!(of("eu-central-1").as_deref(), Some("s3://eu/backups"));
        assert_eq!(of("us-east-1"), &None);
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
        let of = |cloud, region, plan| {
            let (cloud, region) = catalog.region(cloud, region).unwrap();
            catalog.plan(plan).unwrap().price_in(cloud, region)
        };
        assert_eq!(of("aws", "eu-central-1", "premium"), "$4");
        assert_eq!(of("aws", "eu-central-1", "business"), "$2");
        assert_eq!(of("aws", "eu-central-1", "startup"), "$25 / month");
        assert_eq!(of("aws", "us-east-1", "premium"), "$3");
        assert_eq!(of("gcp", "us-central1", "premium"), "$90 / month");
    }

    #[test]
    fn a_wrong_file_says_what_would_be_right() {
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
