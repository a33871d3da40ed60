//! The settings with which a new service starts, where they differ from the nodes' defaults.
//!
//! Invariant: they are stored like any other setting, so an upgrade or a restore never changes what
//! an existing service does.

use pontoon_engine::EngineState;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;

/// The newest Redis whose commands Pontoon has. Redis 8 includes modules that it lacks.
const REPORTED_VERSION: &str = "7.4.0";

/// Whether no primary has served this data yet, and it does not come from a backup.
pub(super) fn is_new_service(core: &EngineState) -> bool {
    let system = &core.ks.system;
    core.sequence.epoch == 0
        && core.ks.is_empty()
        && system.cluster_version() == 1
        && system.table(Table::Settings).iter().next().is_none()
}

/// Stores the settings. Call it as the first primary of a new service starts to serve.
pub(super) fn store(core: &mut EngineState) {
    let stored = core.ctx(0).mutate(Mutation::SystemPut {
        table: Table::Settings as u8,
        name: b"reported-version",
        value: REPORTED_VERSION.as_bytes(),
    });
    match stored {
        Ok(()) => core.refresh_settings(),
        Err(error) => tracing::warn!("cannot store the initial settings: {}", error.as_str()),
    }
}
