//! The list of search commands, and the steps that they share.

pub(crate) mod info;
pub(crate) mod manage;
pub(crate) mod search;

use std::cell::Cell;
use std::time::Duration;

use pontoon_module::{Args, Error};
use pontoon_resp::ReplyBuffer;
use roaring::RoaringBitmap;

use crate::arguments::Arguments;
use crate::budget::Budget;
use crate::catalog::Entry;
use crate::host::{NOT_READY, UNFINISHED};
use crate::limits::{self, ARGUMENTS_MAX};
use crate::query::{Context, Options};
use crate::schema::Schema;
use crate::shards::Round;
use crate::value::Value;
use crate::{Catalog, Host, Writer};

/// Runs a command with any number of arguments. After an error, the caller discards the reply.
pub type Handler = fn(&mut Catalog, &mut dyn Host, Args<'_>, &mut ReplyBuffer) -> Result<(), Error>;

pub(crate) type Command = pontoon_module::Command<Handler>;

pub const COMMANDS: &[Command] = &[
    info::FT_LIST,
    crate::aggregate::FT_AGGREGATE,
    manage::FT_ALIASADD,
    manage::FT_ALIASDEL,
    manage::FT_ALIASUPDATE,
    manage::FT_ALTER,
    manage::FT_CREATE,
    crate::cursors::FT_CURSOR,
    manage::FT_DROP,
    manage::FT_DROPINDEX,
    search::FT_EXPLAIN,
    search::FT_EXPLAINCLI,
    crate::aggregate::FT_HYBRID,
    info::FT_INFO,
    search::FT_SEARCH,
    info::FT_TAGVALS,
];

/// Splits a command into its required arguments and its options.
pub(crate) fn split<'a, const N: usize>(
    command: &str,
    args: Args<'a>,
) -> Result<([&'a [u8]; N], Arguments<'a>), Error> {
    limits::check(args.len(), ARGUMENTS_MAX, "arguments")?;
    let parts = args.get(1..).and_then(<[_]>::split_first_chunk);
    let (required, options) = parts.ok_or_else(|| Error::arity(command))?;
    Ok((*required, Arguments(options)))
}

/// The arguments of a command that has no options.
fn exactly<'a, const N: usize>(command: &str, args: Args<'a>) -> Result<[&'a [u8]; N], Error> {
    args.get(1..)
        .and_then(|args| args.try_into().ok())
        .ok_or_else(|| Error::arity(command))
}

pub(crate) fn check_access(host: &mut dyn Host, schema: &Schema, write: bool) -> Result<(), Error> {
    schema
        .prefixes
        .iter()
        .try_for_each(|prefix| host.check_access(prefix, write))
}

fn writer(host: &mut dyn Host) -> &mut dyn Writer {
    host.writer().expect("only queries run on a shared catalog")
}

/// Runs `query` on an index that the user may read, if that agrees with the keys.
pub(crate) fn with_index<T>(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    name: &[u8],
    options: &Options<'_>,
    query: impl FnOnce(&Context<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let entry = catalog.find_mut(name)?;
    check_access(host, &entry.schema, false)?;
    entry.mark_used();

    let budget = Budget::new(
        Some(host.start_timer(options.timeout)),
        host.scratch_check(),
    );
    let result = with_entry(entry, host, &budget, options.dialect(), query);
    let is_use = options.round.is_none_or(Round::is_first);
    entry.uses += u64::from(is_use && result.as_ref().err() != Some(&NOT_READY));
    result
}

fn with_entry<T>(
    entry: &Entry,
    host: &mut dyn Host,
    budget: &Budget,
    dialect: usize,
    query: impl FnOnce(&Context<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let index = entry.searchable().ok_or(NOT_READY)?;
    let hidden = match host.hidden_slots() {
        Some(slots) => index.documents.in_slots(&slots, budget)?,
        None => RoaringBitmap::new(),
    };
    let visible = (!hidden.is_empty()).then(|| &index.documents.all - &hidden);

    let context = Context {
        index,
        visible: visible.as_ref().unwrap_or(&index.documents.all),
        hidden: &hidden,
        index_id: entry.id,
        complete_fields: entry.complete_fields,
        host,
        budget,
        now_ms: host.now_ms(),
        returns_arrays: entry.schema.on_json && dialect >= 3,
        observed_expiry: Cell::new(false),
        upcoming: Default::default(),
    };
    let result = query(&context);
    if context.observed_expiry.get() {
        host.observed_expiry();
    }
    result
}

/// Finds the documents of other shards, for a command that cannot leave the engine's lock. Such a
/// command is [`UNFINISHED`] until all keys have been examined.
fn hidden_in_slices(entry: &Entry, host: &dyn Host) -> Result<RoaringBitmap, Error> {
    const SLICE: Duration = Duration::from_millis(1);

    let Some((index, slots)) = entry.contents().zip(host.hidden_slots()) else {
        return Ok(RoaringBitmap::new());
    };
    let budget = Budget::new(Some(host.start_timer(Some(SLICE))), host.scratch_check());
    let hidden = index.documents.in_slots(&slots, &budget);
    hidden.map_err(|_| UNFINISHED)
}

/// Writes the reply of FT.SEARCH or FT.AGGREGATE around its `count` rows, each of which has `parts`
/// parts and comes from [`write_row`].
pub(crate) fn write_frame(
    out: &mut ReplyBuffer,
    total: usize,
    count: usize,
    parts: usize,
    write_rows: impl FnOnce(&mut ReplyBuffer) -> Result<(), Error>,
) -> Result<(), Error> {
    if !out.is_resp3() {
        out.array(1 + count * parts);
        out.len_int(total);
        return write_rows(out);
    }

    out.map(5);
    label(out, "attributes").array(0);
    label(out, "format").simple("STRING");
    label(out, "results").array(count);
    write_rows(out)?;
    label(out, "total_results").len_int(total);
    label(out, "warning").array(0);
    Ok(())
}

/// Writes one row. `write_parts` writes its `parts` parts, and starts each with [`label`].
pub(crate) fn write_row(
    out: &mut ReplyBuffer,
    parts: usize,
    write_parts: impl FnOnce(&mut ReplyBuffer) -> Result<(), Error>,
) -> Result<(), Error> {
    if !out.is_resp3() {
        return write_parts(out);
    }

    out.map(parts + 1);
    write_parts(out)?;
    label(out, "values").array(0);
    Ok(())
}

/// Writes the name of the next value in RESP3. In RESP2, the value's position identifies it.
pub(crate) fn label<'a>(out: &'a mut ReplyBuffer, name: &str) -> &'a mut ReplyBuffer {
    if out.is_resp3() {
        out.simple(name);
    }
    out
}

/// Writes the named values of a result, then the other fields of `document` if there is one.
pub(crate) fn write_properties(
    out: &mut ReplyBuffer,
    values: &[(&[u8], Value)],
    document: Option<u32>,
    context: &Context<'_>,
) -> Result<(), Error> {
    let map = out.deferred();
    let present = || values.iter().filter(|(_, value)| !value.is_missing());
    let mut count = 0;
    context.budget.spend(1 + values.len())?;
    for (name, value) in present() {
        context.budget.spend_bytes(value.bytes())?;
        out.bulk(name);
        value.write(out);
        count += 1;
    }

    if let Some(id) = document {
        context.read(id, |reader| {
            let mut status = Ok(());
            reader.each(&mut |name, value| {
                if status.is_ok() && present().all(|(other, _)| *other != name) {
                    status = context
                        .budget
                        .spend_bytes(value.len() + size_of_val(values));
                    out.bulk(name);
                    out.bulk(value);
                    count += 1;
                }
            });
            status
        })?;
    }
    out.end_map(map, count);
    Ok(())
}
