//! The commands that create, change and drop indexes and aliases.
//!
//! Invariants: a handler validates before it writes, and changes only rows, never the catalog. An
//! alias names an existing index, and no name is both an index and an alias. Every command here
//! needs write access to the indexed keys, because it changes what other users find.

use pontoon_module::{Args, Error, command};
use pontoon_resp::ReplyBuffer;

use super::{check_access, exactly, split, start_budget, with_index};
use crate::arguments;
use crate::catalog::UNKNOWN_INDEX;
use crate::commands::Command;
use crate::definition::{self, Kind};
use crate::index::Index;
use crate::limits::{self, ALIASES_MAX, INDEXES_MAX, NAME_LEN_MAX};
use crate::query::Options;
use crate::schema::Schema;
use crate::{Catalog, Host};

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

    let schema = Schema::parse(options.0)?;
    check_access(host, &schema, true)?;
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
    let ([name], mut options) = split("ft.alter", args)?;
    let (name, index) = catalog.find(name)?;
    check_access(host, &index.schema, true)?;
    if options.accept("SKIPINITIALSCAN") {
        return Err(arguments::unsupported("SKIPINITIALSCAN"));
    }
    if !(options.accept("SCHEMA") && options.accept("ADD")) {
        return Err(Error::new(
            "ERR expected SCHEMA ADD after the name of the index",
        ));
    }

    let schema = index.schema.with_fields(options.0)?;
    host.check_room(
        estimate_bytes(&schema, host).saturating_sub(estimate_bytes(&index.schema, host)),
    )?;
    host.put_definition(&Kind::Index.row_name(name), &schema.encoded)?;
    out.ok();
    Ok(())
}

fn estimate_bytes(schema: &Schema, host: &dyn Host) -> usize {
    Index::estimate_bytes(schema.duplicate(), host, &start_budget(host, None))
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
    let ([name], mut options) = split("ft.dropindex", args)?;
    let deletes_documents = options.accept("DD");
    // Older versions of redis-py send an empty argument in place of an absent option.
    options.accept("");
    options.finish()?;
    remove_index(catalog, host, name, deletes_documents).map(|()| out.ok())
}

pub(super) const FT_DROP: Command = command! {
    name: "ft.drop",
    summary: "Deletes an index and its documents.",
    arguments: "index:string [KEEPDOCS]",
    arity: -2,
    since: "8.0.0",
    flags: WRITE | DEPRECATED,
    categories: DANGEROUS,
    run: drop_with_documents,
};

/// FT.DROP, the older command, which deletes the documents by default.
pub(super) fn drop_with_documents(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let ([name], mut options) = split("ft.drop", args)?;
    let deletes_documents = !options.accept("KEEPDOCS");
    options.accept("");
    options.finish()?;
    remove_index(catalog, host, name, deletes_documents).map(|()| out.ok())
}

fn remove_index(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    name: &[u8],
    deletes_documents: bool,
) -> Result<(), Error> {
    let (_, index) = catalog.find(name)?;
    check_access(host, &index.schema, true)?;
    let doomed = deletes_documents.then(|| {
        with_index(catalog, host, name, &Options::default(), |context| {
            context.live_documents()
        })
    });

    let (name, index) = catalog.find(name)?;
    for id in doomed.transpose()?.unwrap_or_default() {
        host.delete_key(index.documents.key(id))?;
    }
    for (alias, _) in catalog.aliases.iter().filter(|(_, target)| *target == name) {
        host.delete_definition(&Kind::Alias.row_name(alias))?;
    }
    host.delete_definition(&Kind::Index.row_name(name))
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
    put_alias(catalog, host, alias, name).map(|()| out.ok())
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
    put_alias(catalog, host, alias, name).map(|()| out.ok())
}

fn put_alias(
    catalog: &Catalog,
    host: &mut dyn Host,
    alias: &[u8],
    name: &[u8],
) -> Result<(), Error> {
    let index = catalog.indexes.get(name).ok_or(UNKNOWN_INDEX)?;
    check_access(host, &index.schema, true)?;
    limits::check(alias.len(), NAME_LEN_MAX, "bytes in a name")?;
    if catalog.indexes.contains_key(alias) {
        return Err(Error::new("Alias conflicts with an existing index name"));
    }

    match catalog.find(alias) {
        Ok((_, previous)) => check_access(host, &previous.schema, true)?,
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
    let [alias] = exactly("ft.aliasdel", args)?;
    if !catalog.aliases.contains_key(alias) {
        return Err(Error::new("Alias does not exist"));
    }

    check_access(host, &catalog.find(alias)?.1.schema, true)?;
    host.delete_definition(&Kind::Alias.row_name(alias))?;
    out.ok();
    Ok(())
}
