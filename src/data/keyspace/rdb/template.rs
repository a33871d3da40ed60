//! The hash templates of Redis 8.10 (RDB version 15), which are read as ordinary hashes.
//!
//! A file lists the field names of each template once, before its keys. A hash then has only the
//! template's id and its own values, either as one listpack or as separate strings.
//!
//! Invariant: a decoded hash has exactly one value for each field of its template.

use std::collections::BTreeMap;
use std::io::Read;

use super::Error;
use super::budget::Growth;
use super::decode::{DUPLICATE_ELEMENT, MISSING_VALUE};
use super::input::Input;
use super::listpack;
use crate::types::view::parse_int;
use crate::types::{Hash, Limits};

/// The opcode that defines a template.
pub(super) const DEFINITION: u8 = 242;
/// The types of hashes that refer to a template.
pub(super) const HASH_LISTPACK: u8 = 30;
pub(super) const HASH_ARRAY: u8 = 32;

const INVALID_TEMPLATE: Error = Error::Corrupt("invalid hash template");

/// The field names of a file's templates, by id.
#[derive(Default)]
pub(super) struct Templates(BTreeMap<u64, Vec<Vec<u8>>>);

impl Templates {
    /// Reads a definition, whose opcode has just been read.
    pub(super) fn define<R: Read>(&mut self, input: &mut Input<R>) -> Result<(), Error> {
        let id = input.count()?;
        let mut fields = Vec::new();
        let mut growth = Growth::default();
        for _ in 0..input.count()? {
            let field = input.string()?;
            growth.add(field.len())?;
            fields.push(field);
        }

        if fields.is_empty() || self.0.insert(id, fields).is_some() {
            return Err(INVALID_TEMPLATE);
        }
        Ok(())
    }

    /// Reads a hash whose type byte, `kind`, and key have just been read.
    pub(super) fn read_hash<R: Read>(
        &self,
        input: &mut Input<R>,
        kind: u8,
        limits: &Limits,
    ) -> Result<Hash, Error> {
        let mut hash = Hash::new();
        let mut growth = Growth::default();
        let mut set = |field: &[u8], value: &[u8]| {
            growth.add(field.len() + value.len())?;
            match hash.set(field, value, limits) {
                Some(_) => Err(DUPLICATE_ELEMENT),
                None => Ok(()),
            }
        };

        if kind == HASH_ARRAY {
            for field in self.fields(input.count()?)? {
                set(field, &input.string()?)?;
            }
            return Ok(hash);
        }

        let blob = input.string()?;
        let mut entries = listpack::entries(&blob)?;
        let id = parse_int(&entries.next().ok_or(INVALID_TEMPLATE)??);
        for field in self.fields(id.ok_or(INVALID_TEMPLATE)?.cast_unsigned())? {
            set(field, &entries.next().ok_or(MISSING_VALUE)??)?;
        }
        match entries.next() {
            Some(_) => Err(INVALID_TEMPLATE),
            None => Ok(hash),
        }
    }

    fn fields(&self, id: u64) -> Result<&Vec<Vec<u8>>, Error> {
        self.0.get(&id).ok_or(INVALID_TEMPLATE)
    }
}
