//! Finds the shard of a key, and continues a scan from one shard to the next. A service without
//! shards counts as one shard.

use pontoon_console_provisioning::Error;
use pontoon_console_service_state::Services;
use pontoon_control::shards::{id_of, service_of};
use pontoon_resp::slot;

use super::database::position;

/// The ID of the shard that owns `key`, in the service to which `id` belongs.
pub(crate) fn owner_of(services: &Services, id: &str, key: &[u8]) -> anyhow::Result<String> {
    let number = slot::shard_of(slot::of(key), services.shard_count(id)?);
    Ok(id_of(service_of(id), number))
}

/// A position in a scan of all shards. Its text is the cursor of SCAN, after `SHARD-` for any shard
/// but the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub shard: usize,
    pub cursor: u64,
}

impl Position {
    /// Parses a page cursor for a service with `count` shards.
    pub(crate) fn parse(text: &str, count: usize) -> Result<Position, Error> {
        let parts = text.split_once('-');
        let parsed = parts.and_then(|(shard, cursor)| Some((shard.parse().ok()?, cursor)));
        let (shard, cursor) = parsed
            .filter(|(shard, _)| *shard < count)
            .unwrap_or((0, text));
        Ok(Position {
            shard,
            cursor: position(cursor)?,
        })
    }

    /// The position after a SCAN that has returned `cursor`; `None` after the last of `count`
    /// shards.
    pub(crate) fn after(self, cursor: u64, count: usize) -> Option<Position> {
        let shard = self.shard + usize::from(cursor == 0);
        (shard < count).then_some(Position { shard, cursor })
    }

    pub(crate) fn text(self) -> String {
        match self.shard {
            0 => self.cursor.to_string(),
            shard => format!("{shard}-{}", self.cursor),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_continues_in_the_next_shard_and_ends_after_the_last() {
        let after = |text, cursor| {
            let next = Position::parse(text, 2).unwrap().after(cursor, 2);
            next.map(Position::text)
        };
        assert_eq!(after("", 7).unwrap(), "7");
        assert_eq!(after("7", 0).unwrap(), "1-0");
        assert_eq!(after("1-0", 9).unwrap(), "1-9");
        assert_eq!(after("1-9", 0), None);
        assert!(Position::parse("2-0", 2).is_err());
    }
}
