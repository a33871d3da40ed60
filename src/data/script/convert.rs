//! Converts replies to Lua values and Lua values to replies, by Redis's rules.

use pontoon_common::memory::{self, STEP};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::parse_i64;

use crate::error::{self, Error, Result};
use crate::interrupt::spend;
use crate::limits::{SCRIPT_REPLY_DEPTH_MAX, SCRIPT_REPLY_LEN_MAX};
use crate::lua::{Lua, Table, Value};

fn malformed() -> Error {
    error::table("internal error: the reply cannot be read")
}

/// Consumes `len` bytes and the CRLF after them, and returns the bytes.
fn take<'a>(input: &mut &'a [u8], len: usize) -> Result<&'a [u8]> {
    Ok(&input.split_off(..len + 2).ok_or_else(malformed)?[..len])
}

/// Consumes one RESP reply from `input`, and pushes the equivalent Lua value.
pub(crate) fn push_reply(lua: &Lua, input: &mut &[u8], resp3: bool) -> Result<()> {
    let kind = *input.split_off_first().ok_or_else(malformed)?;
    let end = input.iter().position(|byte| *byte == b'\r');
    let line = take(input, end.ok_or_else(malformed)?)?;

    let integer = || parse_i64(line).ok_or_else(malformed);
    let left = input.len();
    let count = || {
        usize::try_from(integer()?)
            .ok()
            .filter(|n| *n <= left)
            .ok_or_else(malformed)
    };

    match (kind, line) {
        (b'_', _) | (b'$', b"-1") if resp3 => lua.push_nil(),
        (b'_', _) | (b'$' | b'*', b"-1") => lua.push_boolean(false),
        (b'$', _) => lua.push_string(take(input, count()?)?),
        (b':', _) => lua.push_number(integer()? as f64),
        (b'+', _) => lua.push_record("ok", || lua.push_string(line)),
        (b'-', _) => error::push_table(lua, &error_text(line), true),
        (b'!', _) => error::push_table(lua, &error_text(take(input, count()?)?), true),
        (b'*' | b'>', _) => {
            lua.push_table(count()?, 0)?;
            (1..=count()?).try_for_each(|i| {
                push_reply(lua, input, resp3)?;
                lua.set_index(i)
            })
        }
        (b'%' | b'~', _) => lua.push_record(if kind == b'%' { "map" } else { "set" }, || {
            lua.push_table(0, count()?)?;
            (0..count()?).try_for_each(|_| {
                push_reply(lua, input, resp3)?;
                match kind {
                    b'%' => push_reply(lua, input, resp3)?,
                    _ => lua.push_boolean(true)?,
                }
                lua.set()
            })
        }),
        (b',', _) => {
            let n = str::from_utf8(line).ok().and_then(|text| text.parse().ok());
            lua.push_record("double", || lua.push_number(n.ok_or_else(malformed)?))
        }
        (b'#', _) => lua.push_boolean(line == b"t"),
        (b'(', _) => lua.push_record("big_number", || lua.push_string(line)),
        (b'=', _) => lua.push_record("verbatim_string", || {
            let parts = take(input, count()?)?.split_at_checked(4);
            let (format, text) = parts.ok_or_else(malformed)?;
            lua.push_record("string", || lua.push_string(text))?;
            lua.set_field("format", || lua.push_string(&format[..3]))
        }),
        // Skip a RESP3 attribute, which scripts do not see, and push the reply after it.
        (b'|', _) => {
            for _ in 0..2 * count()? {
                push_reply(lua, input, resp3)?;
                lua.pop(|_| Ok(()))?;
            }
            push_reply(lua, input, resp3)
        }
        _ => Err(malformed()),
    }
}

/// Normalizes an error's text to the form `CODE message`. A single word gets the code `ERR`.
pub(crate) fn error_text(mut text: &[u8]) -> Vec<u8> {
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    if text.contains(&b' ') {
        text.into()
    } else {
        [b"ERR ", text].concat()
    }
}

/// Writes a Lua value as a reply. `depth` is the number of enclosing tables.
pub(crate) fn write_reply(
    lua: &Lua,
    value: Value<'_>,
    out: &mut ReplyBuffer,
    depth: usize,
) -> Result<()> {
    // Check the limits for every value, because shared or cyclic tables can expand enormously.
    spend(lua, 1)?;
    if out.len() > SCRIPT_REPLY_LEN_MAX {
        return Err(error::out_of_memory());
    }

    let before = out.len();
    match value {
        _ if depth > SCRIPT_REPLY_DEPTH_MAX => out.error("ERR reached lua stack limit"),
        Value::String(text) => out.bulk(text),
        Value::Boolean(value) if lua.context().resp3.get() => out.bool(value),
        Value::Boolean(true) => out.int(1),
        Value::Number(n) => out.int(truncated(n)),
        Value::Table(table) => write_table(lua, table, out, depth + 1)?,
        _ => out.null(),
    }

    if memory::crosses_step(before, out.len()) && !may_grow(out) {
        return Err(error::out_of_memory());
    }
    Ok(())
}

/// Whether the memory budget lets a reply grow by another `STEP` bytes. `ReplyBuffer` itself checks
/// the budget only for bulk strings.
#[cold]
fn may_grow(out: &mut ReplyBuffer) -> bool {
    let len = out.len();
    let is_copied = out.buffer_mut().capacity() <= len + STEP;
    len < 2 * STEP || memory::fits(STEP + if is_copied { len } else { 0 })
}

/// Truncates a number like C's cast to `long long` on x86: NaN and out-of-range values give
/// `i64::MIN`.
fn truncated(n: f64) -> i64 {
    if (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&n) {
        n as i64
    } else {
        i64::MIN
    }
}

/// The field names that make a returned Lua table a reply type other than an array, in order of
/// precedence.
const TYPE_FIELDS: [&str; 7] = [
    "err",
    "ok",
    "double",
    "big_number",
    "verbatim_string",
    "map",
    "set",
];

fn write_table(lua: &Lua, table: Table<'_>, out: &mut ReplyBuffer, depth: usize) -> Result<()> {
    for name in TYPE_FIELDS {
        if table.field(name, |value| write_typed(lua, name, value, out, depth))? {
            return Ok(());
        }
    }

    let start = out.deferred();
    let mut length = 0;
    while table.index(length as i64 + 1, |item| match item {
        Value::Nil => Ok(false),
        item => write_reply(lua, item, out, depth).map(|()| true),
    })? {
        length += 1;
    }
    out.end_array(start, length);
    Ok(())
}

/// Writes the reply for a Lua table such as `{err = ...}` or `{map = ...}`, where `name` is the
/// field and `value` its value. Returns false, without writing, if the value has the wrong type for
/// that field.
fn write_typed(
    lua: &Lua,
    name: &str,
    value: Value<'_>,
    out: &mut ReplyBuffer,
    depth: usize,
) -> Result<bool> {
    match (value, name) {
        (Value::String(text), "err" | "ok" | "big_number")
            if text.len() >= STEP && !memory::fits(2 * text.len() + out.len()) =>
        {
            return Err(error::out_of_memory());
        }
        (Value::String(text), "err") => out.error_bytes(text),
        (Value::String(text), "ok") => {
            let blank = |&byte: &u8| if b"\r\n".contains(&byte) { b' ' } else { byte };
            out.simple_bytes(&text.iter().map(blank).collect::<Vec<_>>());
        }
        (Value::Number(n), "double") => out.double(n),
        (Value::String(digits), "big_number") => {
            out.big_number(&String::from_utf8_lossy(digits).replace(['\r', '\n'], " "));
        }
        (Value::Table(verbatim), "verbatim_string") => {
            let Some((format, body)) = verbatim.text("format")?.zip(verbatim.text("string")?)
            else {
                return Ok(false);
            };
            out.verbatim([0, 1, 2].map(|i| *format.get(i).unwrap_or(&b' ')), &body);
        }
        (Value::Table(items), "map" | "set") => {
            let start = out.deferred();
            let mut count = 0;
            items.all(|key, value| {
                write_reply(lua, key, out, depth)?;
                if name == "map" {
                    write_reply(lua, value, out, depth)?;
                }
                count += 1;
                Ok(true)
            })?;
            match name {
                "map" => out.end_map(start, count),
                _ => out.end_set(start, count),
            }
        }
        _ => return Ok(false),
    }
    Ok(true)
}
