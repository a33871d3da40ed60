//! Master keys and the text that lists them: 64 hexadecimal digits on each line. The first key is
//! the current one, and the others are previous keys.

use std::fmt;

use ring::hkdf;

use pontoon_common::input;

use crate::ParseError;

pub(crate) const KEY_LEN: usize = 32;
/// The length of a key's fingerprint, in bytes.
pub(crate) const ID_LEN: usize = 8;
const KEYS_MAX: usize = 64;

/// A key that encrypts data keys and nothing else.
#[derive(Clone)]
pub struct MasterKey([u8; KEY_LEN]);

impl MasterKey {
    /// Generates a random key, and returns it as a line of a key file, without the line break.
    pub fn generate() -> String {
        hex::encode(rand::random::<[u8; KEY_LEN]>())
    }

    /// The key's fingerprint: 16 hexadecimal digits, which are not secret.
    pub fn id(&self) -> String {
        hex::encode(&derive(&self.0, "key id", &[])[..ID_LEN])
    }

    pub(crate) fn wrapping_key(&self) -> [u8; KEY_LEN] {
        derive(&self.0, "wrapping", &[])
    }
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MasterKey({})", self.id())
    }
}

/// The current master key, followed by the previous ones. It is never empty.
#[derive(Debug, Clone)]
pub struct Keys(Vec<MasterKey>);

impl Keys {
    /// Parses a key file. Blank lines and lines that start with `#` are ignored.
    ///
    /// # Errors
    /// Fails if there is no key, or if a line is anything else.
    pub fn parse(text: &str) -> Result<Keys, ParseError> {
        let mut keys = Vec::new();
        for (number, line) in (1..).zip(text.lines().map(input::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if keys.len() == KEYS_MAX {
                return Err(ParseError::TooMany(KEYS_MAX));
            }

            let mut key = [0; KEY_LEN];
            hex::decode_to_slice(line, &mut key).map_err(|_| ParseError::Line(number))?;
            keys.push(MasterKey(key));
        }

        if keys.is_empty() {
            return Err(ParseError::Empty);
        }
        Ok(Keys(keys))
    }

    /// The key with which data keys are wrapped from now on.
    pub fn current(&self) -> &MasterKey {
        &self.0[0]
    }

    /// The fingerprints of all keys, starting with the current one.
    pub fn ids(&self) -> Vec<String> {
        self.0.iter().map(MasterKey::id).collect()
    }

    /// The text of a key file with these keys, for a node that cannot read their source.
    pub fn to_secret_text(&self) -> String {
        self.0.iter().map(|key| hex::encode(key.0) + "\n").collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &MasterKey> {
        self.0.iter()
    }
}

/// Derives an independent key for each `purpose` and `salt`, with HKDF-SHA256.
pub(crate) fn derive(key: &[u8; KEY_LEN], purpose: &str, salt: &[u8]) -> [u8; KEY_LEN] {
    let info = [b"pontoon disk ", purpose.as_bytes()];
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(key);

    let mut derived = [0; KEY_LEN];
    let expanded = secret.expand(&info, hkdf::HKDF_SHA256);
    let filled = expanded.and_then(|output| output.fill(&mut derived));
    filled.expect("a key is as long as a SHA-256 hash");
    derived
}
