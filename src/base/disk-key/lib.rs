//! The keys of encrypted disks, and the ciphers of log records ([`record`]) and files ([`file`]).
//!
//! The administrator's *master keys* ([`Keys`]) come from a file or a command ([`Source`]). Each
//! data directory has a random *data key*, which its file [`DATA_KEY_FILE`] holds wrapped by one
//! master key. A directory is encrypted if it has that file, which is decided when it is created.
//! While the keys change, several of them open the directory; `key_ring.rs` decides which.
//!
//! # Using a directory
//! A directory is *unlocked* much as a file system is mounted. As long as the [`Unlocked`] guard
//! exists, the log, the store, checkpoints and temporary files below that path are encrypted and
//! decrypted in this process, so no other function takes a key. After renaming the directory,
//! unlock the new path. Opening a locked directory fails, and is not reported as corruption.
//!
//! - A node unlocks its own directory with `disk_key` or `disk_key_command`.
//! - To **create** a directory (`restore_shard`, `Checkpoint::seed`), call
//!   [`unlock`] on it first, with the source that its node will use. This writes
//!   [`DATA_KEY_FILE`], so check beforehand that the directory is empty, and move that file along
//!   with the others.
//! - To **read or recover** a stopped or replaced node (`StoppedNode::open`, `Survivor::open`,
//!   `rules_on_disk`), call [`unlock_existing`] first. It also accepts an unencrypted directory.
//! - A **standby region's copy** is downloaded before its nodes exist. Call [`unlock_scratch`] on
//!   the path that `Download::finish` gets, and keep the guard until `Checkpoint::seed` returns.
//! - **Verifying a backup** needs no key: its temporary files always have a key of their own.
//! - A running node follows a change of the master key by itself. For a directory whose node is
//!   stopped, call [`rewrap`] before the previous key is discarded, and again afterwards.
//!
//! A node reports the fingerprints of its master keys in the metadata of `Admin.Status`; see
//! `pontoon_proto::disk_key_id` and [`KeyIds`]. [`key_ids_of`] reads them from a directory.
//!
//! Invariants: no failure in this crate changes or deletes data, and no key is ever printed.

mod core_dumps;
mod data_key;
mod directory;
mod error;
pub mod file;
#[doc(hidden)]
pub mod fuzz;
mod key_ids;
mod key_ring;
mod keys;
pub mod record;
mod source;
mod temp_file;
mod watch;

pub(crate) use data_key::DATA_KEY_FILE;
pub use data_key::{DataKey, check_key};
pub use directory::{
    Unlocked, check, current_files, key_for, key_id_of, key_ids_for, key_ids_of, rewrap, unlock,
    unlock_existing, unlock_scratch,
};
pub use error::{EXIT_CODE, Error, ParseError, is_key_error};
pub use key_ids::{KeyIds, missing_keys_warning};
pub use keys::{Keys, MasterKey, parse_id};
pub use source::Source;
pub use temp_file::TempFile;
pub use watch::Watcher;

#[cfg(test)]
mod tests;
