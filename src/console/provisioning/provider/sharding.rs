//! What a provider does for all shards of a service at once. For everything else, each shard is a
//! service of its own, with the ID that [`pontoon_control::shards::id_of`] gives it.

use anyhow::Context;
use futures_util::future::BoxFuture;

use pontoon_backup::shards::{SOURCES_FLAG, Source};

use super::{Provider, RestorePoint};
use crate::catalog::Plan;

/// A provider's support for services with shards.
pub trait Sharding: Sync {
    /// Checks that this machine has room for `count` shards of `plan`. The error is a reason to
    /// show to the user.
    fn check_shards_fit(&self, plan: &Plan, count: u16) -> Result<(), String>;

    /// The first of `count` free ports in a row that are not among `taken`.
    fn ports(&self, taken: &[u16], count: u16) -> anyhow::Result<u16>;

    /// Makes the first start of service `id` create `count` shards. Does nothing afterwards.
    fn prepare(&self, id: &str, count: u16) -> anyhow::Result<()>;

    /// Replaces the data of all shards of a stopped service, or of none. `args` are flags of
    /// `pontoon backup restore`, and include [`sources_flag`].
    fn restore_all<'a>(
        &'a self,
        id: &'a str,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<Vec<RestorePoint>>>;
}

/// Returns the provider's support for shards, or an error.
pub fn sharding_of(provider: &dyn Provider) -> anyhow::Result<&dyn Sharding> {
    let sharding = provider.sharding();
    sharding.context("this console's provider does not support shards")
}

/// The flag of `pontoon backup restore` that restores each shard from its source.
pub fn sources_flag(sources: &[Source]) -> String {
    format!("{SOURCES_FLAG}={}", serde_json::json!(sources))
}
