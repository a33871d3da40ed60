//! The master key of the archive in which a superseded source keeps its unreplicated writes.
//!
//! The key's file is stored beside the archive, so a service with encrypted disks encrypts that
//! file. The file has its own data key, in a directory that the supervisor keeps unlocked. As with
//! a running node's disk, the data key can therefore be wrapped with a new disk key even if the
//! previous disk key is lost.
//!
//! Invariants: an encrypted service never writes the key unencrypted. The file is only ever replaced
//! atomically, and by one with the same key.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use parking_lot::Mutex;

use pontoon_common::{fs, input};
use pontoon_disk_key::file::{self, Cipher, HEADER_LEN};
use pontoon_disk_key::{DataKey, Keys, MasterKey, Unlocked, Watcher};
use pontoon_disk_key::{key_for, key_ids_of, unlock, unlock_existing};

use crate::DiskKey;
use crate::region::UNREPLICATED_KEY;
use crate::replaced::unless_missing;
use crate::spec::{self, Spec};

/// The directory with the data key that encrypts [`UNREPLICATED_KEY`], which is beside it.
pub const DATA_KEY_DIR: &str = "unreplicated.disk";

/// The encrypted key of the service that this process supervises.
static FOLLOWED: Mutex<Option<Followed>> = Mutex::new(None);

/// A data key that stays in memory, and is wrapped again whenever `disk_key` changes.
struct Followed {
    /// The contents of the encrypted file, which differ for every data key.
    contents: Vec<u8>,
    disk_key: DiskKey,
    unlocked: Unlocked,
    _watcher: Watcher,
}

/// A guard that lets this process read an encrypted key until the guard is dropped.
pub struct Access {
    /// The disk key that has opened it.
    pub disk_key: DiskKey,
    _unlocked: Unlocked,
}

fn data_key_dir(file: &Path) -> PathBuf {
    file.with_file_name(DATA_KEY_DIR)
}

/// Whether `file` is an encrypted master key. Returns false for a pipe, without reading from it.
pub fn is_encrypted(file: &Path) -> bool {
    file.is_file() && std::fs::read(file).is_ok_and(|bytes| file::check_value_in(&bytes).is_some())
}

/// Creates the key of the cluster in `dir`, unless it has one, and follows it as [`follow`] does.
/// Blocks.
///
/// # Errors
/// Fails if the cluster's disk key is unavailable, or if the disk fails.
pub fn create(dir: &Path) -> anyhow::Result<()> {
    let file = dir.join(UNREPLICATED_KEY);
    if fs::exists(&file)? {
        return Ok(());
    }

    // A master key of backups has the same form as one of disks.
    let key = MasterKey::generate();
    let disk_key = spec::require(dir)?.disk_key;
    match write(&file, &key, disk_key.as_ref())?.zip(disk_key) {
        Some((unlocked, disk_key)) => watch(&file, unlocked, disk_key),
        None => Ok(()),
    }
}

/// Keeps the encrypted key of the service in `root` unlocked, so that it follows the service's disk
/// key. The supervisor calls this regularly, and for only one service. Blocks.
///
/// # Errors
/// Fails if the disk fails, or if a disk key that was just available no longer is.
pub fn follow(root: &Path) -> anyhow::Result<()> {
    let file = root.join(UNREPLICATED_KEY);
    // Stop the watcher if the file has been replaced. It would otherwise overwrite the new
    // archive's data key with the old one.
    if !is_followed(root) {
        *FOLLOWED.lock() = None;
    }
    if !is_encrypted(&file) {
        return Ok(());
    }
    let Some(disk_key) = spec::require(root)?.disk_key else {
        return Ok(());
    };

    let held = FOLLOWED
        .lock()
        .as_ref()
        .map(|held| (held.disk_key == disk_key, held.unlocked.clone()));
    let unlocked = match held {
        Some((true, _)) => return Ok(()),
        Some((false, unlocked)) => unlocked,
        None => {
            // Check the cached keys first, so that a key service gets no requests for an unlock
            // that cannot succeed.
            let keys = disk_key.latest().and_then(Result::ok);
            if keys.is_none_or(|keys| lacking_key_in(root, &keys).is_some()) {
                return Ok(());
            }
            unlock_existing(&data_key_dir(&file), Some(&disk_key.source()))?
        }
    };

    // The directory with the data key may be missing, and be put back later.
    if !unlocked.is_encrypted() {
        return Ok(());
    }
    watch(&file, unlocked, disk_key)
}

fn watch(file: &Path, unlocked: Unlocked, disk_key: DiskKey) -> anyhow::Result<()> {
    let contents = std::fs::read(file).with_context(|| file.display().to_string())?;
    let watcher = Watcher::start(unlocked.clone(), disk_key.source())?;
    *FOLLOWED.lock() = Some(Followed {
        contents,
        disk_key,
        unlocked,
        _watcher: watcher,
    });
    Ok(())
}

/// Whether this process keeps the key of the cluster in `dir` unlocked.
pub(crate) fn is_followed(dir: &Path) -> bool {
    let is_same = |held: &Followed| match std::fs::read(dir.join(UNREPLICATED_KEY)) {
        Ok(contents) => contents == held.contents,
        // A temporary read error must not discard what may be the last copy of the data key.
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    };
    FOLLOWED.lock().as_ref().is_some_and(is_same)
}

/// The fingerprints of the disk keys that open the archive in `dir`, if the cluster's list of keys
/// is readable and has none of them. Blocks.
pub fn lacking_key(dir: &Path) -> Option<String> {
    if !is_encrypted(&dir.join(UNREPLICATED_KEY)) {
        return None;
    }

    let keys = spec::require(dir).ok()?.disk_key?.source().read().ok()?;
    lacking_key_in(dir, &keys)
}

fn lacking_key_in(dir: &Path, keys: &Keys) -> Option<String> {
    let ids = key_ids_of(&dir.join(DATA_KEY_DIR)).ok()??;
    (!ids.is_opened_by(&keys.ids())).then(|| ids.alternatives())
}

/// Writes `key` to `file`, encrypted if there is a `disk_key`. In that case, returns the unlocked
/// directory of the data key.
fn write(file: &Path, key: &str, disk_key: Option<&DiskKey>) -> anyhow::Result<Option<Unlocked>> {
    let dir = data_key_dir(file);
    let Some(disk_key) = disk_key else {
        spec::replace(file, key.as_bytes(), true)?;
        *FOLLOWED.lock() = None;
        unless_missing(std::fs::remove_dir_all(&dir), &dir)?;
        return Ok(None);
    };

    *FOLLOWED.lock() = None;
    let unlocked = unlock(&dir, Some(&disk_key.source()))?;
    let data_key = unlocked_data_key(file)?;
    let header = file::new_header(&data_key);
    let mut encrypted = key.as_bytes().to_vec();
    Cipher::new(&data_key, &header).apply(HEADER_LEN as u64, &mut encrypted);
    spec::replace(file, &[&header[..], &encrypted].concat(), true)?;
    Ok(Some(unlocked))
}

fn unlocked_data_key(file: &Path) -> anyhow::Result<DataKey> {
    let dir = data_key_dir(file);
    key_for(&dir)?.with_context(|| {
        format!(
            "{} is encrypted, and needs the directory {}; put that back",
            file.display(),
            dir.display()
        )
    })
}

/// Unlocks the encrypted `file` with the disk key of the cluster in the same directory, or else with
/// the `given` one. Blocks.
///
/// # Errors
/// Fails if neither key is available and opens it.
pub fn open(file: &Path, given: Option<&DiskKey>) -> anyhow::Result<Access> {
    let mut candidates = Vec::new();
    if let Ok(Some(spec)) = spec::read_unchecked(&file.with_file_name("")) {
        // While encryption is being turned off, only the nodes still name the key.
        candidates.extend(spec.disk_key);
        candidates.extend(spec.nodes.into_iter().filter_map(|node| node.disk_key));
    }
    candidates.extend(given.cloned());
    candidates.dedup();

    let mut failure = anyhow::anyhow!("no disk key is known; pass --disk-key to the restore");
    for disk_key in candidates {
        match unlock_existing(&data_key_dir(file), Some(&disk_key.source())) {
            Ok(_unlocked) => {
                return Ok(Access {
                    disk_key,
                    _unlocked,
                });
            }
            Err(error) => failure = error.into(),
        }
    }

    let shown = file.display();
    Err(failure.context(format!("{shown} is encrypted with its service's disk key")))
}

/// Returns the text of the master key in `file`, which may be that of any archive. Blocks.
///
/// # Errors
/// Fails if the file is unreadable, or if it is encrypted and [`open`] fails.
pub fn read(file: &Path) -> anyhow::Result<String> {
    let shown = || file.display().to_string();
    if !is_encrypted(file) {
        return input::read_text(file).with_context(shown);
    }

    let is_open = matches!(key_for(&data_key_dir(file)), Ok(Some(_)));
    let _access = (!is_open).then(|| open(file, None)).transpose()?;
    let data_key = unlocked_data_key(file)?;

    let mut bytes = std::fs::read(file).with_context(shown)?;
    ensure!(
        file::check_value_in(&bytes) == Some(data_key.check_value()),
        "{} belongs to another directory {DATA_KEY_DIR} than the one beside it; put that back",
        shown()
    );

    let corrupt = || format!("{} is corrupt", shown());
    let (header, key) = bytes.split_first_chunk_mut().with_context(corrupt)?;
    Cipher::new(&data_key, header).apply(HEADER_LEN as u64, key);
    Ok(str::from_utf8(key).ok().with_context(corrupt)?.into())
}

/// Whether the cluster `spec` in `dir` has a key whose encryption differs from that of its new nodes.
pub fn is_mismatched(dir: &Path, spec: &Spec) -> bool {
    let file = dir.join(UNREPLICATED_KEY);
    file.is_file() && is_encrypted(&file) != spec.disk_key.is_some()
}

/// Encrypts the key of the cluster in `dir` with `disk_key`, or decrypts it if there is none. Blocks.
///
/// # Errors
/// Fails if a disk key is unavailable, or if the disk fails.
pub fn convert(dir: &Path, disk_key: Option<&DiskKey>) -> anyhow::Result<()> {
    let file = dir.join(UNREPLICATED_KEY);
    let converted = read(&file).and_then(|key| write(&file, &key, disk_key).map(drop));
    converted.with_context(|| format!("cannot change the encryption of {}", file.display()))
}

/// If the cluster in `dir` has a key, returns the directory for its data key, which may not exist.
pub(crate) fn disk(dir: &Path) -> Option<PathBuf> {
    let file = dir.join(UNREPLICATED_KEY);
    fs::may_exist(&file).then(|| data_key_dir(&file))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

    fn new_disk_key(path: PathBuf) -> DiskKey {
        std::fs::write(&path, MasterKey::generate()).unwrap();
        DiskKey::File(path)
    }

    #[test]
    fn an_encrypted_key_opens_only_with_its_disk_key() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(UNREPLICATED_KEY);
        let own = new_disk_key(dir.path().join("own"));
        let other = new_disk_key(dir.path().join("other"));
        std::fs::write(&file, KEY).unwrap();

        convert(dir.path(), Some(&own)).unwrap();
        let stored = std::fs::read(&file).unwrap();
        assert!(!String::from_utf8_lossy(&stored).contains(KEY));
        assert!(format!("{:#}", read(&file).unwrap_err()).contains("pass --disk-key"));
        assert!(open(&file, Some(&other)).is_err());

        let _access = open(&file, Some(&own)).unwrap();
        assert_eq!(read(&file).unwrap(), KEY);
        convert(dir.path(), None).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), KEY);
        assert!(!data_key_dir(&file).exists());
    }
}
