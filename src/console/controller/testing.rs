//! Consoles for unit tests.
//!
//! The tests of other crates use this module, so it is compiled without `cfg(test)`.

use std::path::Path;
use std::sync::Arc;

use pontoon_console_backups::testing::archives;
use pontoon_console_provisioning::catalog::CATALOG;
use pontoon_console_service_state::testing::{add_service, local_provider};
use pontoon_console_service_state::webhooks::Hooks;

use crate::console::{Console, ConsoleConfig};
use crate::integrations::Integrations;

/// Opens a console without integrations in `dir`.
pub fn console(dir: &Path) -> Arc<Console> {
    open(dir, &Integrations::default()).unwrap()
}

/// Like [`console`], with the service `s-1` of the organization `o-1`, which is not started.
pub fn console_with_one(dir: &Path) -> Arc<Console> {
    let console = console(dir);
    add_service(&console.store);
    console
}

/// Opens a console in `dir`, with the catalog in that directory if there is one.
pub fn open(dir: &Path, integrations: &Integrations) -> anyhow::Result<Arc<Console>> {
    let config = ConsoleConfig {
        disk_key: None,
        take_over: None,
        dir,
        catalog: &dir.join(CATALOG),
        engines: None,
        archives: archives(dir),
        hooks: Hooks::default(),
        zone: None,
        provider: local_provider(dir),
    };
    Console::open(config, integrations)
}
