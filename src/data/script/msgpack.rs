//! The library `cmsgpack`: MessagePack as lua-cmsgpack 0.4 reads and writes it.

use crate::error::{self, Result};
use crate::interrupt::{check_string_len, spend};
use crate::lua::{Lua, Native, Table, Value};
use crate::values::integer;

/// Maximum nesting depth when packing. Tables that are nested deeper are packed as nil.
const NESTING_MAX: usize = 16;
/// Maximum nesting depth when unpacking. Deeper input fails with "reached lua stack limit".
const UNPACK_DEPTH_MAX: usize = 200;

const FUNCTIONS: &[(&str, Native)] = &[
    ("pack", pack_arguments),
    ("unpack", |lua| unpack(lua, 0, 0)),
    ("unpack_one", |lua| unpack(lua, 1, lua.integer_or(1, 0)?)),
    ("unpack_limit", |lua| {
        unpack(lua, lua.number(1)? as i64, lua.integer_or(2, 0)?)
    }),
];

/// Pushes the table `cmsgpack`.
pub(crate) fn push_library(lua: &Lua) -> Result<()> {
    lua.push_library(FUNCTIONS)?;
    lua.set_strings(&[
        ("_NAME", "cmsgpack"),
        ("_VERSION", "lua-cmsgpack 0.4.0"),
        ("_COPYRIGHT", ""),
        ("_DESCRIPTION", "MessagePack C implementation for Lua"),
    ])
}

fn pack_arguments(lua: &Lua) -> Result<()> {
    if lua.count() == 0 {
        return Err(error::argument(lua, 0, "MessagePack pack needs input."));
    }
    lua.push_written(|out| (0..lua.count()).try_for_each(|at| pack(lua, lua.argument(at), out, 0)))
}

/// Decodes up to `limit` MessagePack values, starting at byte `offset`. Pushes the offset of the
/// next value (-1 at the end of the input), and then the values. If `limit` and `offset` are both
/// 0, pushes all values and no offset.
fn unpack(lua: &Lua, limit: i64, offset: i64) -> Result<()> {
    let bytes = &*lua.string(0)?;
    let length = bytes.len();
    if limit < 0 || offset < 0 {
        let text =
            format!("Invalid request to unpack with offset of {offset} and limit of {length}.");
        return Err(error::text(lua, text));
    }
    let at = offset as usize;
    if at > length {
        let text = format!("Start offset {offset} greater than input length {length}.");
        return Err(error::text(lua, text));
    }

    let mut reader = Reader { lua, bytes, at };
    let all = limit == 0 && offset == 0;
    while reader.at < length && (all || (lua.pushed() as i64) < limit) {
        if lua.reserve(1).is_err() {
            let reason = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(error::text(lua, format!("stack overflow ({reason})")));
        }
        reader.value(0)?;
    }

    if !all {
        let is_done = reader.at == length;
        lua.push_number(if is_done { -1.0 } else { reader.at as f64 })?;
        lua.sink(lua.pushed() - 1);
    }
    Ok(())
}

/// Writes a length with the shortest header that fits. `fix` is the tag and maximum length of the
/// one-byte form. The 32-bit form's tag is `tag16 + 1`.
fn write_header(out: &mut Vec<u8>, length: usize, fix: (u8, usize), tag8: Option<u8>, tag16: u8) {
    if length <= fix.1 {
        out.push(fix.0 | length as u8);
    } else if let (Some(kind), true) = (tag8, length <= 0xFF) {
        out.extend_from_slice(&[kind, length as u8]);
    } else if length <= 0xFFFF {
        out.push(tag16);
        out.extend_from_slice(&(length as u16).to_be_bytes());
    } else {
        out.push(tag16 + 1);
        out.extend_from_slice(&(length as u32).to_be_bytes());
    }
}

fn pack_int(n: i64, out: &mut Vec<u8>) {
    match n {
        -32..=127 => out.push(n as i8 as u8),
        128..=0xFF => out.extend_from_slice(&[0xcc, n as u8]),
        0x100..=0xFFFF => {
            out.push(0xcd);
            out.extend_from_slice(&(n as u16).to_be_bytes())
        }
        0x1_0000..=0xFFFF_FFFF => {
            out.push(0xce);
            out.extend_from_slice(&(n as u32).to_be_bytes())
        }
        0x1_0000_0000.. => {
            out.push(0xcf);
            out.extend_from_slice(&n.to_be_bytes())
        }
        -128..=-33 => out.extend_from_slice(&[0xd0, n as i8 as u8]),
        -0x8000..=-129 => {
            out.push(0xd1);
            out.extend_from_slice(&(n as i16).to_be_bytes())
        }
        -0x8000_0000..=-0x8001 => {
            out.push(0xd2);
            out.extend_from_slice(&(n as i32).to_be_bytes())
        }
        _ => {
            out.push(0xd3);
            out.extend_from_slice(&n.to_be_bytes())
        }
    }
}

fn pack_number(n: f64, out: &mut Vec<u8>) {
    if let Some(n) = integer(n) {
        pack_int(n, out);
    } else if f64::from(n as f32) == n {
        out.push(0xca);
        out.extend_from_slice(&(n as f32).to_be_bytes());
    } else {
        out.push(0xcb);
        out.extend_from_slice(&n.to_be_bytes());
    }
}

fn pack(lua: &Lua, value: Value<'_>, out: &mut Vec<u8>, level: usize) -> Result<()> {
    // Check the limits for every value, because shared or cyclic tables can expand enormously.
    check_string_len(out.len())?;
    spend(lua, 1)?;

    match value {
        Value::Boolean(b) => out.push(if b { 0xc3 } else { 0xc2 }),
        Value::Number(n) => pack_number(n, out),
        Value::String(text) => {
            spend(lua, text.len())?;
            write_header(out, text.len(), (0xa0, 31), Some(0xd9), 0xda);
            out.extend_from_slice(text);
        }
        Value::Table(table) if level < NESTING_MAX => pack_table(lua, table, out, level + 1)?,
        _ => out.push(0xc0),
    }
    Ok(())
}

fn pack_table(lua: &Lua, table: Table<'_>, out: &mut Vec<u8>, level: usize) -> Result<()> {
    // A table is an array if its keys are exactly 1 to `count`.
    let mut count = 0;
    let mut max = 0;
    table.all(|key, _| {
        max = key
            .as_integer()
            .filter(|n| *n > 0)
            .unwrap_or(i64::MAX)
            .max(max);
        count += 1;
        spend(lua, 1).map(|()| true)
    })?;

    if max == count as i64 {
        write_header(out, count, (0x90, 15), None, 0xdc);
        return (1..=max).try_for_each(|i| table.index(i, |item| pack(lua, item, out, level)));
    }

    write_header(out, count, (0x80, 15), None, 0xde);
    table.all(|key, value| {
        pack(lua, key, out, level)?;
        pack(lua, value, out, level).map(|()| true)
    })?;
    Ok(())
}

struct Reader<'a> {
    lua: &'a Lua,
    bytes: &'a [u8],
    at: usize,
}

impl Reader<'_> {
    fn take(&mut self, n: usize) -> Result<&[u8]> {
        let end = self
            .at
            .checked_add(n)
            .filter(|&end| end <= self.bytes.len());
        let Some(end) = end else {
            return Err(error::text(self.lua, "Missing bytes in input."));
        };
        let taken = &self.bytes[self.at..end];
        self.at = end;
        Ok(taken)
    }

    /// Reads a big-endian unsigned integer of `n` bytes.
    fn uint(&mut self, n: usize) -> Result<u64> {
        Ok(self
            .take(n)?
            .iter()
            .fold(0, |all, &b| all << 8 | u64::from(b)))
    }

    fn value(&mut self, depth: usize) -> Result<()> {
        if depth > UNPACK_DEPTH_MAX {
            return Err(error::text(self.lua, "reached lua stack limit"));
        }
        let lua = self.lua;
        spend(lua, 1)?;
        let number = |n: f64| lua.push_number(n);

        let kind = self.take(1)?[0];
        match kind {
            0x00..=0x7f => number(f64::from(kind)),
            0xe0..=0xff => number(f64::from(kind as i8)),
            0x80..=0x8f => self.map(usize::from(kind & 15), depth),
            0x90..=0x9f => self.array(usize::from(kind & 15), depth),
            0xa0..=0xbf => self.string(usize::from(kind & 31)),
            0xc0 => lua.push_nil(),
            0xc2 => lua.push_boolean(false),
            0xc3 => lua.push_boolean(true),
            0xca => number(f64::from(f32::from_bits(self.uint(4)? as u32))),
            0xcb => number(f64::from_bits(self.uint(8)?)),
            // As in Redis, values above `i64::MAX` wrap to negative numbers.
            0xcc..=0xcf => number(self.uint(1 << (kind - 0xcc))? as i64 as f64),
            0xd0 => number(f64::from(self.uint(1)? as i8)),
            0xd1 => number(f64::from(self.uint(2)? as i16)),
            0xd2 => number(f64::from(self.uint(4)? as i32)),
            0xd3 => number(self.uint(8)? as i64 as f64),
            0xd9..=0xdb => {
                let n = self.uint(1 << (kind - 0xd9))? as usize;
                self.string(n)
            }
            0xdc | 0xdd => {
                let n = self.uint(2 << (kind - 0xdc))? as usize;
                self.array(n, depth)
            }
            0xde | 0xdf => {
                let n = self.uint(2 << (kind - 0xde))? as usize;
                self.map(n, depth)
            }
            _ => Err(error::text(self.lua, "Bad data format in input.")),
        }
    }

    fn string(&mut self, n: usize) -> Result<()> {
        let lua = self.lua;
        lua.push_string(self.take(n)?)
    }

    fn array(&mut self, n: usize, depth: usize) -> Result<()> {
        self.lua.push_table(0, 0)?;
        (1..=n).try_for_each(|i| {
            self.value(depth + 1)?;
            self.lua.set_index(i)
        })
    }

    fn map(&mut self, n: usize, depth: usize) -> Result<()> {
        // Presizing the table would make its iteration order differ from Redis's.
        self.lua.push_table(0, 0)?;
        (0..n).try_for_each(|_| {
            self.value(depth + 1)?;
            self.value(depth + 1)?;
            self.lua.set()
        })
    }
}
