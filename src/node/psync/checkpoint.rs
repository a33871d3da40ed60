//! The position that `pontoon import` saves in the service, so that it can resume if interrupted.
//!
//! **Invariant**: the service holds every change up to the saved position, and possibly later ones.
//! Older importers assume that no later change was applied. They cannot parse this format, so they
//! never resume from it.

use super::ReplOffset;

/// A saved position in the source's replication stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    pub place: ReplOffset,
    /// The number of keys and changes that could not be imported so far.
    pub unapplied: u64,
}

impl Checkpoint {
    /// Reads what [`Checkpoint::text`] or [`ReplOffset::text`] wrote.
    fn parse(text: &[u8]) -> Option<Checkpoint> {
        let text = std::str::from_utf8(text).ok()?;
        let (place, unapplied) = text.rsplit_once('/').unwrap_or((text, "0"));
        Some(Checkpoint {
            place: ReplOffset::parse(place.as_bytes()).ok()?,
            unapplied: unapplied.parse().ok()?,
        })
    }

    fn text(&self) -> String {
        format!("{}/{}", self.place.text(), self.unapplied)
    }
}

/// The saved replication positions of an import, one for each shard of the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportCheckpoint {
    /// A checksum of the shards of the source and the service; `None` if neither has any.
    pub layout: Option<u64>,
    /// One checkpoint per shard, ordered by slots.
    pub shards: Vec<Checkpoint>,
}

impl ImportCheckpoint {
    /// Reads what [`ImportCheckpoint::text`] wrote.
    pub fn parse(text: &[u8]) -> Option<ImportCheckpoint> {
        let Some(cluster) = text.strip_prefix(b"cluster ") else {
            let layout = None;
            let shards = vec![Checkpoint::parse(text)?];
            return Some(ImportCheckpoint { layout, shards });
        };

        let (layout, shards) = std::str::from_utf8(cluster).ok()?.split_once(';')?;
        let shards = shards
            .split(';')
            .map(|shard| Checkpoint::parse(shard.as_bytes()));
        Some(ImportCheckpoint {
            layout: Some(layout.parse().ok()?),
            shards: shards.collect::<Option<_>>()?,
        })
    }

    /// Serializes the positions. For a single server, the result equals [`Checkpoint::text`].
    pub fn text(&self) -> String {
        let layout = self.layout.map(|layout| format!("cluster {layout}"));
        let shards = self.shards.iter().map(Checkpoint::text);
        layout
            .into_iter()
            .chain(shards)
            .collect::<Vec<_>>()
            .join(";")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_has_one_position_for_each_shard() {
        for (text, shards) in [("abc 77 3/5", 1), ("cluster 9;abc 77 0/0;def 5 0/2", 2)] {
            let checkpoint = ImportCheckpoint::parse(text.as_bytes()).unwrap();
            assert_eq!(
                (&*checkpoint.text(), checkpoint.shards.len()),
                (text, shards)
            );
        }
        // An importer that knows only single servers must not resume from a cluster's checkpoint.
        assert_eq!(Checkpoint::parse(b"cluster 9;abc 77 0/0"), None);
        assert_eq!(ImportCheckpoint::parse(b"cluster 9;"), None);
    }

    #[test]
    fn both_formats_are_read() {
        let old = Checkpoint::parse(b"abc 77 3").unwrap();
        assert_eq!(old.text(), "abc 77 3/0");
        assert_eq!(Checkpoint::parse(b"abc 77 3/5").unwrap().unapplied, 5);
        assert!(ReplOffset::parse(old.text().as_bytes()).is_err());
        assert_eq!(Checkpoint::parse(b"copying"), None);
    }
}
