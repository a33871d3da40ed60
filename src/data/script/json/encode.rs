//! `cjson.encode`, with lua-cjson's output and error texts.

use super::{
    DEPTH_MAX, ENCODE_DEPTH, ENCODE_INVALID, PRECISION, SPARSE_CONVERT, SPARSE_RATIO, SPARSE_SAFE,
};
use crate::error::{self, Error, Result};
use crate::interrupt::{check_string_len, spend};
use crate::lua::{Lua, Table, Value};
use crate::values::write_number;

pub(super) fn encode(lua: &Lua) -> Result<()> {
    lua.push_written(|out| {
        let mut writer = Writer {
            lua,
            depth_max: ENCODE_DEPTH.get(lua)?.min(DEPTH_MAX),
            precision: PRECISION.get(lua)? as usize,
            out,
        };
        writer.value(lua.argument(0), 0)
    })
}

struct Writer<'a> {
    lua: &'a Lua,
    depth_max: i64,
    precision: usize,
    out: &'a mut Vec<u8>,
}

impl Writer<'_> {
    fn value(&mut self, value: Value<'_>, depth: i64) -> Result<()> {
        check_string_len(self.out.len())?;
        spend(self.lua, 1)?;
        match value {
            Value::Nil | Value::Null => self.out.extend_from_slice(b"null"),
            Value::Boolean(true) => self.out.extend_from_slice(b"true"),
            Value::Boolean(false) => self.out.extend_from_slice(b"false"),
            Value::Number(n) => self.number(n)?,
            Value::String(text) => self.string(text)?,
            Value::Table(table) => self.table(table, depth + 1)?,
            other => return Err(self.serialization_error(other.type_name(), "type not supported")),
        }
        Ok(())
    }

    fn serialization_error(&self, type_name: &str, reason: &str) -> Error {
        error::text(self.lua, format!("Cannot serialise {type_name}: {reason}"))
    }

    fn number(&mut self, n: f64) -> Result<()> {
        if n.is_finite() {
            write_number(n, self.precision, self.out);
            return Ok(());
        }
        let text = match ENCODE_INVALID.get(self.lua)? {
            0 => return Err(self.serialization_error("number", "must not be NaN or Inf")),
            1 if n.is_nan() => "nan",
            1 if n > 0.0 => "inf",
            1 => "-inf",
            _ => "null",
        };
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn string(&mut self, mut text: &[u8]) -> Result<()> {
        spend(self.lua, text.len())?;
        self.out.push(b'"');

        let is_escaped = |byte: &u8| matches!(byte, 0..32 | b'"' | b'\\' | b'/' | 127);
        while let Some(at) = text.iter().position(is_escaped) {
            check_string_len(self.out.len())?;
            self.out.extend_from_slice(&text[..at]);
            self.out.push(b'\\');
            match text[at] {
                8 => self.out.push(b'b'),
                9 => self.out.push(b't'),
                10 => self.out.push(b'n'),
                12 => self.out.push(b'f'),
                13 => self.out.push(b'r'),
                byte @ (0..32 | 127) => {
                    let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
                    self.out
                        .extend([b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)]);
                }
                byte => self.out.push(byte),
            }
            text = &text[at + 1..];
        }

        self.out.extend_from_slice(text);
        self.out.push(b'"');
        Ok(())
    }

    /// Returns a table's length if it is encoded as a JSON array, or 0 if it is encoded as an
    /// object.
    fn array_len(&self, table: Table<'_>) -> Result<i64> {
        let lua = self.lua;
        let mut max = 0;
        let mut items = 0_i64;
        let is_array = table.all(|key, _| {
            spend(lua, 1)?;
            let index = key.as_integer().unwrap_or(0);
            max = index.max(max);
            items += 1;
            Ok(index >= 1)
        })?;
        if !is_array {
            return Ok(0);
        }

        let ratio = if max > items {
            SPARSE_RATIO.get(lua)?
        } else {
            0
        };
        if ratio > 0 && max > items.saturating_mul(ratio) && max > SPARSE_SAFE.get(lua)? {
            return match SPARSE_CONVERT.get(lua)? {
                0 => Err(self.serialization_error("table", "excessively sparse array")),
                _ => Ok(0),
            };
        }
        Ok(max)
    }

    fn table(&mut self, table: Table<'_>, depth: i64) -> Result<()> {
        if depth > self.depth_max {
            let text = format!("Cannot serialise, excessive nesting ({depth})");
            return Err(error::text(self.lua, text));
        }

        let length = self.array_len(table)?;
        if length > 0 {
            for i in 1..=length {
                self.out.push(if i == 1 { b'[' } else { b',' });
                table.index(i, |item| self.value(item, depth))?;
            }
            self.out.push(b']');
            return Ok(());
        }

        self.out.push(b'{');
        let mut first = true;
        table.all(|key, value| {
            if !std::mem::take(&mut first) {
                self.out.push(b',');
            }
            match key {
                Value::String(text) => self.string(text)?,
                Value::Number(n) => {
                    self.out.push(b'"');
                    self.number(n)?;
                    self.out.push(b'"');
                }
                other => {
                    let reason = "table key must be a number or string";
                    return Err(self.serialization_error(other.type_name(), reason));
                }
            }
            self.out.push(b':');
            self.value(value, depth).map(|()| true)
        })?;
        self.out.push(b'}');
        Ok(())
    }
}
