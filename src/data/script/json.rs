//! The `cjson` library, compatible with lua-cjson 2.1. This file has its function table and
//! settings.
//!
//! Each `cjson` instance keeps its settings in a table that is its functions' upvalue. As in Redis,
//! a setting that one script changes stays in effect for later scripts.

mod decode;
mod encode;

use crate::error::{self, Result};
use crate::lua::{Lua, Native, Value};

/// Upper bound on `encode_max_depth` and `decode_max_depth`, because encoding and decoding recurse
/// on the thread's stack.
const DEPTH_MAX: i64 = 1000;
const INT_MAX: i64 = i32::MAX as i64;
const SWITCH: &[&str] = &["off", "on"];

/// A cjson setting: its index in the settings table (the functions' upvalue), and its default
/// value. A keyword such as `on` is stored as its index in the list of allowed words.
#[derive(Clone, Copy)]
struct Setting(i64, i64);

const SPARSE_CONVERT: Setting = Setting(1, 0);
const SPARSE_RATIO: Setting = Setting(2, 2);
const SPARSE_SAFE: Setting = Setting(3, 10);
const ENCODE_DEPTH: Setting = Setting(4, 1000);
const DECODE_DEPTH: Setting = Setting(5, 1000);
const PRECISION: Setting = Setting(6, 14);
/// Accepted for compatibility, but has no effect.
const KEEP_BUFFER: Setting = Setting(7, 1);
const ENCODE_INVALID: Setting = Setting(8, 0);
const DECODE_INVALID: Setting = Setting(9, 1);

const FUNCTIONS: &[(&str, Native)] = &[
    ("encode", |lua| encode::encode(one_argument(lua)?)),
    ("decode", |lua| decode::decode(one_argument(lua)?)),
    ("new", push_library),
    ("encode_keep_buffer", |lua| {
        KEEP_BUFFER.configure_keyword(at_most(lua, 1)?, SWITCH)
    }),
    ("encode_invalid_numbers", |lua| {
        ENCODE_INVALID.configure_keyword(at_most(lua, 1)?, &["off", "on", "null"])
    }),
    ("decode_invalid_numbers", |lua| {
        DECODE_INVALID.configure_keyword(at_most(lua, 1)?, SWITCH)
    }),
    ("encode_max_depth", |lua| {
        ENCODE_DEPTH.configure_integer(at_most(lua, 1)?, 0, (1, INT_MAX))
    }),
    ("decode_max_depth", |lua| {
        DECODE_DEPTH.configure_integer(at_most(lua, 1)?, 0, (1, INT_MAX))
    }),
    ("encode_number_precision", |lua| {
        PRECISION.configure_integer(at_most(lua, 1)?, 0, (1, 14))
    }),
    ("encode_sparse_array", |lua| {
        SPARSE_CONVERT.configure_keyword(at_most(lua, 3)?, SWITCH)?;
        SPARSE_RATIO.configure_integer(lua, 1, (0, INT_MAX))?;
        SPARSE_SAFE.configure_integer(lua, 2, (0, INT_MAX))
    }),
];

/// Pushes a new instance of the `cjson` library, with its own settings.
pub(crate) fn push_library(lua: &Lua) -> Result<()> {
    lua.with_new_table(|settings| {
        lua.push_record("null", || lua.push_null())?;
        lua.set_strings(&[("_NAME", "cjson"), ("_VERSION", "2.1.0")])?;
        lua.set_natives(FUNCTIONS, Some(settings))
    })
}

fn one_argument(lua: &Lua) -> Result<&Lua> {
    if lua.count() != 1 {
        return Err(error::argument(lua, 1, "expected 1 argument"));
    }
    Ok(lua)
}

fn at_most(lua: &Lua, max: usize) -> Result<&Lua> {
    if lua.count() > max {
        return Err(error::argument(lua, max + 1, "found too many arguments"));
    }
    Ok(lua)
}

impl Setting {
    fn get(self, lua: &Lua) -> Result<i64> {
        let stored = lua.upvalue().index(self.0, |value| Ok(value.as_integer()));
        Ok(stored?.unwrap_or(self.1))
    }

    fn set(self, lua: &Lua, value: i64) -> Result<()> {
        lua.push_number(value as f64)?;
        lua.upvalue().set_index(self.0)
    }

    /// Updates an integer setting from argument `at`, unless that is nil, and pushes the result.
    fn configure_integer(self, lua: &Lua, at: usize, (min, max): (i64, i64)) -> Result<()> {
        let value = lua.integer_or(at, self.get(lua)?)?;
        if !(min..=max).contains(&value) {
            let reason = format!("expected integer between {min} and {max}");
            return Err(error::argument(lua, 1, &reason));
        }
        self.set(lua, value)?;
        lua.push_number(value as f64)
    }

    /// Like `configure_integer`, for a setting that is one of `words`. `false` and `true` select
    /// the first two.
    fn configure_keyword(self, lua: &Lua, words: &[&str]) -> Result<()> {
        let value = match lua.argument(0) {
            Value::Nil => self.get(lua)? as usize,
            Value::Boolean(on) => on.into(),
            _ => {
                let word = lua.string(0)?;
                let word = String::from_utf8_lossy(&word);
                let known = words.iter().position(|known| *known == word);
                known.ok_or_else(|| error::argument(lua, 1, &format!("invalid option '{word}'")))?
            }
        };

        self.set(lua, value as i64)?;
        match value {
            0 | 1 => lua.push_boolean(value == 1),
            _ => lua.push_string(words[value].as_bytes()),
        }
    }
}
