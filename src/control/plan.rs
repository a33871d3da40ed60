//! The four plans, and the nodes that each one has.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// How many nodes a cluster on this machine has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Plan {
    /// One node
    Hobbyist,
    /// One node
    Startup,
    /// Two data nodes and a witness
    Business,
    /// Three data nodes
    Premium,
}

impl Plan {
    /// How many nodes it has.
    pub fn nodes(self) -> u64 {
        match self {
            Plan::Hobbyist | Plan::Startup => 1,
            Plan::Business | Plan::Premium => 3,
        }
    }

    /// Whether node `id` is a witness: the last one of a Business plan.
    pub fn is_witness(self, id: u64) -> bool {
        self == Plan::Business && id == self.nodes()
    }

    /// As on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Plan::Hobbyist => "hobbyist",
            Plan::Startup => "startup",
            Plan::Business => "business",
            Plan::Premium => "premium",
        }
    }
}
