//! The list of search commands, and the steps that they share.

mod info;
mod manage;
mod search;

use std::cell::Cell;
use std::time::{Duration, Instant};

use pontoon_module::{Args, Error};
use pontoon_resp::ReplyBuffer;

use crate::arguments::Arguments;
use crate::budget::Budget;
use crate::limits::{self, ARGUMENTS_MAX, TIME_LIMIT_MAX};
use crate::query::{Context, Options};
use crate::schema::Schema;
use crate::value::Value;
use crate::{Catalog, Host};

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
    manage::FT_DROP,
    manage::FT_DROPINDEX,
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

fn check_access(host: &mut dyn Host, schema: &Schema, write: bool) -> Result<(), Error> {
    schema
        .prefixes
        .iter()
        .try_for_each(|prefix| host.check_access(prefix, write))
}

fn start_budget(host: &dyn Host, timeout: Option<Duration>) -> Budget {
    let limit = host.time_limit().min(TIME_LIMIT_MAX);
    let limit = timeout.map_or(limit, |timeout| timeout.min(limit));
    Budget::new(Some(Instant::now() + limit), host.scratch_check())
}

/// Runs `query` on a complete index that the user may read.
pub(crate) fn with_index<T>(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    name: &[u8],
    options: &Options<'_>,
    query: impl FnOnce(&Context<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let index = catalog.find_mut(name)?;
    check_access(host, &index.schema, false)?;
    index.uses += 1;

    let budget = start_budget(host, options.timeout);
    while index.is_building() {
        let before = index.bytes();
        index.build_step(host);
        budget.reserve(index.bytes().saturating_sub(before))?;
        if index.is_building() && budget.is_overdue() {
            return Err(Error::text(format!(
                "LOADING index `{}` is being built ({:.0}% done); try again later",
                Error::excerpt(name),
                100.0 * index.progress(host),
            )));
        }
    }

    let context = Context {
        index,
        source: host,
        budget: &budget,
        now_ms: host.now_ms(),
        returns_arrays: index.schema.on_json && options.dialect() >= 3,
        observed_expiry: Cell::new(false),
    };
    let result = query(&context);
    if context.observed_expiry.get() {
        host.observed_expiry();
    }
    result
}

/// Writes the reply of FT.SEARCH or FT.AGGREGATE. `write_row` writes `parts` parts of each row,
/// and starts each with [`label`].
pub(crate) fn write_results<T>(
    out: &mut ReplyBuffer,
    total: usize,
    rows: &[T],
    parts: usize,
    mut write_row: impl FnMut(&T, &mut ReplyBuffer) -> Result<(), Error>,
) -> Result<(), Error> {
    if !out.is_resp3() {
        out.array(1 + rows.len() * parts);
        out.len_int(total);
        return rows.iter().try_for_each(|row| write_row(row, out));
    }

    out.map(5);
    label(out, "attributes").array(0);
    label(out, "format").simple("STRING");
    label(out, "results").array(rows.len());
    for row in rows {
        out.map(parts + 1);
        write_row(row, out)?;
        label(out, "values").array(0);
    }
    label(out, "total_results").len_int(total);
    label(out, "warning").array(0);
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
    let map = label(out, "extra_attributes").deferred();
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
