//! Methods that are kept only because an earlier release exported them. The console does not use
//! them.

use crate::catalog::Catalog;

impl Catalog {
    /// All region-specific backup stores.
    pub fn backup_stores(&self) -> impl Iterator<Item = &String> {
        let regions = self.clouds.iter().flat_map(|c| &c.regions);
        regions.filter_map(|r| r.backup_store.as_ref())
    }
}
