//! Services and an event log for unit tests.
//!
//! The tests of other crates use this module, so it is compiled without `cfg(test)`.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use pontoon_console_db::{DatabaseKey, Store};
use pontoon_console_provisioning::catalog::{self, CATALOG};
use pontoon_console_provisioning::provider::{self, Provider, ProviderConfig};
use pontoon_control::model::Create;

use crate::events::EventLog;
use crate::services::Services;
use crate::webhooks::Hooks;

/// Returns a provider that keeps its services in `dir`.
pub fn local_provider(dir: &Path) -> Arc<dyn Provider> {
    let config = ProviderConfig {
        bind: Ipv4Addr::LOCALHOST.into(),
        certificate: Vec::new(),
        engines: None,
    };
    provider::local(dir.join("services"), &config).unwrap()
}

/// Opens the database and the catalog in `dir`, without webhooks.
pub fn open(dir: &Path) -> (Arc<Services>, Arc<EventLog>) {
    let store = Arc::new(Store::open(&dir.join("console.db")).unwrap());
    store.set_key(DatabaseKey::parse(&"ab".repeat(32)).unwrap());
    let (catalog, regions) = catalog::read(&dir.join(CATALOG), None).unwrap();
    let services = Services::new(store, catalog, &regions, local_provider(dir));
    let events = EventLog::new(&services, Hooks::default());
    (Arc::new(services), Arc::new(events))
}

/// Like [`open`], followed by [`add_service`].
pub fn open_with_one(dir: &Path) -> (Arc<Services>, Arc<EventLog>) {
    let (services, events) = open(dir);
    add_service(&services.store);
    (services, events)
}

/// Stores the service `s-1` of the organization `o-1`, without starting it.
pub fn add_service(store: &Store) {
    let create = Create {
        name: "sessions".into(),
        cloud: "aws".into(),
        region: "us-east-1".into(),
        plan: "hobbyist".into(),
    };
    let details = (&create, 64, "console");
    store
        .create("s-1", "o-1", details, 7, |_| Ok(7100))
        .unwrap();
}
