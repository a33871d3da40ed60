//! Consoles for the unit tests of this crate.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use pontoon_control::model::Create;

use crate::backups::Archives;
use crate::webhooks::Hooks;
use crate::{Console, ProviderConfig};

/// Opens a console in the temporary directory `dir`.
pub(crate) fn console(dir: &Path) -> Arc<Console> {
    let key = dir.join("master.key");
    let scratch = dir.join("scratch");
    std::fs::write(&key, "ab".repeat(32)).unwrap();
    std::fs::create_dir(&scratch).unwrap();
    let archive = dir.join("archive").display().to_string();
    let archives = Archives::open(archive, key, scratch).unwrap();

    let config = ProviderConfig {
        bind: Ipv4Addr::LOCALHOST.into(),
        certificate: Vec::new(),
        engines: None,
    };
    let hooks = Hooks::begin(&[]).unwrap();
    Console::open(dir, archives, hooks, None, &config).unwrap()
}

/// Like [`console`], with a service `s-1` of organization `o-1` that has no reconciler.
pub(crate) fn console_with_one(dir: &Path) -> Arc<Console> {
    let console = console(dir);
    let create = Create {
        name: "sessions".into(),
        cloud: "aws".into(),
        region: "us-east-1".into(),
        plan: "hobbyist".into(),
    };
    let store = &console.store;
    let details = (&create, 64, "console");
    store
        .create("s-1", "o-1", details, 7, |_| Ok(7100))
        .unwrap();
    console
}
