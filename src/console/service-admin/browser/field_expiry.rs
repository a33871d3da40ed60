//! Reads the expiry of hash fields, and builds the commands that keep or change it.
//!
//! Invariant: hashes can also be read and edited on nodes of a release without field expiry.

use pontoon_console_provisioning::Error;

use super::database::{Command, Database, command, items};
use crate::session::{CommandError, execute};

/// What HPTTL, HEXPIRE and HPERSIST reply for a field that does not exist.
pub(super) const NO_FIELD: i64 = -2;

/// The expiry of a hash field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldExpiry {
    /// The primary runs a release without field expiry.
    Unsupported,
    /// The field does not exist, or has just expired.
    Missing,
    Never,
    InMs(u64),
}

impl FieldExpiry {
    /// Returns the milliseconds until the field expires, or `None` if it has no expiry. A missing
    /// field gives 0, because it must have disappeared just after it was read.
    pub(super) fn ttl_ms(self) -> Option<u64> {
        match self {
            FieldExpiry::Unsupported | FieldExpiry::Never => None,
            FieldExpiry::Missing => Some(0),
            FieldExpiry::InMs(ms) => Some(ms),
        }
    }
}

/// Builds a command of the form `head FIELDS 1 field`. `field` holds the hash field's name,
/// followed by its value if the command takes one.
pub(super) fn field_command(head: &[&[u8]], field: &[&[u8]]) -> Command {
    command(&[head, &[b"FIELDS", b"1"], field].concat())
}

/// Returns the error for changing a hash field's expiry on a service whose release does not support
/// that.
pub(super) fn unsupported() -> Error {
    let message = "this service runs a release without field expiry; upgrade its nodes first";
    Error::Conflict(message.into())
}

impl Database {
    /// The expiry of each of a hash's `fields`, in the same order.
    pub(super) async fn field_expiries(
        &mut self,
        key: &[u8],
        fields: &[&[u8]],
    ) -> Result<Vec<FieldExpiry>, Error> {
        if fields.is_empty() {
            return Ok(Vec::new());
        }

        let count = fields.len().to_string();
        let head: &[&[u8]] = &[b"HPTTL", key, b"FIELDS", count.as_bytes()];
        let replies = match execute(&mut self.session, &[head, fields].concat()).await {
            Err(CommandError::Other(reason)) if reason.starts_with("unknown command") => {
                return Ok(vec![FieldExpiry::Unsupported; fields.len()]);
            }
            reply => items(reply?),
        };

        let expiries = replies.iter().map(|reply| match reply.as_int() {
            Some(NO_FIELD) | None => FieldExpiry::Missing,
            Some(ms) => u64::try_from(ms).map_or(FieldExpiry::Never, FieldExpiry::InMs),
        });
        Ok(expiries.collect())
    }

    /// The expiry of one field.
    pub(super) async fn field_expiry(
        &mut self,
        key: &[u8],
        field: &[u8],
    ) -> Result<FieldExpiry, Error> {
        let mut expiries = self.field_expiries(key, &[field]).await?;
        Ok(expiries.pop().unwrap_or(FieldExpiry::Missing))
    }
}
