//! The fingerprints of the master keys that open a directory, as a node reports them.

use crate::Keys;

/// The master keys that open one directory. Fingerprints are not secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyIds {
    /// The key that was the current one when the directory last followed its keys.
    pub current: String,
    /// The keys that were listed below it. Each opens the directory until it is removed there.
    pub previous: Vec<String>,
    /// The keys that were not listed, although nobody has retired them.
    pub missing: Vec<String>,
}

impl KeyIds {
    /// The metadata of a reply to `Admin.Status` that holds [`KeyIds::others_text`]. Release 0.5.0
    /// does not send it, and its directories open with one key.
    pub const METADATA: &str = "pontoon-other-disk-key-ids";

    /// Combines the fingerprint of the current key with an [`KeyIds::others_text`].
    pub fn parse(current: &str, others: &str) -> KeyIds {
        let (previous, missing) = others.split_once(';').unwrap_or_default();
        let split = |ids: &str| ids.split_terminator(',').map(String::from).collect();
        KeyIds {
            current: current.into(),
            previous: split(previous),
            missing: split(missing),
        }
    }

    /// The keys that a node has reported, from its `pontoon_proto::disk_key_id` and the value of
    /// [`KeyIds::METADATA`]. Returns `None` if its disk is not encrypted.
    pub fn reported(current: &str, others: Option<impl AsRef<[u8]>>) -> Option<KeyIds> {
        let others = others.as_ref().map_or(&[][..], AsRef::as_ref);
        (!current.is_empty()).then(|| KeyIds::parse(current, &String::from_utf8_lossy(others)))
    }

    /// The previous and the missing keys, in a form that [`KeyIds::parse`] reads.
    pub fn others_text(&self) -> String {
        format!("{};{}", self.previous.join(","), self.missing.join(","))
    }

    /// The keys that open the directory besides the current one.
    pub fn others(&self) -> impl Iterator<Item = &String> {
        self.previous.iter().chain(&self.missing)
    }

    /// All keys that open the directory, starting with the current one.
    pub(crate) fn all(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.current).chain(self.others())
    }

    /// Whether one of the keys with the fingerprints `given` opens the directory.
    pub fn is_opened_by(&self, given: &[String]) -> bool {
        self.all().any(|key_id| given.contains(key_id))
    }

    /// Whether the directory has followed `keys`, and no other key opens it.
    pub fn is_settled(&self, keys: &Keys) -> bool {
        let listed = keys.ids();
        let stays = |key_id| listed.contains(key_id) && !keys.retired().contains(key_id);
        self.current == listed[0] && self.missing.is_empty() && self.previous.iter().all(stays)
    }

    /// Names the keys for an error message, as alternatives.
    pub fn alternatives(&self) -> String {
        self.all().cloned().collect::<Vec<_>>().join(" or ")
    }
}

/// Tells an administrator what to do about [`KeyIds::missing`], unless that is empty.
pub fn missing_keys_warning<'a>(missing: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let mut missing: Vec<&str> = missing.into_iter().map(String::as_str).collect();
    missing.sort_unstable();
    missing.dedup();

    let subject = match missing[..] {
        [] => return None,
        [key_id] => format!("the disk key {key_id} has vanished from the list of keys, but was"),
        _ => format!(
            "the disk keys {} have vanished from the list of keys, but were",
            missing.join(", ")
        ),
    };
    Some(format!(
        "{subject} not retired and can still decrypt the data; if the list is wrong, put the right \
         one back, and otherwise run `pontoon disk-key retire FILE {}`",
        missing.join(" ")
    ))
}
