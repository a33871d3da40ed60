//! The content of a backup file after decryption.
//!
//! A full backup is a sequence of files, each with its name length (u16), name, length (u64) and
//! bytes. A log file is a sequence of entries, each with its term and index (u64), kind (u8),
//! length (u32) and body. Integers are big-endian, and there is no end marker.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use pontoon_common::bulk_writer::BulkWriter;
use pontoon_common::limits;
use pontoon_disk_key::file::Writer;
use pontoon_wal::{Entry, Id};

/// The size of the writes to a file that is being unpacked.
const WRITE_LEN: usize = 256 << 10;

/// Writes the header of one file in a full backup. The file's content must follow.
pub fn file_head(name: &str, len: u64, out: &mut impl Write) -> io::Result<()> {
    let name_len = u16::try_from(name.len()).map_err(io::Error::other)?;
    out.write_all(&name_len.to_be_bytes())?;
    out.write_all(name.as_bytes())?;
    out.write_all(&len.to_be_bytes())
}

/// Writes one log entry, in the format that [`read_entry`] reads.
pub fn entry(entry: &Entry, out: &mut impl Write) -> io::Result<()> {
    out.write_all(&entry.id.term.to_be_bytes())?;
    out.write_all(&entry.id.index.to_be_bytes())?;
    out.write_all(&[entry.kind])?;
    let len = u32::try_from(entry.body.len()).map_err(io::Error::other)?;
    out.write_all(&len.to_be_bytes())?;
    out.write_all(&entry.body)
}

/// Fills `buf`. Returns false if the input ends before the first byte.
fn fill(input: &mut (impl Read + ?Sized), buf: &mut [u8]) -> io::Result<bool> {
    let mut filled = 0;
    while filled < buf.len() {
        match input.read(&mut buf[filled..])? {
            0 if filled == 0 => return Ok(false),
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => filled += n,
        }
    }
    Ok(true)
}

/// Reads the next entry; `None` at the end of the input.
pub fn read_entry(input: &mut (impl Read + ?Sized)) -> io::Result<Option<Entry>> {
    let mut head = [0; 21];
    if !fill(input, &mut head)? {
        return Ok(None);
    }

    let number = |at: usize| u64::from_be_bytes(head[at..at + 8].try_into().unwrap_or_default());
    let len = u32::from_be_bytes(head[17..21].try_into().unwrap_or_default()) as usize;
    if len > limits::ENTRY_LEN_MAX {
        return Err(io::Error::other(format!(
            "a log entry of {len} bytes exceeds the size limit"
        )));
    }

    let mut body = vec![0; len];
    input.read_exact(&mut body)?;
    Ok(Some(Entry {
        id: Id {
            term: number(0),
            index: number(8),
        },
        kind: head[16],
        body: body.into(),
    }))
}

/// Writes the files of a full backup into the new directory `dir`, and syncs them.
pub fn unpack(input: &mut (impl Read + ?Sized), dir: &Path) -> io::Result<()> {
    std::fs::create_dir(dir)?;
    each_file(input, |name, len, content| {
        super::scratch::check_room(dir, len)?;
        let path = dir.join(name);
        let mut file = Writer::new(&path, File::create_new(&path)?, BulkWriter::new)?;
        io::copy(&mut BufReader::with_capacity(WRITE_LEN, content), &mut file)?;
        file.get_ref().sync_all()
    })?;
    File::open(dir)?.sync_all()
}

/// Passes the name, length and content of each file of a full backup to `read`.
pub fn each_file(
    input: &mut (impl Read + ?Sized),
    mut read: impl FnMut(String, u64, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let mut name_len = [0; 2];
    let mut files = 0;
    while fill(input, &mut name_len)? {
        files += 1;
        let mut name = vec![0; u16::from_be_bytes(name_len).into()];
        input.read_exact(&mut name)?;

        let is_allowed = |b: &u8| b.is_ascii_alphanumeric() || b"._-".contains(b);
        let name = String::from_utf8(name).map_err(io::Error::other)?;
        if name.is_empty() || name.starts_with('.') || !name.bytes().all(|b| is_allowed(&b)) {
            return Err(io::Error::other(format!(
                "invalid file name {name:?} in a full backup"
            )));
        }
        if files > limits::SNAPSHOT_FILES_MAX {
            return Err(io::Error::other("too many files in a full backup"));
        }

        let mut len = [0; 8];
        input.read_exact(&mut len)?;
        let len = u64::from_be_bytes(len);
        let mut content = input.take(len);
        read(name, len, &mut content)?;
        if content.limit() > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_truncation_is_detected() {
        let entry_at = |index| Entry {
            id: Id { term: 3, index },
            kind: 1,
            body: vec![index as u8; index as usize].into(),
        };
        let mut bytes = Vec::new();
        (0..5).for_each(|i| entry(&entry_at(i), &mut bytes).unwrap());

        let mut input = &bytes[..];
        for i in 0..5 {
            assert_eq!(read_entry(&mut input).unwrap(), Some(entry_at(i)));
        }
        assert_eq!(read_entry(&mut input).unwrap(), None);
        assert!(read_entry(&mut &bytes[..30]).is_ok());
        assert!(read_entry(&mut &bytes[21..40]).is_err());
    }

    #[test]
    fn files_stay_within_their_directory() {
        let dir = tempfile::tempdir().unwrap();
        let packed = |name: &str| {
            let mut bytes = Vec::new();
            file_head(name, 3, &mut bytes).unwrap();
            bytes.extend(b"abc");
            bytes
        };

        unpack(&mut &packed("000001.sst")[..], &dir.path().join("a")).unwrap();
        assert_eq!(
            std::fs::read(dir.path().join("a/000001.sst")).unwrap(),
            b"abc"
        );

        for (i, name) in ["../x", "", ".x", "a/b"].into_iter().enumerate() {
            let to = dir.path().join(format!("b{i}"));
            assert!(unpack(&mut &packed(name)[..], &to).is_err(), "{name:?}");
        }

        let truncated = &packed("x")[..10];
        assert!(unpack(&mut &truncated[..], &dir.path().join("c")).is_err());
    }
}
