//! The commands that create, change and drop indexes and aliases.
//!
//! Invariants: a handler validates before it writes, and changes only rows, never the catalog. An
//! alias names an existing index, and no name is both an index and an alias. Every command here
//! needs write access to the indexed keys, because it changes what other users find.

use std::sync::Arc;

use pontoon_module::{Args, Error, command};
use pontoon_resp::ReplyBuffer;

use super::{check_access, exactly, hidden_in_slices, split, with_entry, writer};
use crate::arguments;
use crate::budget::Budget;
use crate::catalog::{Entry, UNKNOWN_INDEX};
use crate::commands::Command;
use crate::definition::{self, Kind};
use crate::host::UNFINISHED;
use crate::index::Index;
use crate::limits::{self, ALIASES_MAX, INDEXES_MAX, NAME_LEN_MAX};
use crate::schema::Schema;
use crate::{Catalog, Host, Writer};

/// The documents that one slice of FT.DROPINDEX DD deletes, besides those that other clients have
/// added since the last slice, and the most that it deletes with them.
const DELETIONS_PER_SLICE: usize = 32;
const DELETIONS_PER_SLICE_MAX: usize = 4096;

pub(super) const FT_CREATE: Command = command! {
    name: "ft.create",
    summary: "Creates an index over hashes or JSON documents.",
    arguments: "index:string [ON (HASH | JSON)] [PREFIX (count prefix...)] [option...] SCHEMA \
        field...",
    arity: -3,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    run: create,
};

pub(super) fn create(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let host = writer(host);
    let ([name], options) = split("ft.create", args)?;
    if catalog.find(name).is_ok() {
        return Err(Error::new("Index already exists"));
    }
    limits::check(name.len(), NAME_LEN_MAX, "bytes in a name")?;
    limits::check(
        catalog.indexes.len() + 1,
        INDEXES_MAX,
        "indexes in this database",
    )?;

    let mut schema = Schema::parse(options.0)?;
    if host.supports_quantization() {
        schema.quantize();
    }

    let schema = Arc::new(schema);
    check_access(host, &schema, true)?;
    if schema.has_additions {
        host.check_upgraded()?;
    }
    host.check_room(estimate_bytes(&schema, host))?;
    host.put_definition(&Kind::Index.row_name(name), &schema.encoded)?;
    out.ok();
    Ok(())
}

pub(super) const FT_ALTER: Command = command! {
    name: "ft.alter",
    summary: "Adds fields to an index.",
    arguments: "index:string SCHEMA ADD field...",
    arity: -5,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    run: alter,
};

pub(super) fn alter(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let host = writer(host);
    let ([name], mut options) = split("ft.alter", args)?;
    let index = catalog.find(name)?;
    check_access(host, &index.schema, true)?;
    if options.accept("SKIPINITIALSCAN") {
        return Err(arguments::unsupported("SKIPINITIALSCAN"));
    }
    if !(options.accept("SCHEMA") && options.accept("ADD")) {
        return Err(Error::new(
            "ERR expected SCHEMA ADD after the name of the index",
        ));
    }

    let mut schema = index.schema.with_fields(options.0)?;
    if host.supports_quantization() && !index.schema.has_graph() {
        schema.quantize();
    }

    let schema = Arc::new(schema);
    host.check_room(
        estimate_bytes(&schema, host).saturating_sub(estimate_bytes(&index.schema, host)),
    )?;
    host.put_definition(&Kind::Index.row_name(&index.name), &schema.encoded)?;
    out.ok();
    Ok(())
}

fn estimate_bytes(schema: &Arc<Schema>, host: &dyn Writer) -> usize {
    Index::estimate_bytes(schema.clone(), host, &|bytes| {
        host.check_room(bytes).is_ok()
    })
}

pub(super) const FT_DROPINDEX: Command = command! {
    name: "ft.dropindex",
    summary: "Deletes an index, and with DD also its documents.",
    arguments: "index:string [DD]",
    arity: -2,
    since: "8.0.0",
    flags: WRITE,
    categories: DANGEROUS,
    run: drop_index,
};

pub(super) fn drop_index(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    delete_documents_only(catalog, host, args)?;

    let host = writer(host);
    let name = &catalog.find(args[1])?.name;
    for (alias, _) in catalog.aliases.iter().filter(|(_, target)| *target == name) {
        host.delete_definition(&Kind::Alias.row_name(alias))?;
    }
    host.delete_definition(&Kind::Index.row_name(name))?;
    out.ok();
    Ok(())
}

pub(super) const FT_DROP: Command = command! {
    name: "ft.drop",
    summary: "Deletes an index and its documents.",
    arguments: "index:string [KEEPDOCS]",
    arity: -2,
    since: "8.0.0",
    flags: WRITE | DEPRECATED,
    categories: DANGEROUS,
    run: drop_index,
};

/// Returns the index that FT.DROPINDEX or FT.DROP names, and whether its documents are deleted.
fn parse_drop<'a>(catalog: &Catalog, args: Args<'a>) -> Result<(&'a [u8], bool), Error> {
    let is_older = args[0].eq_ignore_ascii_case(b"ft.drop");
    let command = if is_older { "ft.drop" } else { "ft.dropindex" };
    let ([name], mut options) = split(command, args)?;

    let deletes_documents = if is_older {
        !options.accept("KEEPDOCS")
    } else {
        // As in Redis, the documents of a TEMPORARY index never outlive it.
        let index = catalog.find(name);
        options.accept("DD") || index.is_ok_and(|index| index.schema.idle_limit.is_some())
    };

    // Older versions of redis-py send an empty argument in place of an absent option.
    options.accept("");
    options.finish()?;
    Ok((name, deletes_documents))
}

/// Does the work of FT.DROPINDEX or FT.DROP that precedes the deletion of the definition.
pub(crate) fn delete_documents_only(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
) -> Result<(), Error> {
    let (name, deletes_documents) = parse_drop(catalog, args)?;
    let index = catalog.find_mut(name)?;
    check_access(host, &index.schema, true)?;

    if deletes_documents {
        hidden_in_slices(index, host)?;
        delete_documents(index, writer(host))?;
    }
    Ok(())
}

/// Refuses a definition that only a service without shards can have.
pub(crate) fn check_for_shards(args: Args<'_>) -> Result<(), Error> {
    if let [command, _, options @ ..] = args
        && command.eq_ignore_ascii_case(b"ft.create")
        && Schema::parse(options).is_ok_and(|schema| schema.idle_limit.is_some())
    {
        return Err(Error::new(
            "ERR a service with shards has no TEMPORARY indexes; drop the index with \
             FT.DROPINDEX DD instead",
        ));
    }
    Ok(())
}

/// Deletes the documents of an index, or a slice of them. The definition is deleted last, so that
/// an interrupted command can be repeated.
fn delete_documents(entry: &mut Entry, host: &mut dyn Writer) -> Result<(), Error> {
    let live = with_entry(entry, host, &Budget::untimed(), 1, |context| {
        context.live_documents()
    })?;
    let total = live.len() as usize;
    let added = entry
        .undeleted
        .map_or(0, |undeleted| total.saturating_sub(undeleted));
    let count = if host.is_atomic() {
        total
    } else {
        (DELETIONS_PER_SLICE + added).min(DELETIONS_PER_SLICE_MAX)
    };

    let index = entry.contents().expect("the index was searchable");
    for id in live.iter().take(count) {
        host.delete_key(index.documents.key(id))?;
    }
    entry.undeleted = Some(total.saturating_sub(count)).filter(|&undeleted| undeleted > 0);
    entry.undeleted.map_or(Ok(()), |_| Err(UNFINISHED))
}

pub(super) const FT_ALIASADD: Command = command! {
    name: "ft.aliasadd",
    summary: "Gives an index another name.",
    arguments: "alias index:string",
    arity: 3,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    run: add_alias,
};

pub(super) fn add_alias(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [alias, name] = exactly("ft.aliasadd", args)?;
    if catalog.aliases.contains_key(alias) {
        return Err(Error::new("Alias already exists"));
    }
    put_alias(catalog, writer(host), alias, name).map(|()| out.ok())
}

pub(super) const FT_ALIASUPDATE: Command = command! {
    name: "ft.aliasupdate",
    summary: "Creates an alias, or moves it to another index.",
    arguments: "alias index:string",
    arity: 3,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    run: update_alias,
};

pub(super) fn update_alias(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [alias, name] = exactly("ft.aliasupdate", args)?;
    put_alias(catalog, writer(host), alias, name).map(|()| out.ok())
}

fn put_alias(
    catalog: &Catalog,
    host: &mut dyn Writer,
    alias: &[u8],
    name: &[u8],
) -> Result<(), Error> {
    let index_named = |name: &[u8]| catalog.find(name).ok().filter(|index| index.name == name);
    let index = index_named(name).ok_or(UNKNOWN_INDEX)?;
    check_access(host, &index.schema, true)?;
    limits::check(alias.len(), NAME_LEN_MAX, "bytes in a name")?;
    if index_named(alias).is_some() {
        return Err(Error::new("Alias conflicts with an existing index name"));
    }

    match catalog.find(alias) {
        Ok(previous) => check_access(host, &previous.schema, true)?,
        Err(_) => limits::check(
            catalog.aliases.len() + 1,
            ALIASES_MAX,
            "aliases in this database",
        )?,
    }
    host.put_definition(&Kind::Alias.row_name(alias), &definition::encode(&[name]))
}

pub(super) const FT_ALIASDEL: Command = command! {
    name: "ft.aliasdel",
    summary: "Removes an alias.",
    arguments: "alias",
    arity: 2,
    since: "8.0.0",
    flags: WRITE,
    run: delete_alias,
};

pub(super) fn delete_alias(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let host = writer(host);
    let [alias] = exactly("ft.aliasdel", args)?;
    if !catalog.aliases.contains_key(alias) {
        return Err(Error::new("Alias does not exist"));
    }

    check_access(host, &catalog.find(alias)?.schema, true)?;
    host.delete_definition(&Kind::Alias.row_name(alias))?;
    out.ok();
    Ok(())
}
