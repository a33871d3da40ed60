//! The auxiliary records of modules, which hold a module's data that belongs to no key.
//!
//! Before Redis 7.2 a module could not omit its record, and RediSearch 2.x never does. So every
//! Redis Stack writes records that hold nothing.
//!
//! Invariant: a record counts as empty only if it has no field, or its module's format is known.

use std::io::Read;

use super::Error;
use super::input::Input;
use super::module::{self, tag};

/// The module type under which RediSearch saves the dictionaries of FT.DICTADD.
pub const DICTIONARIES: &str = "scdtype00";

/// The fields of a record, counted by kind.
#[derive(Default)]
struct Fields {
    zeros: u64,
    /// Unsigned numbers other than zero.
    counts: u64,
    strings: u64,
    others: u64,
}

impl Fields {
    fn read<R: Read>(input: &mut Input<R>) -> Result<Fields, Error> {
        let mut fields = Fields::default();
        loop {
            match input.count()? {
                tag::END => return Ok(fields),
                tag::UNSIGNED if input.count()? == 0 => fields.zeros += 1,
                tag::UNSIGNED => fields.counts += 1,
                tag::STRING => {
                    input.skip_string()?;
                    fields.strings += 1;
                }
                other => {
                    module::skip_field(input, other)?;
                    fields.others += 1;
                }
            }
        }
    }

    fn is_empty_record(&self, type_name: &str) -> bool {
        match (
            type_name,
            self.zeros,
            self.counts,
            self.strings,
            self.others,
        ) {
            (_, 0, 0, 0, 0) => true,
            // The number of RediSearch's indexes, of its dictionaries and of RedisGears' libraries,
            // and RedisGraph's placeholder.
            ("ft_index0" | DICTIONARIES | "GearsType" | "graphdata", 1, 0, 0, 0) => true,
            // The number of dictionaries, and then the name and the number of words of each.
            (DICTIONARIES, sizes, 1, names, 0) => names > 0 && sizes == names,
            _ => false,
        }
    }
}

/// Skips a record after its opcode. Returns the name of its module type, unless it holds nothing.
pub(super) fn skip<R: Read>(input: &mut Input<R>) -> Result<Option<String>, Error> {
    let name = module::name(input.count()?);
    // Skip the load phase (before or after the keys), stored as an opcode and a number.
    input.skip_counts(2)?;

    let is_empty = Fields::read(input)?.is_empty_record(&name);
    Ok((!is_empty).then_some(name))
}
