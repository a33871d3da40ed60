//! The size and count limits that this crate enforces.

pub(crate) use pontoon_common::limits::*;

/// The largest message of the Admin service, in bytes.
pub(crate) const ADMIN_MESSAGE_LEN_MAX: usize = 4 * 1024 * 1024;
