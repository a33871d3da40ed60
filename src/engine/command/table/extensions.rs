//! Pontoon's own subcommand, CLIENT DURABILITY.
//!
//! `CommandId` and the table's length are released, so the subcommand has no row. It uses the id of
//! its container, which never runs by itself, for its handler, its ACL bit and its statistics.

use super::{Categories, CommandId, Flags, Group, Spec, derive};

pub(crate) static CLIENT_DURABILITY: Spec = derive(Spec {
    id: CommandId::Client,
    full_name: "client|durability",
    container: Some(CommandId::Client),
    arity: -2,
    group: Group::Connection,
    since: "7.2.0",
    flags: Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE),
    categories: Categories::CONNECTION,
    tips: &[],
    key_specs: &[],
    first_key: 0,
    last_key: 0,
    key_step: 0,
});

pub(super) const DOCS: (&str, &str, &str) = (
    "client|durability",
    "Sets or returns whether this connection's replies wait for the commit.",
    "[SYNC | ASYNC | DEFAULT]",
);

/// The command that runs under the id of `spec`.
pub fn runs_as(spec: &'static Spec) -> &'static Spec {
    if spec.id == CLIENT_DURABILITY.id {
        &CLIENT_DURABILITY
    } else {
        spec
    }
}

impl Spec {
    pub(super) fn is_extension(&self) -> bool {
        self.container == Some(self.id)
    }
}
