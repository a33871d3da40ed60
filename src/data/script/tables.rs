//! Replacements for `unpack` and for the functions of Lua's `table` library whose running time
//! depends on the table's size. Unlike the C originals, these versions check the script's deadline.
//!
//! Each function's upvalue is a table whose keys are the sandbox's read-only tables.

use std::cmp::Ordering;

use crate::error::{self, Result};
use crate::interrupt::{FORCE_CHECK, check_string_len, spend};
use crate::lua::{Lua, Native, Table, Value};

/// The maximum total size of the strings that `sort_plain` copies.
const SORTED_BYTES_MAX: usize = 1024 * 1024;
/// Number of items that the first pass of `sort_into` sorts between two deadline checks.
const INITIAL_RUN_LEN: usize = 16 * 1024;

pub(crate) const FUNCTIONS: &[(&str, Native)] = &[
    ("concat", concat),
    ("insert", insert),
    ("remove", remove),
    ("unpack", unpack),
    // Helpers from which `sandbox.lua` builds other functions, such as `table.sort`.
    ("sort_plain", |lua| lua.push_boolean(sort_plain(lua)?)),
    ("look", |lua| spend(lua, FORCE_CHECK)),
    ("is_native", |lua| {
        lua.push_boolean(matches!(lua.argument(0), Value::Function(f) if f.is_native()))
    }),
];

/// Returns the first argument, a table, and its length. Fails if the table is read-only.
fn writable(lua: &Lua) -> Result<(Table<'_>, i64)> {
    let table = lua.table(0)?;
    let length = table.len() as i64;
    // A read-only table is an empty proxy for the real one, so only empty tables need the check.
    if length == 0 {
        table.push()?;
        lua.upvalue().get();
        if lua.pop(|real| Ok(real.is_true()))? {
            return Err(error::text(lua, "Attempt to modify a readonly table"));
        }
    }
    Ok((table, length))
}

fn copy(lua: &Lua, table: Table<'_>, from: i64, to: i64) -> Result<()> {
    spend(lua, 1)?;
    table.push_index(from)?;
    table.set_index(to)
}

fn insert(lua: &Lua) -> Result<()> {
    let (table, length) = writable(lua)?;
    let at = match lua.count() {
        2 => length + 1,
        3 => lua.number(1)? as i64,
        _ => return Err(error::text(lua, "wrong number of arguments to 'insert'")),
    };

    for i in (at..length + 1).rev() {
        copy(lua, table, i, i + 1)?;
    }
    lua.push_argument(lua.count() - 1)?;
    table.set_index(at)
}

fn remove(lua: &Lua) -> Result<()> {
    let (table, length) = writable(lua)?;
    let at = lua.integer_or(1, length)?;
    if !(1..=length).contains(&at) {
        return Ok(());
    }
    table.push_index(at)?;
    for i in at..length {
        copy(lua, table, i + 1, i)?;
    }
    lua.push_nil()?;
    table.set_index(length)
}

/// Replaces Lua's `unpack`, whose result count overflows for bounds near -2^31 and 2^31.
fn unpack(lua: &Lua) -> Result<()> {
    let table = lua.table(0)?;
    let bound = |at, default: usize| match lua.argument(at) {
        Value::Nil => Ok(default as f64),
        _ => lua.number(at).map(f64::trunc),
    };
    let first = bound(1, 1)?;
    let last = bound(2, table.len())?;
    if first > last {
        return Ok(());
    }

    let count = last - first + 1.0;
    if count.is_nan() || lua.reserve(count as usize).is_err() {
        return Err(error::text(lua, "too many results to unpack"));
    }
    (first as i64..=last as i64).try_for_each(|i| table.push_index(i))
}

fn concat(lua: &Lua) -> Result<()> {
    let table = lua.table(0)?;
    let separator = match lua.argument(1) {
        Value::Nil => Default::default(),
        _ => lua.string(1)?,
    };
    let first = lua.integer_or(2, 1)?;
    let last = lua.integer_or(3, table.len() as i64)?;

    lua.push_written(|out| {
        (first..=last).try_for_each(|i| {
            table.index(i, |item| {
                let Some(text) = item.to_text() else {
                    let got = item.type_name();
                    let text = format!("invalid value ({got}) at index {i} in table for 'concat'");
                    return Err(error::text(lua, text));
                };
                let separator = if i < last { &separator[..] } else { &[] };
                check_string_len(out.len() + text.len() + separator.len())?;
                out.extend_from_slice(&text);
                out.extend_from_slice(separator);
                spend(lua, 1 + text.len() + separator.len())
            })
        })
    })
}

/// Sorts a table of only numbers or only strings, which has a single correct order. Returns false,
/// without sorting, for any other table or if the strings exceed `SORTED_BYTES_MAX`.
fn sort_plain(lua: &Lua) -> Result<bool> {
    let table = lua.table(0)?;
    let mut numbers = Vec::new();
    let mut strings = Vec::new();
    let mut bytes = 0;

    for i in 1..=table.len() {
        spend(lua, 1)?;
        table.index(i as i64, |item| {
            match item {
                Value::Number(n) if !n.is_nan() => numbers.push(n),
                Value::String(text) if bytes + text.len() <= SORTED_BYTES_MAX => {
                    bytes += size_of::<Vec<u8>>() + text.len();
                    strings.push(text.to_vec());
                }
                _ => {}
            }
            Ok(())
        })?;
        if numbers.len() != i && strings.len() != i {
            return Ok(false);
        }
    }

    sort_into(lua, table, numbers, f64::total_cmp, |n| lua.push_number(*n))?;
    sort_into(lua, table, strings, Ord::cmp, |text| lua.push_string(text))?;
    Ok(true)
}

/// Sorts `items` and stores them in `table`. Each pass sorts chunks twice as long as the previous
/// pass, so that the deadline can be checked between chunks.
fn sort_into<T>(
    lua: &Lua,
    table: Table<'_>,
    mut items: Vec<T>,
    order: impl Fn(&T, &T) -> Ordering,
    push: impl Fn(&T) -> Result<()>,
) -> Result<()> {
    let mut run_len = INITIAL_RUN_LEN;
    loop {
        for run in items.chunks_mut(run_len) {
            run.sort_by(&order);
            spend(lua, run.len())?;
        }
        if run_len >= items.len() {
            break;
        }
        run_len *= 2;
    }

    (1..).zip(&items).try_for_each(|(i, item)| {
        spend(lua, 1)?;
        push(item)?;
        table.set_index(i)
    })
}
