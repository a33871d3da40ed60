//! The choice, when a service is created, between a database and a cache.
//!
//! Invariant: a workload only selects a new service's initial settings. A running service's
//! behavior depends on its settings alone.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use utoipa::ToSchema;

use pontoon_common::input;

/// What a new service is for. It selects initial settings, which can be changed later.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    ToSchema,
    IntoStaticStr,
    clap::ValueEnum,
)]
#[serde(rename_all = "lowercase", try_from = "String")]
#[strum(serialize_all = "lowercase")]
pub enum Workload {
    /// A database or queue: synchronous writes, and no eviction
    #[default]
    #[value(alias = "queue")]
    Database,
    /// A cache: asynchronous writes, and eviction by allkeys-s3fifo
    Cache,
}

impl Workload {
    /// All workloads, the default first.
    pub const ALL: [Workload; 2] = [Workload::Database, Workload::Cache];

    /// The name used in the API.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The display name.
    pub fn title(self) -> &'static str {
        match self {
            Workload::Database => "Database or queue",
            Workload::Cache => "Cache",
        }
    }

    /// The settings that differ from a node's defaults.
    pub fn settings(self) -> Vec<(String, String)> {
        match self {
            Workload::Database => Vec::new(),
            Workload::Cache => vec![
                ("durability".into(), "async".into()),
                ("maxmemory-policy".into(), "allkeys-s3fifo".into()),
            ],
        }
    }
}

impl TryFrom<String> for Workload {
    type Error = String;

    fn try_from(text: String) -> Result<Workload, String> {
        match input::choice("workload", &text, &["database", "queue", "cache"])? {
            "cache" => Ok(Workload::Cache),
            _ => Ok(Workload::Database),
        }
    }
}
