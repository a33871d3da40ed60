//! Creates a node's engine from its configuration, and starts the engine's background work.

use std::sync::Arc;

use pontoon_config as config;
use pontoon_engine::command::Settings;
use pontoon_engine::durability::{self, Durability};
use pontoon_engine::{Engine, slices, tiering};
use pontoon_keyspace::evict;
use pontoon_keyspace::types::Seed;

use crate::env::Env;
use crate::{clock_anchor, disk_limits};

/// Returns an engine that has no data yet.
pub(crate) fn start(env: &dyn Env, config: &config::Node) -> anyhow::Result<Arc<Engine>> {
    let keyspace = pontoon_keyspace::Keyspace::new(config.databases as u32, Seed::default());
    let settings = Settings {
        maxmemory: config.maxmemory(),
        ..Settings::default()
    };
    let engine = Engine::with_clock(keyspace, settings, env.clock());
    apply_policies(&engine, config);
    slices::limit_time(&mut engine.lock(), slices::LENGTH);

    let disk_bytes = disk_limits::capacity(config).unwrap_or(u64::MAX);
    let usable_bytes = config::usable_disk_bytes(disk_bytes, config.disk_low_mib << 20);
    *tiering::options_mut(&mut engine.lock()) = tiering::Options {
        is_enabled: config.tiered,
        maxdata: config::maxdata(config.memory_mib, usable_bytes),
        plan_bytes: config.memory_mib << 20,
        ..tiering::Options::default()
    };
    pontoon_engine::indexes::start(&engine)?;

    // The simulation has no memory budget, and must have no thread that depends on real time.
    if pontoon_common::memory::is_planned() {
        pontoon_engine::defrag::spawn(Arc::downgrade(&engine))?;
    }

    if let Some(boot) = env.boot() {
        let dir = config.data_dir.clone();
        if let Some(anchor) = clock_anchor::read(&dir, &boot) {
            *engine.course.lock() = anchor;
        }
        tokio::spawn(clock_anchor::save_periodically(
            Arc::downgrade(&engine),
            dir,
            boot,
        ));
    }
    Ok(engine)
}

/// Applies the configured durability mode, asynchronous lag limit and eviction policy. These are
/// initial values, which the service's replicated settings override.
fn apply_policies(engine: &Engine, config: &config::Node) {
    let core = &mut *engine.lock();
    let mode = match config.durability {
        config::Durability::Sync => Durability::Sync,
        config::Durability::Async => Durability::Async,
    };
    durability::set_mode(core, mode);
    durability::set_lag_limit_ms(core, config.async_lag_ms);

    let policy = config.maxmemory_policy.name();
    evict::select(&mut core.ks, &mut core.settings.eviction, policy);
}
