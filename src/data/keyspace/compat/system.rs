//! The released enum of system tables, and the released methods that read them.

use bytes::Bytes;

use crate::system::{self as current, System, SystemTables};

/// Identifies a system table. [`current::Table`] describes the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    Scripts = 1,
    Libraries = 2,
    Users = 3,
    Settings = 4,
    Source = 5,
    Vocabulary = 6,
}

impl Table {
    fn to_current(self) -> current::Table {
        match self {
            Table::Scripts => current::Table::Scripts,
            Table::Libraries => current::Table::Libraries,
            Table::Users => current::Table::Users,
            Table::Settings => current::Table::Settings,
            Table::Source => current::Table::Source,
            Table::Vocabulary => current::Table::ClusterVersion,
        }
    }
}

impl System {
    pub fn get(&self, table: Table, name: &[u8]) -> Option<&Bytes> {
        self.table(table.to_current()).get(name)
    }

    pub fn iter(&self, table: Table) -> impl Iterator<Item = (&[u8], &Bytes)> {
        self.table(table.to_current()).iter()
    }

    pub fn version(&self, table: Table) -> u64 {
        self.table(table.to_current()).version()
    }

    pub fn size(&self, table: Table) -> (usize, usize) {
        self.table(table.to_current()).size()
    }

    /// The current cluster version.
    pub fn vocabulary(&self) -> u32 {
        self.cluster_version()
    }
}
