//! The rows of the built-in modules' commands: Bloom filters, search and JSON.
//!
//! `CommandId` is a released enum, so these rows all have the ID of MODULE, which never runs without
//! a subcommand. Code that keeps something for each command tells them apart by [`row`].

use super::data::{one, range};
use super::key::*;
use super::{COUNT, Categories, CommandId, Flags, Group, SPECS, Spec, derive};

/// A built-in module. The name and version are those of the Redis module that it stands in for,
/// because clients check them.
pub struct Module {
    pub name: &'static str,
    pub version: u32,
    pub category: Categories,
}

pub const MODULES: [Module; 3] = [
    Module {
        name: "bf",
        version: 20800,
        category: Categories::BLOOM,
    },
    Module {
        name: "search",
        version: 21005,
        category: Categories::SEARCH,
    },
    Module {
        name: "ReJSON",
        version: 20800,
        category: Categories::JSON,
    },
];

/// The number of commands and subcommands, including those of modules.
pub const ROWS: usize = COUNT + TABLE.len();

static MODULE_SPECS: [Spec; TABLE.len()] = TABLE;

/// Every command and subcommand, in the order of [`row`].
pub fn all() -> impl Iterator<Item = &'static Spec> {
    SPECS.iter().chain(&MODULE_SPECS)
}

/// Returns a command's unique number, below [`ROWS`]. Outside modules, that is its ID.
#[inline]
pub fn row(spec: &Spec) -> usize {
    position(spec).map_or(spec.id as usize, |position| COUNT + position)
}

#[inline]
pub(super) fn at(row: usize) -> &'static Spec {
    SPECS.get(row).unwrap_or_else(|| &MODULE_SPECS[row - COUNT])
}

/// Returns the module that provides a command.
pub fn module_of(spec: &Spec) -> Option<&'static Module> {
    let provides = |module: &&Module| spec.categories.contains(module.category);
    MODULES.iter().find(provides)
}

/// Returns the index of `spec` among the modules' rows, from its address.
#[inline]
pub(super) fn position(spec: &Spec) -> Option<usize> {
    let start = MODULE_SPECS.as_ptr().addr();
    let offset = std::ptr::from_ref(spec).addr().wrapping_sub(start);
    (offset < size_of_val(&MODULE_SPECS)).then(|| offset / size_of::<Spec>())
}

/// The columns are: name, arity, flags, ACL categories, key specs, summary and syntax.
macro_rules! table {
    ($($name:literal $arity:literal [$($flag:ident)*] [$($category:ident)*] [$($key:expr)?]
        $summary:literal $syntax:literal;)*) => {
        pub(super) const TABLE: [Spec; [$($name),*].len()] = [$({
            const SPEC: Spec = Spec {
                id: CommandId::Module,
                full_name: $name,
                container: None,
                arity: $arity,
                group: Group::Generic,
                since: "8.0.0",
                flags: Flags(0 $(| Flags::$flag.0)*),
                categories: Categories(0 $(| Categories::$category.0)*),
                tips: &[],
                key_specs: &[$($key)?],
                first_key: 0,
                last_key: 0,
                key_step: 0,
            };
            derive(SPEC)
        },)*];

        pub(super) static DOCS: &[(&str, &str, &str)] = &[$(($name, $summary, $syntax),)*];
    };
}

table! {
    "bf.add" 3 [WRITE DENYOOM] [BLOOM] [one(1, RW | ACCESS | UPDATE)]
        "Adds an item to a Bloom filter, which is created if necessary."
        "key item";
    "bf.card" 2 [READONLY FAST] [BLOOM] [one(1, RO | ACCESS)]
        "Returns the number of items that were added to a Bloom filter."
        "key";
    "bf.debug" 2 [READONLY] [BLOOM] [one(1, RO | ACCESS)]
        "Describes the layers of a Bloom filter."
        "key";
    "bf.exists" 3 [READONLY FAST] [BLOOM] [one(1, RO | ACCESS)]
        "Returns whether a Bloom filter may contain an item."
        "key item";
    "bf.info" -2 [READONLY FAST] [BLOOM] [one(1, RO | ACCESS)]
        "Returns the capacity and size of a Bloom filter."
        "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]";
    "bf.insert" -4 [WRITE DENYOOM] [BLOOM] [one(1, RW | ACCESS | UPDATE)]
        "Adds items to a Bloom filter, with the options to create it."
        "key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION expansion:integer] \
         [NOCREATE] [NONSCALING] ITEMS item...";
    "bf.loadchunk" 4 [WRITE DENYOOM] [BLOOM] [one(1, RW | ACCESS | UPDATE)]
        "Restores a part of a Bloom filter from BF.SCANDUMP."
        "key cursor data";
    "bf.madd" -3 [WRITE DENYOOM] [BLOOM] [one(1, RW | ACCESS | UPDATE)]
        "Adds several items to a Bloom filter."
        "key item...";
    "bf.mexists" -3 [READONLY] [BLOOM] [one(1, RO | ACCESS)]
        "Returns whether a Bloom filter may contain each item."
        "key item...";
    "bf.reserve" -4 [WRITE DENYOOM] [BLOOM] [one(1, RW | ACCESS | UPDATE)]
        "Creates an empty Bloom filter."
        "key error:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]";
    "bf.scandump" 3 [READONLY] [BLOOM] [one(1, RO | ACCESS)]
        "Returns the next part of a Bloom filter, for BF.LOADCHUNK."
        "key cursor";
    "ft._list" 1 [READONLY] [SEARCH] []
        "Lists the indexes of the selected database."
        "";
    "ft.aggregate" -3 [READONLY] [SEARCH] []
        "Groups, computes and sorts the results of a query."
        "index:string query [step...]";
    "ft.aliasadd" 3 [WRITE DENYOOM] [SEARCH] []
        "Gives an index another name."
        "alias index:string";
    "ft.aliasdel" 2 [WRITE] [SEARCH] []
        "Removes an alias."
        "alias";
    "ft.aliasupdate" 3 [WRITE DENYOOM] [SEARCH] []
        "Creates an alias, or moves it to another index."
        "alias index:string";
    "ft.alter" -5 [WRITE DENYOOM] [SEARCH] []
        "Adds fields to an index."
        "index:string SCHEMA ADD field...";
    "ft.create" -3 [WRITE DENYOOM] [SEARCH] []
        "Creates an index over hashes or JSON documents."
        "index:string [ON (HASH | JSON)] [PREFIX (count prefix...)] [option...] SCHEMA field...";
    "ft.drop" -2 [WRITE DEPRECATED] [SEARCH DANGEROUS] []
        "Deletes an index and its documents."
        "index:string [KEEPDOCS]";
    "ft.dropindex" -2 [WRITE] [SEARCH DANGEROUS] []
        "Deletes an index, and with DD also its documents."
        "index:string [DD]";
    "ft.info" 2 [READONLY] [SEARCH] []
        "Returns the definition and statistics of an index."
        "index:string";
    "ft.search" -3 [READONLY] [SEARCH] []
        "Returns the documents that match a query."
        "index:string query [NOCONTENT] [WITHSCORES] [RETURN (count field...)] \
         [SORTBY (field [ASC | DESC])] [LIMIT (offset count)] [PARAMS (count parameter...)] \
         [TIMEOUT milliseconds] [DIALECT version]";
    "ft.tagvals" 3 [READONLY] [SEARCH] []
        "Lists the distinct values of a TAG field."
        "index:string field";
    "json.arrappend" -3 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Appends values to arrays."
        "key path value...";
    "json.arrindex" -4 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Returns the first position of a value in arrays."
        "key path value [start [stop]]";
    "json.arrinsert" -5 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Inserts values into arrays."
        "key path index value...";
    "json.arrlen" -2 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Returns the lengths of arrays."
        "key [path]";
    "json.arrpop" -2 [WRITE] [JSON] [one(1, RW | ACCESS | DELETE)]
        "Removes and returns an element of arrays."
        "key [path [index]]";
    "json.arrtrim" 5 [WRITE] [JSON] [one(1, RW | ACCESS | DELETE)]
        "Keeps only a range of arrays."
        "key path start stop";
    "json.clear" -2 [WRITE] [JSON] [one(1, RW | ACCESS | DELETE)]
        "Empties arrays and objects, and sets numbers to zero."
        "key [path]";
    "json.debug" -2 [READONLY] [JSON] [one(2, RO | ACCESS)]
        "Returns the memory usage of JSON values."
        "(MEMORY (key [path]) | HELP)";
    "json.del" -2 [WRITE] [JSON] [one(1, RW | ACCESS | DELETE)]
        "Deletes JSON values."
        "key [path]";
    "json.forget" -2 [WRITE] [JSON] [one(1, RW | ACCESS | DELETE)]
        "Deletes JSON values, like JSON.DEL."
        "key [path]";
    "json.get" -2 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Returns JSON values as text."
        "key [INDENT indent] [NEWLINE newline] [SPACE space] [path...]";
    "json.merge" -4 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Applies a JSON merge patch."
        "key path value";
    "json.mget" -3 [READONLY] [JSON] [range(1, -2, 1, RO | ACCESS)]
        "Returns the values at one path in several documents."
        "key... path";
    "json.mset" -4 [WRITE DENYOOM] [JSON] [range(1, -1, 3, RW | ACCESS | UPDATE)]
        "Sets several JSON values atomically."
        "(key path value)...";
    "json.numincrby" 4 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Adds to numbers."
        "key path value:double";
    "json.nummultby" 4 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Multiplies numbers."
        "key path value:double";
    "json.numpowby" 4 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Raises numbers to a power."
        "key path value:double";
    "json.objkeys" -2 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Lists the member names of objects."
        "key [path]";
    "json.objlen" -2 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Returns the number of members of objects."
        "key [path]";
    "json.resp" -2 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Returns JSON values as nested replies."
        "key [path]";
    "json.set" -4 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Creates a JSON document, or sets values in it."
        "key path value [NX | XX]";
    "json.strappend" -3 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Appends to JSON strings."
        "key [path] value";
    "json.strlen" -2 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Returns the lengths of JSON strings."
        "key [path]";
    "json.toggle" -2 [WRITE DENYOOM] [JSON] [one(1, RW | ACCESS | UPDATE)]
        "Inverts booleans."
        "key path";
    "json.type" -2 [READONLY] [JSON] [one(1, RO | ACCESS)]
        "Returns the types of JSON values."
        "key [path]";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::{arguments, by_name};

    #[test]
    fn every_command_has_its_own_row() {
        assert!(all().map(row).eq(0..ROWS));
        for spec in &MODULE_SPECS {
            let found = by_name(spec.full_name.to_uppercase().as_bytes());
            assert_eq!(found.map(row), Some(row(spec)));
            assert!(spec.subcommands().is_empty());
            assert!(arguments::parse(spec.docs().2).is_some(), "{spec:?}");
        }
    }

    #[test]
    fn the_rows_are_the_commands_that_the_modules_implement() {
        let of_values = pontoon_bloom::COMMANDS.iter().chain(pontoon_json::COMMANDS);
        let mut names: Vec<_> = of_values.map(|(name, _)| *name).collect();
        names.extend(pontoon_search::COMMANDS.iter().map(|(name, _)| *name));
        names.sort_unstable();

        assert_eq!(names, TABLE.map(|spec| spec.full_name));
    }
}
