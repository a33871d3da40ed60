//! Pontoon's own subcommand, CLIENT DURABILITY.
//!
//! The subcommand has no row in the command table, because adding one would change `CommandId` and
//! the table's length, which are public API. Instead its handler, ACL permission and statistics use
//! the ID of CLIENT. That ID is free because CLIENT never runs without a subcommand.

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

/// Returns the spec of CLIENT DURABILITY if `spec` is CLIENT, whose ID that subcommand shares.
/// Returns any other spec unchanged.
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
