//! The `[cloud.region.kubernetes]` tables of the catalog, and the plans that such a region allows.
//!
//! These tables are removed from the TOML document before the rest is deserialized, so they appear
//! neither in the public catalog types nor in the REST API. Invariant: every table that
//! `take_regions` returns has been validated.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use serde::Deserialize;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use crate::catalog::Plan;
use crate::catalog::source::Source;
use crate::error::Error;

/// The placeholder for a Service's host name in `service_annotations`.
pub const HOST: &str = "{host}";
/// The maximum `spec.backup.retentionDays` that the `Cache` CRD allows.
pub const RETENTION_DAYS_MAX: u32 = 35;

const SERVICE_TYPES: [&str; 3] = ["ClusterIP", "NodePort", "LoadBalancer"];

/// The Kubernetes regions, by cloud ID and region ID.
pub type Regions = BTreeMap<(String, String), RegionConfig>;

/// Where and how the caches of one region are created.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegionConfig {
    pub namespace: String,
    pub context: Option<String>,
    pub kubeconfig: Option<PathBuf>,
    pub storage_class: Option<String>,
    pub service_type: Option<String>,
    #[serde(default)]
    pub service_annotations: BTreeMap<String, String>,
    pub domain: Option<String>,
    /// Copied to `spec.scheduling`. The API server validates it.
    pub scheduling: Option<serde_json::Map<String, serde_json::Value>>,
    /// Copied from the region's `backup_store` key, which is outside the `kubernetes` table.
    #[serde(skip)]
    pub backup_store: Option<String>,
    pub backup_credentials_secret: Option<String>,
    pub backup_master_key_secret: Option<String>,
    /// The Secret with the keys of encrypted volumes. The console never reads it.
    pub disk_key_secret: Option<String>,
}

/// Fails if the plan's resource limits or backup retention would not pass the `Cache` CRD's
/// validation.
pub fn check_plan(plan: &Plan) -> Result<(), Error> {
    let need = if plan.memory_mib < 128 {
        "memory_mib must be at least 128"
    } else if (1..10).contains(&plan.cpu_percent) {
        "cpu_percent must be 0 or at least 10"
    } else if (1..1024).contains(&plan.disk_mib) {
        "disk_mib must be 0 or at least 1024"
    } else if plan.history_days > RETENTION_DAYS_MAX {
        "history_days must be at most 35"
    } else {
        return Ok(());
    };
    Err(Error::Invalid(format!(
        "plan {} is not available in a Kubernetes region: in the catalog, its {need}",
        plan.id
    )))
}

/// Removes the regions' `kubernetes` tables from `catalog`, which was parsed from `source`, and
/// returns them.
///
/// # Errors
/// Fails if a `kubernetes` table is invalid.
pub(crate) fn take_regions(
    catalog: &mut DeTable<'_>,
    source: Source<'_>,
) -> anyhow::Result<Regions> {
    let mut regions = Regions::new();
    for cloud in tables(catalog, "cloud") {
        let cloud_id = string(cloud, "id").unwrap_or_default();
        for region in tables(cloud, "region") {
            let Some(table) = region.remove("kubernetes") else {
                continue;
            };

            let id = string(region, "id").unwrap_or_default();
            let at = source.at(table.span().start);
            let config = RegionConfig::deserialize(ValueDeserializer::from(table));
            let mut config = config.map_err(|error| source.invalid(&error))?;
            config.backup_store = string(region, "backup_store");

            ensure!(
                !region.contains_key("engines"),
                "{at}: region {id} has both engines and a kubernetes table; remove one of them"
            );
            let what = || format!("{at}: invalid kubernetes table in region {id}");
            config.validate().with_context(what)?;
            regions.insert((cloud_id.clone(), id), config);
        }
    }
    Ok(regions)
}

/// Returns the tables in the TOML array `key`. Values of other types are skipped, and left for the
/// catalog's own parser to report.
fn tables<'a, 'i>(parent: &'a mut DeTable<'i>, key: &str) -> Vec<&'a mut DeTable<'i>> {
    let Some(DeValue::Array(items)) = parent.get_mut(key).map(|value| value.get_mut()) else {
        return Vec::new();
    };
    let tables = items.iter_mut().filter_map(|item| match item.get_mut() {
        DeValue::Table(table) => Some(table),
        _ => None,
    });
    tables.collect()
}

fn string(table: &DeTable<'_>, key: &str) -> Option<String> {
    table.get(key)?.get_ref().as_str().map(String::from)
}

fn is_dns_label(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&text.len()) && text.chars().all(is_allowed) && text.trim_matches('-') == text
}

impl RegionConfig {
    /// The Secret for a cache's encrypted volumes.
    ///
    /// # Errors
    /// Fails if the region has none.
    pub fn require_disk_key_secret(&self) -> Result<&str, Error> {
        self.disk_key_secret.as_deref().ok_or_else(|| {
            Error::Invalid(format!(
                "the region has no disk key; create a Secret with one in the namespace {}, and \
                 set disk_key_secret in the catalog to its name",
                self.namespace
            ))
        })
    }

    fn validate(&self) -> anyhow::Result<()> {
        ensure!(
            is_dns_label(&self.namespace),
            "namespace = {:?}; the value must be 1 to 63 lower-case letters, digits and hyphens",
            self.namespace
        );
        for (key, name) in [
            ("storage_class", &self.storage_class),
            ("domain", &self.domain),
            ("backup_credentials_secret", &self.backup_credentials_secret),
            ("backup_master_key_secret", &self.backup_master_key_secret),
            ("disk_key_secret", &self.disk_key_secret),
        ] {
            let Some(name) = name else { continue };
            ensure!(
                name.split('.').all(is_dns_label),
                "{key} = {name:?}; the value must consist of lower-case letters, digits, hyphens \
                 and dots"
            );
        }

        if let Some(path) = &self.kubeconfig {
            ensure!(
                path.is_absolute() && path.is_file(),
                "kubeconfig = {path:?}; the value must be the absolute path of a file"
            );
        }
        if let Some(kind) = &self.service_type {
            ensure!(
                SERVICE_TYPES.contains(&kind.as_str()),
                "service_type = {kind:?}; expected one of {}",
                SERVICE_TYPES.join(", ")
            );
        }

        ensure!(
            self.domain.is_some() || self.service_annotations.values().all(|v| !v.contains(HOST)),
            "service_annotations uses {HOST}; set domain too"
        );

        let Some(store) = &self.backup_store else {
            ensure!(
                self.backup_credentials_secret.is_none() && self.backup_master_key_secret.is_none(),
                "a Secret for backups is named, but the region has no backup_store; set that too, \
                 above the kubernetes table"
            );
            return Ok(());
        };
        ensure!(
            matches!(store.split_once("://"), Some(("s3" | "gs" | "az", _))),
            "backup_store = {store:?}; in Kubernetes it must be s3://BUCKET/PATH, gs://BUCKET/PATH \
             or az://CONTAINER/PATH"
        );
        ensure!(
            self.backup_credentials_secret.is_some(),
            "the region has a backup_store; set backup_credentials_secret to the name of a Secret \
             with its credentials"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(region: &str, table: &str) -> anyhow::Result<Regions> {
        let text = format!(
            "[[cloud]]\nid = \"aws\"\n[[cloud.region]]\nid = \"eu\"\n{region}\n\
             [cloud.region.kubernetes]\n{table}\n"
        );
        let path = std::path::Path::new("catalog.toml");
        let text = text.as_str();
        take_regions(
            DeTable::parse(text).unwrap().get_mut(),
            Source { path, text },
        )
    }

    #[test]
    fn a_table_belongs_to_its_region_and_takes_the_backup_store() {
        let table = "namespace = \"caches\"\nbackup_credentials_secret = \"s3\"";
        let regions = parse("backup_store = \"s3://b/p\"", table).unwrap();
        let config = &regions[&("aws".into(), "eu".into())];
        assert_eq!(config.namespace, "caches");
        assert_eq!(config.backup_store.as_deref(), Some("s3://b/p"));
    }

    #[test]
    fn an_invalid_table_is_reported_with_its_key() {
        for (region, line, expected) in [
            ("", "contxt = \"a\"", "line 8"),
            ("", "kubeconfig = \"config\"", "absolute path"),
            ("", "domain = \"-\"", "catalog.toml, line 6: "),
            ("", "service_type = \"Ingress\"", "one of ClusterIP"),
            ("", "domain = \"A.example\"", "domain = \"A.example\""),
            ("", "service_annotations.a = \"{host}\"", "set domain"),
            ("", "backup_credentials_secret = \"s3\"", "no backup_store"),
            ("backup_store = \"/backups\"", "", "s3://BUCKET/PATH"),
            ("backup_store = \"s3://b\"", "", "set backup_credentials"),
            ("engines = \"/engines.toml\"", "", "remove one"),
        ] {
            let error = parse(region, &format!("namespace = \"caches\"\n{line}")).unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
        assert!(parse("", "").is_err());
        assert!(parse("", "namespace = \"a/b\"").is_err());
    }
}
