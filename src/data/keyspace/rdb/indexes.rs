//! The definitions of search indexes in an RDB file.
//!
//! Redis and Valkey keep theirs in private formats, which Pontoon only recognizes. A full copy from
//! Pontoon has one auxiliary field for each index or alias, which other servers ignore. Its value
//! is a RESP array of the database number and the command that creates the definition.
//!
//! Invariant: [`parse_field`] returns no command other than FT.CREATE and FT.ALIASADD.

use pontoon_resp::number::parse_u64;
use pontoon_resp::{parse_value, put_request};

use super::kind;
use super::output::put_string;

/// The name of Pontoon's auxiliary field.
pub const FIELD: &[u8] = b"pontoon-index";

/// The longest field that is parsed. The largest valid definition fits in it.
const FIELD_LEN_MAX: usize = 2 << 20;

/// Whether the auxiliary data of this module type holds the indexes of Redis or Valkey.
pub fn is_search_module(type_name: &str) -> bool {
    matches!(type_name, "ft_index0" | "Vk-Search")
}

/// Appends the auxiliary field for a command that creates an index or alias in database `db`.
pub fn put_field(out: &mut Vec<u8>, db: u32, mut command: Vec<Vec<u8>>) {
    let mut value = Vec::new();
    command.insert(0, db.to_string().into_bytes());
    put_request(&mut value, &command);

    out.push(kind::AUX);
    put_string(out, FIELD);
    put_string(out, &value);
}

/// Returns the database and the command in a field's value, or `None` if the value is invalid.
pub fn parse_field(value: &[u8]) -> Option<(u32, Vec<Vec<u8>>)> {
    if value.len() > FIELD_LEN_MAX {
        return None;
    }

    let (array, _) = parse_value(value).ok()??;
    let (db, words) = array.as_slice()?.split_first()?;
    let db = u32::try_from(parse_u64(db.as_bytes()?)?).ok()?;
    let words = words.iter().map(|word| word.as_bytes().map(<[u8]>::to_vec));
    let command = words.collect::<Option<Vec<_>>>()?;

    let is_definition = matches!(&command.first()?[..], b"FT.CREATE" | b"FT.ALIASADD");
    is_definition.then_some((db, command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_can_only_create_a_definition() {
        for (words, db) in [
            (["3", "FT.CREATE", "index"], Some(3)),
            (["-1", "FT.CREATE", "index"], None),
            (["0", "DEL", "key"], None),
        ] {
            let mut value = Vec::new();
            put_request(&mut value, &words);
            assert_eq!(parse_field(&value).map(|(db, _)| db), db);
        }
    }
}
