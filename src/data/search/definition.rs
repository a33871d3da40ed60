//! The replicated rows that define indexes and aliases.
//!
//! A row's name is `i` and the name of an index, or `a` and the name of an alias. Its value is a
//! version byte and a list of arguments, each preceded by its length in four little-endian bytes.
//! They are the arguments that follow the name in FT.CREATE or FT.ALIASADD.
//!
//! Invariant: rows are stored forever, so a list that was valid in version 1 keeps its meaning.

use pontoon_module::Args;

const VERSION: u8 = 1;
/// The same format, for an index whose HNSW fields keep 8-bit copies of their vectors. An index of
/// version 1 never gets them, because it may have no room to grow.
pub(crate) const QUANTIZED_VERSION: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Index,
    Alias,
}

impl Kind {
    pub(crate) fn row_name(self, name: &[u8]) -> Vec<u8> {
        match self {
            Kind::Index => [b"i", name].concat(),
            Kind::Alias => [b"a", name].concat(),
        }
    }
}

pub(crate) struct Definition<'a> {
    pub(crate) kind: Kind,
    pub(crate) name: &'a [u8],
    pub(crate) arguments: Vec<&'a [u8]>,
}

impl<'a> Definition<'a> {
    pub(crate) fn decode(row_name: &'a [u8], value: &'a [u8]) -> Option<Definition<'a>> {
        let (kind, name) = match row_name.split_first()? {
            (b'i', name) => (Kind::Index, name),
            (b'a', name) => (Kind::Alias, name),
            _ => return None,
        };
        Some(Definition {
            kind,
            name,
            arguments: decode(value)?,
        })
    }
}

pub(crate) fn encode(arguments: Args<'_>) -> Vec<u8> {
    let mut value = vec![VERSION];
    for argument in arguments {
        value.extend((argument.len() as u32).to_le_bytes());
        value.extend_from_slice(argument);
    }
    value
}

pub(crate) fn decode(value: &[u8]) -> Option<Vec<&[u8]>> {
    let (&(VERSION | QUANTIZED_VERSION), mut rest) = value.split_first()? else {
        return None;
    };

    let mut arguments = Vec::new();
    while !rest.is_empty() {
        let len = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
        arguments.push(rest.split_off(..len as usize)?);
    }
    Some(arguments)
}

/// Returns the FT.CREATE and FT.ALIASADD commands that recreate the rows, in a valid order.
pub fn creation_commands(definitions: &[(&[u8], &[u8])]) -> Vec<Vec<Vec<u8>>> {
    let mut definitions: Vec<_> = definitions
        .iter()
        .filter_map(|(name, value)| Definition::decode(name, value))
        .collect();
    definitions.sort_by_key(|definition| (definition.kind, definition.name));

    let command = |definition: Definition<'_>| {
        let command: &[u8] = match definition.kind {
            Kind::Index => b"FT.CREATE",
            Kind::Alias => b"FT.ALIASADD",
        };
        [command, definition.name]
            .into_iter()
            .chain(definition.arguments)
            .map(<[u8]>::to_vec)
            .collect()
    };
    definitions.into_iter().map(command).collect()
}
