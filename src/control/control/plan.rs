//! The four plans and the nodes that each one has.
//!
//! This is the only definition of how many data nodes and witnesses each plan has. The planner, the
//! catalog and the supervisor all use it. The catalog calls each of these four plans a tier, and
//! offers it in several sizes.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use strum::{EnumString, IntoStaticStr, VariantNames};

/// The number and kinds of nodes in a cluster.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    ValueEnum,
    Serialize,
    Deserialize,
    EnumString,
    IntoStaticStr,
    VariantNames,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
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
    /// The names of all plans, smallest first.
    pub const NAMES: &[&str] = <Plan as VariantNames>::VARIANTS;

    /// The tier of a plan ID: `startup` and `startup-4` are both [`Plan::Startup`].
    pub fn of_id(id: &str) -> Option<Plan> {
        let tier = id.split_once('-').map_or(id, |(tier, _)| tier);
        tier.parse().ok()
    }

    /// The number of data nodes and the number of witnesses.
    pub fn shape(self) -> (usize, usize) {
        match self {
            Plan::Hobbyist | Plan::Startup => (1, 0),
            Plan::Business => (2, 1),
            Plan::Premium => (3, 0),
        }
    }

    /// The number of nodes, including witnesses.
    pub fn nodes(self) -> u64 {
        let (data, witnesses) = self.shape();
        (data + witnesses) as u64
    }

    /// Whether node `id` of a new cluster is a witness. Witnesses are numbered after the data nodes.
    pub fn is_witness(self, id: u64) -> bool {
        let (data, _) = self.shape();
        id > data as u64 && id <= self.nodes()
    }

    /// The name used on the command line, in the catalog and in stored files.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_plan_has_its_stored_name_and_its_nodes() {
        let describe = |name: &&str| {
            let plan: Plan = name.parse().unwrap();
            let witnesses: Vec<u64> = (0..5).filter(|id| plan.is_witness(*id)).collect();
            (plan.name(), plan.nodes(), witnesses)
        };
        let expected = [
            ("hobbyist", 1, vec![]),
            ("startup", 1, vec![]),
            ("business", 3, vec![3]),
            ("premium", 3, vec![]),
        ];
        assert_eq!(
            Plan::NAMES.iter().map(describe).collect::<Vec<_>>(),
            expected
        );
        assert!("Premium".parse::<Plan>().is_err());
    }

    #[test]
    fn a_size_has_the_nodes_of_its_tier() {
        assert_eq!(Plan::of_id("business"), Some(Plan::Business));
        assert_eq!(Plan::of_id("premium-16"), Some(Plan::Premium));
        assert_eq!(Plan::of_id("premium16"), None);
        assert_eq!(crate::planner::shape_of("business-4-cpu"), (2, 1));
    }
}
