//! Archives and backups for unit tests.
//!
//! The tests of other crates use this module, so it is compiled without `cfg(test)`.

use std::path::Path;

use crate::backups::Archives;

/// Creates a master key and a backup store in `dir`.
pub fn archives(dir: &Path) -> Archives {
    let key = dir.join("master.key");
    let scratch = dir.join("scratch");
    std::fs::write(&key, "ab".repeat(32)).unwrap();
    std::fs::create_dir(&scratch).unwrap();
    let archive = dir.join("archive").display().to_string();
    Archives::open(archive, key, scratch).unwrap()
}

/// Opens the database, the catalog and the archives in `dir`.
#[cfg(test)]
pub(crate) fn backups(dir: &Path) -> std::sync::Arc<crate::Backups> {
    let (services, events) = pontoon_console_service_state::testing::open(dir);
    let archives = archives(dir);
    let key = crate::database_key(&archives);
    let admin = pontoon_console_service_admin::ServiceAdmin::new(&services, &events, key);
    crate::Backups::new(services, events, admin.rules, archives).into()
}

/// Like [`backups`], with the service `s-1` of the organization `o-1`.
#[cfg(test)]
pub(crate) fn backups_with_one(dir: &Path) -> std::sync::Arc<crate::Backups> {
    let backups = backups(dir);
    pontoon_console_service_state::testing::add_service(&backups.store);
    backups
}
