//! Tests of key files, directories and encrypted files.

mod key_changes;

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::file::{Cipher, HEADER_LEN, Reader, Writer, content_len};
use super::*;

const A: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const B: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";

fn source(keys: &[&str]) -> Source {
    Source::Command(format!("printf '%s\\n' {}", keys.join(" ")))
}

fn id(key: &str) -> String {
    Keys::parse(key).unwrap().current().id()
}

/// Unlocks `dir` as a starting node does, and returns its data key.
fn start(dir: &Path, keys: &[&str]) -> Result<DataKey, Error> {
    let _unlocked = unlock(dir, Some(&source(keys)))?;
    Ok(key_for(dir).unwrap().unwrap())
}

fn add_data(dir: &Path) {
    fs::create_dir_all(dir.join("log")).unwrap();
    fs::write(dir.join("log/lock"), "").unwrap();
}

#[test]
fn a_key_file_is_read_as_people_write_it() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("key");
    let text = format!("\u{feff}# new\r\n {} \r\n\r\n{B}", A.to_uppercase());
    fs::write(&path, text).unwrap();
    assert_eq!(Source::File(path).read().unwrap().ids(), [id(A), id(B)]);

    let error = |text: &str| Keys::parse(text).unwrap_err();
    assert_eq!(error("\n# none\n"), ParseError::Empty);
    assert_eq!(error(&format!("{A}\n{}", &B[1..])), ParseError::Line(2));
    assert_eq!(error(&format!("{A}\n").repeat(65)), ParseError::TooMany(64));
    assert!(Keys::parse(&MasterKey::generate()).is_ok());
}

#[test]
fn errors_show_neither_the_command_nor_its_output() {
    for command in [
        format!("echo {A}; exit 3"),
        format!("echo {A}0"),
        format!("yes {A}"),
    ] {
        let error = Source::Command(command).read().unwrap_err();
        assert!(is_key_error(&error));
        assert!(!format!("{error} {error:?}").contains(A), "{error}");
    }
}

#[test]
fn a_command_that_hangs_is_stopped() {
    for command in ["sleep 60", "exec >&-; sleep 60"] {
        let started = Instant::now();
        let error = source::run(command, Duration::from_millis(100)).unwrap_err();
        assert!(error.to_string().contains("did not finish"), "{error}");
        assert!(started.elapsed() < Duration::from_secs(30));
    }
}

/// The values come from another implementation of HKDF, AES-GCM and AES-CTR.
#[test]
fn the_stored_formats_are_stable() {
    assert_eq!(id(A), "c60f91494ae4541b");

    let dir = TempDir::new().unwrap();
    let wrapped = "0000000000000000000000009f8ab394298578f85dc6bf6092364434d03e\
                   9ad005d48ea8fd154a48270f9525a8f376077ced1ab266c11d619b2ccffa";
    let line = format!("pontoon-data-key-1 {} {wrapped}\n", id(A));
    fs::write(dir.path().join(DATA_KEY_FILE), line).unwrap();
    let key = start(dir.path(), &[A]).unwrap();
    assert_eq!(key.0, [7; 32]);
    assert_eq!(key.check_value(), 0x916a1de95a288aaf);

    let mut bytes = *b"a value in a file";
    Cipher::new(&key, &[1; HEADER_LEN]).apply((1 << 36) + 5, &mut bytes);
    assert_eq!(hex::encode(bytes), "6aa50fd3a5ba55ea99bf940b501e7c1090");

    let record = "969f5cd01077696cae70f8fa39bbdd5e9fc0\
                  020202020202020202020202020202020900000000000000";
    let mut record = hex::decode(record).unwrap();
    assert_eq!(record::Opener::new(&key).open(b"id", &mut record), Some(2));
    assert_eq!(&record[..2], b"hi");
}

#[test]
fn a_missing_or_wrong_key_is_named_and_changes_nothing() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path();
    let key = start(dir, &[A]).unwrap();
    add_data(dir);
    let file = fs::read(dir.join(DATA_KEY_FILE)).unwrap();

    let missing = unlock(dir, None).unwrap_err();
    assert!(matches!(&missing, Error::Missing { key_id, .. } if *key_id == id(A)));
    assert!(matches!(start(dir, &[B]), Err(Error::Wrong { .. })));
    assert!(matches!(
        check(dir, Some(&source(&[B]))),
        Err(Error::Wrong { .. })
    ));
    let absent = Source::File(dir.join("absent"));
    assert!(matches!(
        unlock(dir, Some(&absent)),
        Err(Error::Unavailable { .. })
    ));
    let locked = key_for(&dir.join("log")).unwrap_err();
    assert_eq!(locked.to_string(), missing.to_string());

    assert_eq!(fs::read(dir.join(DATA_KEY_FILE)).unwrap(), file);
    assert_eq!(start(dir, &[A]).unwrap(), key);
}

#[test]
fn unencrypted_data_gets_no_key() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path();
    add_data(dir);

    assert!(matches!(start(dir, &[A]), Err(Error::Unencrypted { .. })));
    assert!(matches!(
        check(dir, Some(&source(&[A]))),
        Err(Error::Unencrypted { .. })
    ));
    assert!(
        !unlock_existing(dir, Some(&source(&[A])))
            .unwrap()
            .is_encrypted()
    );
    assert_eq!(key_id_of(dir).unwrap(), None);
}

#[test]
fn a_changed_data_key_file_never_yields_another_key() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path();
    let key = start(dir, &[A]).unwrap();
    let keys = Keys::parse(A).unwrap();
    let intact = fs::read(dir.join(DATA_KEY_FILE)).unwrap();

    for at in 0..intact.len() - 1 {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        for changed in [&flipped[..], &intact[..at]] {
            fs::write(dir.join(DATA_KEY_FILE), changed).unwrap();
            let ring = key_ring::KeyRing::read(dir).map(Option::unwrap);
            match ring.and_then(|mut ring| ring.open(dir, &keys)) {
                Ok(opened) => assert_eq!(opened, key, "byte {at}"),
                Err(error) => assert!(matches!(error, Error::Lost { .. }), "byte {at}: {error}"),
            }
        }
    }
}

#[test]
fn a_data_key_of_a_later_release_is_not_corruption() {
    let temp = TempDir::new().unwrap();
    fs::write(temp.path().join(DATA_KEY_FILE), "pontoon-data-key-2 00\n").unwrap();
    assert!(is_key_error(&start(temp.path(), &[A]).unwrap_err()));
}

#[test]
fn creation_survives_a_crash() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path();
    fs::write(dir.join("data-key.new"), "pontoon-da").unwrap();

    let key = start(dir, &[A]).unwrap();
    assert!(!dir.join("data-key.new").exists());
    assert_eq!(start(dir, &[A]).unwrap(), key);
}

#[test]
fn the_innermost_directory_decides() {
    let outer = Path::new("/nowhere/outer");
    let _outer = unlock_scratch(outer, true);
    let inner = unlock_scratch(&outer.join("inner"), false);

    assert_eq!(key_for(&outer.join("inner/file")).unwrap(), None);
    assert_eq!(key_for(Path::new("/nowhere/outer-2")).unwrap(), None);
    drop(inner);
    assert!(key_for(&outer.join("inner/file")).unwrap().is_some());
}

#[test]
fn files_are_appended_to_and_read_at_any_offset() {
    let content: Vec<u8> = b"marked".repeat(100_000);
    for is_encrypted in [false, true] {
        let dir = TempDir::new().unwrap();
        let _unlocked = unlock_scratch(dir.path(), is_encrypted);
        let write = |name: &str| {
            let path = dir.path().join(name);
            for part in content.chunks(400_001) {
                let file = File::options()
                    .create(true)
                    .read(true)
                    .append(true)
                    .open(&path);
                let mut writer = Writer::new(&path, file.unwrap(), |file| file).unwrap();
                writer.write_all(part).unwrap();
            }
            fs::read(path).unwrap()
        };

        let stored = write("a");
        assert_eq!(stored.windows(6).any(|w| w == b"marked"), !is_encrypted);
        assert_eq!(
            write("b")[HEADER_LEN..] == stored[HEADER_LEN..],
            !is_encrypted
        );

        let path = dir.path().join("a");
        assert_eq!(content_len(&path, stored.len() as u64).unwrap(), 600_000);
        let mut reader = Reader::open(&path).unwrap();
        let mut part = [0; 21];
        assert_eq!(reader.read_at(&mut part, 399_999).unwrap(), 21);
        assert_eq!(part, content[399_999..400_020]);

        let mut read = reader.read_chunk(1001).unwrap();
        read.extend(reader.read_chunk(7).unwrap());
        reader.read_to_end(&mut read).unwrap();
        assert!(read == content);
    }
}

#[test]
fn a_temporary_file_is_readable_only_through_its_handle() {
    let named = tempfile::NamedTempFile::new().unwrap();
    let file = TempFile::encrypted(named.reopen().unwrap());
    (&file).write_all(b"marked ").unwrap();
    // A write cannot overwrite earlier bytes.
    (&file).rewind().unwrap();
    (&file).write_all(b"value").unwrap();

    let mut read = String::new();
    (&file).rewind().unwrap();
    (&file).read_to_string(&mut read).unwrap();
    assert_eq!(read, "marked value");
    assert!(!fs::read(named.path()).unwrap().starts_with(b"marked"));
}
