//! Reads arguments with Lua's coercions, and builds the tables and strings that libraries return.
//!
//! Arguments are counted from 0 here, and from 1 in error messages.

use std::borrow::Cow;

use crate::error::{self, Error, Result};
use crate::lua::{Lua, Native, Table, Value};

/// Number of significant digits with which Lua converts a number to a string.
const LUA_PRECISION: usize = 14;

impl<'a> Value<'a> {
    pub(crate) fn type_name(self) -> &'static str {
        match self {
            Value::Nil => "nil",
            Value::Boolean(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Table(_) => "table",
            Value::Function(_) => "function",
            Value::Null => "userdata",
            Value::Thread => "thread",
        }
    }

    pub(crate) fn is_true(self) -> bool {
        !matches!(self, Value::Nil | Value::Boolean(false))
    }

    pub(crate) fn as_bytes(self) -> Option<&'a [u8]> {
        match self {
            Value::String(text) => Some(text),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn as_integer(self) -> Option<i64> {
        match self {
            Value::Number(n) => integer(n),
            _ => None,
        }
    }

    /// Returns a string's bytes, or a number formatted as a string. Returns `None` for other types.
    #[inline]
    pub(crate) fn to_text(self) -> Option<Cow<'a, [u8]>> {
        match self {
            Value::String(text) => Some(Cow::Borrowed(text)),
            Value::Number(n) => {
                let mut text = Vec::new();
                write_number(n, LUA_PRECISION, &mut text);
                Some(Cow::Owned(text))
            }
            _ => None,
        }
    }
}

impl Table<'_> {
    /// Returns a copy of the field `name`, if it holds a string.
    pub(crate) fn text(self, name: &str) -> Result<Option<Vec<u8>>> {
        self.field(name, |value| Ok(value.as_bytes().map(<[u8]>::to_vec)))
    }
}

/// Converts `n` to an `i64` if it is a whole number within range.
#[inline]
pub(crate) fn integer(n: f64) -> Option<i64> {
    Some(n as i64).filter(|&whole| whole as f64 == n && whole != i64::MAX)
}

/// Appends a number as C's `%.{precision}g` writes it. The precision is 1 to 14.
pub(crate) fn write_number(n: f64, precision: usize, out: &mut Vec<u8>) {
    if n.is_sign_negative() {
        out.push(b'-');
    }
    let n = n.abs();
    if let Some(whole) = integer(n).filter(|whole| *whole < 10_i64.pow(precision as u32)) {
        return out.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
    }

    let scientific = format!("{:.*e}", precision - 1, n);
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return out.extend_from_slice(if n.is_nan() { b"nan" } else { b"inf" });
    };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let is_fixed = (-4..precision as i32).contains(&exponent);

    let digits = mantissa.bytes().filter(u8::is_ascii_digit);
    let zeros = if is_fixed { (-exponent).max(0) } else { 0 };
    let point = out.len() + 1 + if is_fixed { exponent.max(0) } else { 0 } as usize;
    out.extend(std::iter::repeat_n(b'0', zeros as usize).chain(digits));
    while out.len() > point && out.pop_if(|digit| *digit == b'0').is_some() {}
    if out.len() > point {
        out.insert(point, b'.');
    }

    if !is_fixed {
        out.extend_from_slice(format!("e{exponent:+03}").as_bytes());
    }
}

impl Lua {
    #[inline]
    pub(crate) fn string(&self, at: usize) -> Result<Cow<'_, [u8]>> {
        let text = self.argument(at).to_text();
        text.ok_or_else(|| self.wrong_type(at, "string"))
    }

    /// Returns argument `at` as a number, if it is a number or a numeric string.
    #[inline]
    pub(crate) fn try_number(&self, at: usize) -> Result<Option<f64>> {
        match self.argument(at) {
            Value::Number(n) => Ok(Some(n)),
            Value::String(text) => self.parse_number(text),
            _ => Ok(None),
        }
    }

    #[inline]
    pub(crate) fn number(&self, at: usize) -> Result<f64> {
        let number = self.try_number(at)?;
        number.ok_or_else(|| self.wrong_type(at, "number"))
    }

    /// Returns argument `at` truncated to an integer, or `default` if it is nil.
    #[inline]
    pub(crate) fn integer_or(&self, at: usize, default: i64) -> Result<i64> {
        match self.argument(at) {
            Value::Nil => Ok(default),
            _ => Ok(self.number(at)? as i64),
        }
    }

    #[inline]
    pub(crate) fn table(&self, at: usize) -> Result<Table<'_>> {
        match self.argument(at) {
            Value::Table(table) => Ok(table),
            _ => Err(self.wrong_type(at, "table")),
        }
    }

    #[cold]
    fn wrong_type(&self, at: usize, wanted: &str) -> Error {
        let got = if at < self.count() {
            self.argument(at).type_name()
        } else {
            "no value"
        };
        error::argument(self, at + 1, &format!("{wanted} expected, got {got}"))
    }

    /// Pushes the string that `write` produces.
    #[inline]
    pub(crate) fn push_written(
        &self,
        write: impl FnOnce(&mut Vec<u8>) -> Result<()>,
    ) -> Result<()> {
        self.context().with_buffer(|out| {
            write(out)?;
            self.push_string(out)
        })
    }

    /// Stores the value that `push` pushes as a field of the table on top of the stack.
    #[inline]
    pub(crate) fn set_field(&self, name: &str, push: impl FnOnce() -> Result<()>) -> Result<()> {
        self.push_string(name.as_bytes())?;
        push()?;
        self.set()
    }

    /// Pushes a table with one field.
    pub(crate) fn push_record(&self, name: &str, push: impl FnOnce() -> Result<()>) -> Result<()> {
        self.push_table(0, 1)?;
        self.set_field(name, push)
    }

    /// Adds functions to the table on top of the stack.
    pub(crate) fn set_natives(
        &self,
        natives: &[(&str, Native)],
        upvalue: Option<Table>,
    ) -> Result<()> {
        natives.iter().try_for_each(|(name, f)| {
            self.set_field(name, || {
                upvalue.map_or_else(|| self.push_nil(), Table::push)?;
                self.push_native(*f)
            })
        })
    }

    /// Adds strings to the table on top of the stack.
    pub(crate) fn set_strings(&self, strings: &[(&str, &str)]) -> Result<()> {
        let mut strings = strings.iter();
        strings
            .try_for_each(|(name, text)| self.set_field(name, || self.push_string(text.as_bytes())))
    }

    /// Pushes a table of functions.
    pub(crate) fn push_library(&self, natives: &[(&str, Native)]) -> Result<()> {
        self.push_table(0, natives.len())?;
        self.set_natives(natives, None)
    }

    /// Calls `f` with a new table, and then removes that table from the stack. Values that `f`
    /// pushes stay on the stack.
    pub(crate) fn with_new_table(&self, f: impl FnOnce(Table<'_>) -> Result<()>) -> Result<()> {
        self.push_table(0, 0)?;
        self.replace(|value| match value {
            Value::Table(table) => f(table),
            _ => unreachable!("a table was just pushed"),
        })
    }
}
