//! Joins the data of a service's shards into one RDB file.
//!
//! A shard's file has a [`Preamble`], its databases, and a trailer. The joined file has one
//! preamble, the databases of all shards as they are, and a new trailer.
//!
//! Invariant: the file has each function library once, because a server refuses it otherwise.

use std::collections::BTreeMap;

use anyhow::ensure;

use pontoon_keyspace::rdb::input::Input;
use pontoon_keyspace::rdb::output::put_string;
use pontoon_keyspace::rdb::{Error, kind};

pub use pontoon_keyspace::rdb::crc64::extend as extend_checksum;

/// The length of a file's end marker and checksum, in bytes.
pub const TRAILER_LEN: u64 = 9;

/// Returns the name of a library, whose first line is like `#!lua name=mylib`.
pub fn library_name(code: &[u8]) -> Vec<u8> {
    let line = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let words = pontoon_resp::words(line).unwrap_or_default();
    let name = words.iter().find_map(|word| {
        let (key, name) = word.split_at_checked("name=".len())?;
        key.eq_ignore_ascii_case(b"name=").then_some(name)
    });
    name.unwrap_or(line).to_vec()
}

/// Explains a shard's error reply to `REPLCONF hold-writes`.
pub fn explain_refused_hold(error: &str) -> &str {
    if error.starts_with("ERR Unrecognized REPLCONF") {
        return "the service's release cannot stop its shards at one moment; upgrade the service, \
                or export one shard at a time";
    }
    error.trim_start_matches("ERR ")
}

/// The function libraries of several shards, by name. A cluster driver can load different ones.
#[derive(Default)]
pub struct Functions(BTreeMap<Vec<u8>, Vec<u8>>);

impl Functions {
    /// Adds a library, and returns whether it is new.
    ///
    /// # Errors
    /// Fails if the library is known with other code.
    pub fn add(&mut self, code: &[u8]) -> anyhow::Result<bool> {
        let name = library_name(code);
        let is_new = !self.0.contains_key(&name);
        let known = self.0.entry(name.clone()).or_insert_with(|| code.to_vec());
        ensure!(
            known.as_slice() == code,
            "the function library {} differs between the shards; load it on all of them with \
             FUNCTION LOAD REPLACE, or export each shard by itself",
            name.escape_ascii()
        );
        Ok(is_new)
    }

    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// Encodes the libraries as a file holds them.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for code in self.0.values() {
            bytes.push(kind::FUNCTION);
            put_string(&mut bytes, code);
        }
        bytes
    }
}

/// Everything before the first database of a shard's file.
#[derive(Default)]
pub struct Preamble {
    /// The encoded length, in bytes.
    pub len: usize,
    /// The format and its version, such as `REDIS0011`.
    magic: [u8; 9],
    /// The encoded auxiliary fields.
    fields: Vec<u8>,
    libraries: Vec<Vec<u8>>,
}

impl Preamble {
    /// Parses the start of a file. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// Fails if the bytes are not the start of a shard's file.
    pub fn parse(bytes: &[u8]) -> anyhow::Result<Option<Preamble>> {
        match Preamble::read(bytes) {
            Err(Error::Short) => Ok(None),
            read => Ok(Some(read?)),
        }
    }

    fn read(bytes: &[u8]) -> Result<Preamble, Error> {
        let mut input = Input::new(bytes);
        let mut preamble = Preamble {
            magic: input.array()?,
            ..Preamble::default()
        };

        loop {
            let start = input.taken() as usize;
            match input.byte()? {
                kind::AUX => {
                    input.string()?;
                    input.string()?;
                    preamble
                        .fields
                        .extend(&bytes[start..input.taken() as usize]);
                }
                kind::FUNCTION => preamble.libraries.push(input.string()?),
                _ => {
                    preamble.len = start;
                    return Ok(preamble);
                }
            }
        }
    }

    /// Encodes the preamble of the joined file. It gets the newest of the shards' formats, because
    /// that of Redis 7.4 only adds to that of Redis 7.2. The auxiliary fields are those of shard 0,
    /// because the other shards' copies of the index definitions can be outdated.
    ///
    /// # Errors
    /// Fails if the shards have different libraries of one name.
    pub fn join(parts: &[&Preamble]) -> anyhow::Result<Vec<u8>> {
        let mut functions = Functions::default();
        for code in parts.iter().flat_map(|part| &part.libraries) {
            functions.add(code)?;
        }

        let mut bytes: Vec<u8> = Vec::new();
        if let Some(newest) = parts.iter().map(|part| part.magic).max() {
            bytes.extend(newest);
            bytes.extend(&parts[0].fields);
        }
        bytes.extend(functions.encode());

        Ok(bytes)
    }
}

/// Returns the end of a file whose bytes so far have this checksum.
pub fn trailer(checksum: u64) -> Vec<u8> {
    let mut bytes = vec![kind::EOF];
    let checksum = extend_checksum(checksum, &bytes);
    bytes.extend(checksum.to_le_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use pontoon_keyspace::rdb::{Dialect, Item, Reader, Writer};
    use pontoon_keyspace::types::Limits;

    use super::*;

    fn shard_file(dialect: Dialect, library: &str, key: Option<(u32, &str)>) -> Vec<u8> {
        let mut functions = Functions::default();
        functions.add(library.as_bytes()).unwrap();

        let mut writer = Writer::with_dialect(Vec::new(), dialect, &[("ctime", "7")]).unwrap();
        writer.functions(&functions.encode()).unwrap();
        if let Some((db, key)) = key {
            writer.database(db, 1, 1).unwrap();
            writer
                .key_opened(db, key.as_bytes(), b"\0\x01v", 9)
                .unwrap();
        }
        writer.finish().unwrap()
    }

    #[test]
    fn a_joined_file_has_all_keys_and_each_library_once() {
        let files = [
            shard_file(Dialect::Redis72, "#!lua name=x", Some((1, "a"))),
            shard_file(Dialect::Redis74, "#!lua name=x", Some((0, "b"))),
            shard_file(Dialect::Redis72, "#!lua name=y", None),
        ];
        let preambles = files
            .each_ref()
            .map(|file| Preamble::parse(file).unwrap().unwrap());
        for len in 0..=preambles[0].len {
            assert!(Preamble::parse(&files[0][..len]).unwrap().is_none());
        }

        let mut joined = Preamble::join(&preambles.each_ref()).unwrap();
        for (file, preamble) in files.iter().zip(&preambles) {
            joined.extend(&file[preamble.len..file.len() - TRAILER_LEN as usize]);
        }
        joined.extend(trailer(extend_checksum(0, &joined)));

        let mut reader = Reader::new(&joined[..], Limits::default()).unwrap();
        let mut names: Vec<u8> = Vec::new();
        while let Some(item) = reader.next_item().unwrap() {
            match item {
                Item::Function(code) => names.extend(library_name(&code)),
                Item::Key(key) if key.expire_at == 9 => {
                    names.push(b'0' + key.db as u8);
                    names.extend(key.key);
                }
                _ => {}
            }
        }
        assert_eq!(names, b"xy1a0b");
        assert_eq!(reader.version(), 12);
    }

    #[test]
    fn different_libraries_of_one_name_are_refused() {
        let mut functions = Functions::default();
        functions.add(b"#!lua name=x\nold").unwrap();
        let error = functions.add(b"#!lua name=x\nnew").unwrap_err();
        assert!(error.to_string().contains("library x differs"), "{error}");
    }
}
