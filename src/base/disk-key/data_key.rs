//! A directory's data key, and the file that holds it wrapped by a master key.
//!
//! The file is one line: `pontoon-data-key-1 MASTER_KEY_ID WRAPPED`. The last field is a random
//! nonce, the key encrypted with AES-256-GCM and the tag, in hexadecimal.
//!
//! Invariant: the file is only ever replaced atomically, and by one with the same data key. After a
//! crash it opens with the previous master key or with the current one.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use pontoon_common::fs;

use crate::keys::{ID_LEN, KEY_LEN, derive};
use crate::{Error, Keys, MasterKey};

/// The file that makes a data directory an encrypted one.
pub const DATA_KEY_FILE: &str = "data-key";
const FORMAT: &str = "pontoon-data-key-1";
/// What the formats of all releases start with.
const FORMAT_PREFIX: &str = "pontoon-data-key-";
const TAG_LEN: usize = 16;

/// The key from which the keys of a directory's files are derived.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey(pub(crate) [u8; KEY_LEN]);

impl DataKey {
    /// Generates a key.
    pub fn random() -> DataKey {
        DataKey(rand::random())
    }

    /// A number by which a file records its data key. It is not secret.
    pub fn check_value(&self) -> u64 {
        let derived = derive(&self.0, "check value", &[]);
        u64::from_le_bytes(*derived.first_chunk().expect("a key has 32 bytes"))
    }
}

/// Checks that a file with the check value `found`, or none if it is unencrypted, fits `key`.
///
/// # Errors
/// Fails if the file and its directory's data key do not belong together.
pub fn check_key(key: Option<&DataKey>, found: Option<u64>) -> io::Result<()> {
    let problem = match (key.map(DataKey::check_value), found) {
        (expected, found) if expected == found => return Ok(()),
        (None, _) => "it is encrypted, but the data directory has lost its file data-key",
        (_, None) => "it is not encrypted, but the data directory has a file data-key",
        _ => "it is encrypted, but the file data-key belongs to another data directory",
    };
    Err(io::Error::other(format!(
        "{problem}; undo that change, or replace the node"
    )))
}

impl std::fmt::Debug for DataKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataKey")
    }
}

pub(crate) fn gcm(key: &[u8; KEY_LEN]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("the key has the right length"))
}

/// The contents of [`DATA_KEY_FILE`].
pub(crate) struct Wrapped {
    pub key_id: String,
    nonce: [u8; NONCE_LEN],
    sealed: [u8; KEY_LEN + TAG_LEN],
}

impl Wrapped {
    pub(crate) fn new(key: &DataKey, master: &MasterKey) -> Wrapped {
        let nonce = rand::random();
        let mut sealed = key.0.to_vec();
        gcm(&master.wrapping_key())
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(FORMAT),
                &mut sealed,
            )
            .expect("a key is short enough to encrypt");

        Wrapped {
            key_id: master.id(),
            nonce,
            sealed: sealed.try_into().expect("a key and its tag"),
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Wrapped> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [FORMAT, key_id, wrapped] = fields[..] else {
            return None;
        };

        let key_id = hex::decode(key_id).ok().filter(|id| id.len() == ID_LEN)?;
        let wrapped = hex::decode(wrapped).ok()?;
        let (nonce, sealed) = wrapped.split_first_chunk()?;
        Some(Wrapped {
            key_id: hex::encode(key_id),
            nonce: *nonce,
            sealed: sealed.try_into().ok()?,
        })
    }

    /// Reads the file of `dir`, if it has one.
    pub(crate) fn read(dir: &Path) -> Result<Option<Wrapped>, Error> {
        let path = dir.join(DATA_KEY_FILE);
        match std::fs::read(&path) {
            Ok(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                match Wrapped::parse(&text) {
                    Some(wrapped) => Ok(Some(wrapped)),
                    None if has_later_format(&text) => Err(Error::Unreadable { path }),
                    None => Err(Error::Lost { path }),
                }
            }
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(None)
            }
            Err(cause) => Err(Error::Io { path, cause }),
        }
    }

    /// Durably replaces the file of `dir`. The caller holds [`lock`].
    pub(crate) fn write(&self, dir: &Path) -> Result<(), Error> {
        let wrapped = hex::encode([&self.nonce[..], &self.sealed].concat());
        let line = format!("{FORMAT} {} {wrapped}\n", self.key_id);
        fs::replace(&dir.join(DATA_KEY_FILE), line.as_bytes(), 0o600).map_err(io_error(dir))
    }

    /// Decrypts the data key of `dir` with whichever of `keys` wrapped it. All are tried, in case
    /// the fingerprint is corrupt.
    pub(crate) fn open(&self, dir: &Path, keys: &Keys) -> Result<DataKey, Error> {
        let open_with = |master: &MasterKey| {
            let mut sealed = self.sealed;
            let nonce = Nonce::assume_unique_for_key(self.nonce);
            let cipher = gcm(&master.wrapping_key());
            let key = cipher.open_in_place(nonce, Aad::from(FORMAT), &mut sealed);
            Some(DataKey((&*key.ok()?).try_into().ok()?))
        };
        if let Some(key) = keys.iter().find_map(open_with) {
            return Ok(key);
        }

        let given = keys.ids();
        if given.contains(&self.key_id) {
            let path = dir.join(DATA_KEY_FILE);
            return Err(Error::Lost { path });
        }
        Err(Error::Wrong {
            dir: dir.into(),
            key_id: self.key_id.clone(),
            given,
        })
    }
}

fn has_later_format(text: &str) -> bool {
    let format = text.split_whitespace().next().unwrap_or_default();
    let version = format.strip_prefix(FORMAT_PREFIX).map(str::parse::<u32>);
    matches!(version, Some(Ok(2..)))
}

pub(crate) fn io_error(dir: &Path) -> impl Fn(io::Error) -> Error {
    move |cause| Error::Io {
        path: dir.join(DATA_KEY_FILE),
        cause,
    }
}

/// Keeps other processes from writing the data key of `dir`, until the result is dropped.
pub(crate) fn lock(dir: &Path) -> Result<File, Error> {
    let directory = File::open(dir).map_err(io_error(dir))?;
    directory.lock().map_err(io_error(dir))?;
    Ok(directory)
}

/// Returns the fingerprint of the master key that `dir` needs, or `None` if it is not encrypted.
///
/// # Errors
/// Fails if the directory's data key file is unreadable.
pub fn key_id_of(dir: &Path) -> Result<Option<String>, Error> {
    Ok(Wrapped::read(dir)?.map(|wrapped| wrapped.key_id))
}

/// Wraps the data key of `dir` with the current key, if a previous one wraps it. Returns whether it
/// did. An unencrypted directory is left alone.
///
/// # Errors
/// Fails if none of `keys` is the directory's, or if the disk fails.
pub fn rewrap(dir: &Path, keys: &Keys) -> Result<bool, Error> {
    if key_id_of(dir)?.is_none_or(|id| id == keys.current().id()) {
        return Ok(false);
    }

    let _lock = lock(dir)?;
    let Some(wrapped) = Wrapped::read(dir)? else {
        return Ok(false);
    };
    Wrapped::new(&wrapped.open(dir, keys)?, keys.current()).write(dir)?;
    Ok(true)
}
