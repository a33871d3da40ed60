//! Commands that apply to keys of any type, and to whole databases.

mod databases;
pub(crate) mod dump;
pub(super) mod expire;
mod keys;
mod object;
mod rename;
mod scan;
pub(crate) mod sort;
#[cfg(test)]
mod tests;

use super::table::{Command, ReadCommand};
pub use dump::{access_of, build, used};
pub use rename::destination_database;

pub(crate) const COMMANDS: &[Command] = &[
    rename::COPY,
    databases::DBSIZE,
    keys::DEL,
    dump::DUMP,
    expire::EXPIRE,
    expire::EXPIREAT,
    databases::FLUSHALL,
    databases::FLUSHDB,
    scan::KEYS,
    object::MEMORY_USAGE,
    rename::MOVE,
    object::OBJECT,
    object::OBJECT_ENCODING,
    object::OBJECT_FREQ,
    object::OBJECT_HELP,
    object::OBJECT_IDLETIME,
    object::OBJECT_REFCOUNT,
    expire::PERSIST,
    expire::PEXPIRE,
    expire::PEXPIREAT,
    scan::RANDOMKEY,
    rename::RENAME,
    rename::RENAMENX,
    dump::RESTORE,
    dump::RESTORE_ASKING,
    scan::SCAN,
    sort::SORT,
    sort::SORT_RO,
    databases::SWAPDB,
    keys::TOUCH,
    keys::UNLINK,
];

pub(crate) const READS: &[ReadCommand] = &[
    keys::EXISTS,
    expire::EXPIRETIME,
    expire::PEXPIRETIME,
    expire::PTTL,
    expire::TTL,
    keys::TYPE,
];
