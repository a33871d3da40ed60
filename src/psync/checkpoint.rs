//! What `pontoon import` saves in the service so that an interrupted import can resume.
//!
//! **Invariant**: the service holds every change up to the saved position, and possibly later ones.
//! Importers that expect an exact position cannot parse this format, so they never resume from it.

use super::ReplOffset;

/// A saved position in the source's replication stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    pub place: ReplOffset,
    /// Keys and changes that could not be imported so far.
    pub unapplied: u64,
}

impl Checkpoint {
    /// Reads what [`Checkpoint::text`] or [`ReplOffset::text`] wrote.
    pub fn parse(text: &[u8]) -> Option<Checkpoint> {
        let text = std::str::from_utf8(text).ok()?;
        let (place, unapplied) = text.rsplit_once('/').unwrap_or((text, "0"));
        Some(Checkpoint {
            place: ReplOffset::parse(place.as_bytes()).ok()?,
            unapplied: unapplied.parse().ok()?,
        })
    }

    pub fn text(&self) -> String {
        format!("{}/{}", self.place.text(), self.unapplied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_are_read() {
        let old = Checkpoint::parse(b"abc 77 3").unwrap();
        assert_eq!(old.text(), "abc 77 3/0");
        assert_eq!(Checkpoint::parse(b"abc 77 3/5").unwrap().unapplied, 5);
        assert!(ReplOffset::parse(old.text().as_bytes()).is_err());
        assert_eq!(Checkpoint::parse(b"copying"), None);
    }
}
