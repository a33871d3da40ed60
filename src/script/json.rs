//! The library `cjson`: JSON as lua-cjson 2.1 reads and writes it, settings included.

use std::sync::Arc;

use mlua::{Lua, MultiValue, Table, Value};
use parking_lot::Mutex;

use super::error;
use super::interrupt::{may_hold, spend};
use super::strings::{optional, string, type_name};

/// The settings that a script can change; they stay for scripts that follow, as in Redis.
#[derive(Clone, Copy)]
struct Settings {
    /// 0: off, 1: on, as with those below that are a `usize`.
    sparse_convert: usize,
    sparse_ratio: i64,
    sparse_safe: i64,
    encode_depth: i64,
    decode_depth: i64,
    precision: i64,
    /// Without effect: the buffer is never kept.
    keep_buffer: usize,
    /// 2: as null.
    invalid_numbers_written: usize,
    invalid_numbers_read: usize,
}

/// The largest number that C's int holds.
const INT_MAX: i64 = i32::MAX as i64;

/// Deeper than any setting: recursion here is on the thread's stack.
const DEPTH_MAX: i64 = 1000;
/// JSON's null in Lua: a light userdata that is a null pointer.
const NULL: Value = Value::NULL;

/// The table `cjson`.
pub fn library(lua: &Lua) -> mlua::Result<Table> {
    let settings = Arc::new(Mutex::new(Settings {
        sparse_convert: 0,
        sparse_ratio: 2,
        sparse_safe: 10,
        encode_depth: 1000,
        decode_depth: 1000,
        precision: 14,
        keep_buffer: 1,
        invalid_numbers_written: 0,
        invalid_numbers_read: 1,
    }));
    let cjson = lua.create_table()?;
    let s = settings.clone();
    cjson.raw_set(
        "encode",
        lua.create_function(move |lua, args: MultiValue| {
            if args.len() != 1 {
                return Err(error::argument(lua, 1, "encode", "expected 1 argument"));
            }
            let mut writer = Writer {
                lua,
                settings: *s.lock(),
                out: Vec::new(),
            };
            writer.value(&args[0], 0)?;
            lua.create_string(&writer.out)
        })?,
    )?;
    let s = settings.clone();
    cjson.raw_set(
        "decode",
        lua.create_function(move |lua, args: MultiValue| {
            if args.len() != 1 {
                return Err(error::argument(lua, 1, "decode", "expected 1 argument"));
            }
            let bytes = string(lua, &args, 0, "decode")?.as_bytes().to_vec();
            let settings = *s.lock();
            if bytes.len() >= 2 && (bytes[0] == 0 || bytes[1] == 0) {
                return Err(error::text(
                    lua,
                    "JSON parser does not support UTF-16 or UTF-32",
                ));
            }
            // As in C, a zero byte is the end.
            let bytes = bytes.split(|&b| b == 0).next().unwrap_or_default();
            let mut reader = Reader {
                lua,
                bytes,
                at: 0,
                depth: 0,
                settings,
            };
            let value = reader.value()?;
            reader.space();
            if reader.at < bytes.len() {
                return Err(reader.unexpected("the end"));
            }
            Ok(value)
        })?,
    )?;
    configuration(lua, &cjson, &settings)?;
    cjson.raw_set("null", NULL)?;
    // One with settings of its own.
    cjson.raw_set(
        "new",
        lua.create_function(|lua, _: MultiValue| library(lua))?,
    )?;
    cjson.raw_set("_NAME", "cjson")?;
    cjson.raw_set("_VERSION", "2.1.0")?;
    Ok(cjson)
}

/// Refuses more arguments than a setting's function takes.
fn at_most(lua: &Lua, args: &MultiValue, name: &str, most: usize) -> mlua::Result<()> {
    if args.len() > most {
        Err(error::argument(
            lua,
            most + 1,
            name,
            "found too many arguments",
        ))
    } else {
        Ok(())
    }
}

/// Sets a number within bounds; nil leaves it as it is.
fn set_integer(
    lua: &Lua,
    args: &MultiValue,
    at: usize,
    name: &str,
    (min, max): (i64, i64),
    setting: &mut i64,
) -> mlua::Result<()> {
    let value = optional(lua, args, at, name, *setting)?;
    if !(min..=max).contains(&value) {
        let why = format!("expected integer between {min} and {max}");
        return Err(error::argument(lua, 1, name, &why));
    }
    *setting = value;
    Ok(())
}

/// Sets the place of a word, of which the first two are `off` and `on`, by that or a boolean; nil leaves it as it is.
fn set_word(
    lua: &Lua,
    args: &MultiValue,
    name: &str,
    words: &[&str],
    setting: &mut usize,
) -> mlua::Result<Value> {
    match args.front() {
        None | Some(Value::Nil) => {}
        Some(Value::Boolean(on)) => *setting = usize::from(*on),
        Some(_) => {
            let word = string(lua, args, 0, name)?.to_string_lossy();
            let known = words.iter().position(|known| *known == word);
            *setting = known.ok_or_else(|| {
                error::argument(lua, 1, name, &format!("invalid option '{word}'"))
            })?;
        }
    }
    match *setting {
        0 | 1 => Ok(Value::Boolean(*setting == 1)),
        other => lua.create_string(words[other]).map(Value::String),
    }
}

/// The settings that are a word.
type Words = (
    &'static str,
    &'static [&'static str],
    fn(&mut Settings) -> &mut usize,
);
const WORDS: [Words; 3] = [
    ("encode_keep_buffer", &["off", "on"], |s| &mut s.keep_buffer),
    ("encode_invalid_numbers", &["off", "on", "null"], |s| {
        &mut s.invalid_numbers_written
    }),
    ("decode_invalid_numbers", &["off", "on"], |s| {
        &mut s.invalid_numbers_read
    }),
];

/// The settings that are a number, and the largest that it may be.
type Integers = (&'static str, i64, fn(&mut Settings) -> &mut i64);
const INTEGERS: [Integers; 3] = [
    ("encode_max_depth", INT_MAX, |s| &mut s.encode_depth),
    ("decode_max_depth", INT_MAX, |s| &mut s.decode_depth),
    ("encode_number_precision", 14, |s| &mut s.precision),
];

fn configuration(lua: &Lua, cjson: &Table, settings: &Arc<Mutex<Settings>>) -> mlua::Result<()> {
    for (name, words, setting) in WORDS {
        let s = settings.clone();
        let f = lua.create_function(move |lua, args: MultiValue| {
            at_most(lua, &args, name, 1)?;
            set_word(lua, &args, name, words, setting(&mut s.lock()))
        })?;
        cjson.raw_set(name, f)?;
    }
    for (name, max, setting) in INTEGERS {
        let s = settings.clone();
        let f = lua.create_function(move |lua, args: MultiValue| {
            at_most(lua, &args, name, 1)?;
            let mut s = s.lock();
            let setting = setting(&mut s);
            set_integer(lua, &args, 0, name, (1, max), setting)?;
            Ok(*setting)
        })?;
        cjson.raw_set(name, f)?;
    }
    let s = settings.clone();
    cjson.raw_set(
        "encode_sparse_array",
        lua.create_function(move |lua, args: MultiValue| {
            let name = "encode_sparse_array";
            at_most(lua, &args, name, 3)?;
            let mut s = s.lock();
            let convert = set_word(lua, &args, name, &["off", "on"], &mut s.sparse_convert)?;
            set_integer(lua, &args, 1, name, (0, INT_MAX), &mut s.sparse_ratio)?;
            set_integer(lua, &args, 2, name, (0, INT_MAX), &mut s.sparse_safe)?;
            Ok((convert, s.sparse_ratio, s.sparse_safe))
        })?,
    )
}

/// A number as C's `%.{precision}g` writes it.
pub fn general(value: f64, precision: usize) -> String {
    if value == 0.0 {
        return if value.is_sign_negative() {
            "-0".into()
        } else {
            "0".into()
        };
    }
    let scientific = format!("{:.*e}", precision - 1, value);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trim = |text: &str| {
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            text.to_owned()
        }
    };
    if exponent < -4 || exponent >= precision as i32 {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{}e{sign}{:02}", trim(mantissa), exponent.abs());
    }
    trim(&format!(
        "{:.*}",
        (precision as i32 - 1 - exponent).max(0) as usize,
        value
    ))
}

struct Writer<'a> {
    lua: &'a Lua,
    settings: Settings,
    out: Vec<u8>,
}

impl Writer<'_> {
    fn value(&mut self, value: &Value, depth: i64) -> mlua::Result<()> {
        may_hold(self.out.len())?;
        spend(self.lua, 1)?;
        match value {
            Value::Nil => self.out.extend_from_slice(b"null"),
            null if null.is_null() => self.out.extend_from_slice(b"null"),
            Value::Boolean(true) => self.out.extend_from_slice(b"true"),
            Value::Boolean(false) => self.out.extend_from_slice(b"false"),
            Value::Integer(n) => self.number(*n as f64)?,
            Value::Number(n) => self.number(*n)?,
            Value::String(text) => {
                spend(self.lua, text.as_bytes().len())?;
                self.string(&text.as_bytes());
            }
            Value::Table(table) => self.table(table, depth + 1)?,
            other => return Err(self.cannot(type_name(other), "type not supported")),
        }
        Ok(())
    }

    fn cannot(&self, what: &str, why: &str) -> mlua::Error {
        error::text(self.lua, format!("Cannot serialise {what}: {why}"))
    }

    fn number(&mut self, n: f64) -> mlua::Result<()> {
        if n.is_finite() {
            self.out
                .extend_from_slice(general(n, self.settings.precision as usize).as_bytes());
            return Ok(());
        }
        let text = match self.settings.invalid_numbers_written {
            0 => return Err(self.cannot("number", "must not be NaN or Inf")),
            1 if n.is_nan() => "nan",
            1 if n > 0.0 => "inf",
            1 => "-inf",
            _ => "null",
        };
        self.out.extend_from_slice(text.as_bytes());
        Ok(())
    }

    fn string(&mut self, text: &[u8]) {
        self.out.push(b'"');
        for &byte in text {
            match byte {
                b'"' => self.out.extend_from_slice(b"\\\""),
                b'\\' => self.out.extend_from_slice(b"\\\\"),
                b'/' => self.out.extend_from_slice(b"\\/"),
                8 => self.out.extend_from_slice(b"\\b"),
                9 => self.out.extend_from_slice(b"\\t"),
                10 => self.out.extend_from_slice(b"\\n"),
                12 => self.out.extend_from_slice(b"\\f"),
                13 => self.out.extend_from_slice(b"\\r"),
                0..32 | 127 => self
                    .out
                    .extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
    }

    /// The length of a table that is written as an array; `None`: it is an object.
    fn array_len(&self, table: &Table) -> mlua::Result<Option<i64>> {
        let (mut max, mut items) = (0i64, 0i64);
        for pair in table.pairs::<Value, Value>() {
            let (key, _) = pair?;
            spend(self.lua, 1)?;
            match key {
                Value::Integer(n) if n >= 1 => {
                    max = max.max(n);
                    items += 1;
                }
                _ => return Ok(None),
            }
        }
        let s = &self.settings;
        if s.sparse_ratio > 0 && max > items.saturating_mul(s.sparse_ratio) && max > s.sparse_safe {
            if s.sparse_convert == 0 {
                return Err(self.cannot("table", "excessively sparse array"));
            }
            return Ok(None);
        }
        Ok(Some(max))
    }

    fn table(&mut self, table: &Table, depth: i64) -> mlua::Result<()> {
        if depth > self.settings.encode_depth.min(DEPTH_MAX) {
            let text = format!("Cannot serialise, excessive nesting ({depth})");
            return Err(error::text(self.lua, text));
        }
        match self.array_len(table)? {
            Some(length) if length > 0 => {
                self.out.push(b'[');
                for i in 1..=length {
                    if i > 1 {
                        self.out.push(b',');
                    }
                    self.value(&table.raw_get(i)?, depth)?;
                }
                self.out.push(b']');
            }
            _ => {
                self.out.push(b'{');
                let mut first = true;
                for pair in table.pairs::<Value, Value>() {
                    let (key, value) = pair?;
                    if !std::mem::take(&mut first) {
                        self.out.push(b',');
                    }
                    match &key {
                        Value::String(text) => self.string(&text.as_bytes()),
                        Value::Integer(_) | Value::Number(_) => {
                            self.out.push(b'"');
                            self.value(&key, depth)?;
                            self.out.push(b'"');
                        }
                        other => {
                            let why = "table key must be a number or string";
                            return Err(self.cannot(type_name(other), why));
                        }
                    }
                    self.out.push(b':');
                    self.value(&value, depth)?;
                }
                self.out.push(b'}');
            }
        }
        Ok(())
    }
}

/// How long the number is that a text begins with, as C's strtod reads it; 0: there is none.
fn number_len(text: &[u8]) -> usize {
    let count = |at: usize, is: fn(&u8) -> bool| text.iter().skip(at).take_while(|b| is(b)).count();
    let sign = |at: usize| usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let begin = sign(0);
    for word in ["infinity", "inf", "nan"] {
        let there = text.get(begin..begin + word.len());
        if there.is_some_and(|t| t.eq_ignore_ascii_case(word.as_bytes())) {
            return begin + word.len();
        }
    }
    if matches!(text[begin..], [b'0', b'x' | b'X', digit, ..] if digit.is_ascii_hexdigit()) {
        return begin + 2 + count(begin + 2, u8::is_ascii_hexdigit);
    }
    let mut digits = count(begin, u8::is_ascii_digit);
    let mut end = begin + digits;
    if text.get(end) == Some(&b'.') {
        let behind = count(end + 1, u8::is_ascii_digit);
        (digits, end) = (digits + behind, end + 1 + behind);
    }
    if digits == 0 {
        return 0;
    }
    if matches!(text.get(end), Some(b'e' | b'E')) {
        let from = end + 1 + sign(end + 1);
        let exponent = count(from, u8::is_ascii_digit);
        if exponent > 0 {
            end = from + exponent;
        }
    }
    end
}

struct Reader<'a> {
    lua: &'a Lua,
    bytes: &'a [u8],
    at: usize,
    depth: i64,
    settings: Settings,
}

impl Reader<'_> {
    fn space(&mut self) {
        while matches!(self.bytes.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
    }

    /// The error of a token that is not what should be here.
    fn unexpected(&mut self, expected: &str) -> mlua::Error {
        let (bytes, at) = (self.bytes, self.at);
        let rest = &bytes[at..];
        let found = match rest.first() {
            None => "T_END",
            Some(b'{') => "T_OBJ_BEGIN",
            Some(b'}') => "T_OBJ_END",
            Some(b'[') => "T_ARR_BEGIN",
            Some(b']') => "T_ARR_END",
            Some(b'"') => {
                // One with a fault of its own is refused for that.
                if let Err(e) = self.string(expected) {
                    return e;
                }
                self.at = at;
                "T_STRING"
            }
            Some(b',') => "T_COMMA",
            Some(b':') => "T_COLON",
            Some(_) if rest.starts_with(b"true") || rest.starts_with(b"false") => "T_BOOLEAN",
            Some(_) if rest.starts_with(b"null") => "T_NULL",
            Some(b'-' | b'+' | b'0'..=b'9' | b'i' | b'I' | b'n' | b'N') => match self.number() {
                Ok(_) => "T_NUMBER",
                Err(found) => found,
            },
            Some(_) => "invalid token",
        };
        self.wrong(expected, found)
    }

    fn wrong(&self, expected: &str, found: &str) -> mlua::Error {
        let at = self.at + 1;
        error::text(
            self.lua,
            format!("Expected {expected} but found {found} at character {at}"),
        )
    }

    fn enter(&mut self) -> mlua::Result<()> {
        self.depth += 1;
        if self.depth > self.settings.decode_depth.min(DEPTH_MAX) {
            let (depth, at) = (self.depth, self.at + 1);
            let text = format!("Found too many nested data structures ({depth}) at character {at}");
            return Err(error::text(self.lua, text));
        }
        self.at += 1;
        self.space();
        Ok(())
    }

    fn word(&mut self, word: &str) -> bool {
        let found = self.bytes[self.at..].starts_with(word.as_bytes());
        if found {
            self.at += word.len();
        }
        found
    }

    fn value(&mut self) -> mlua::Result<Value> {
        spend(self.lua, 1)?;
        self.space();
        match self.bytes.get(self.at) {
            Some(b'{') => self.object(),
            Some(b'[') => self.array(),
            Some(b'"') => {
                let text = self.string("value")?;
                Ok(Value::String(self.lua.create_string(text)?))
            }
            Some(b't') if self.word("true") => Ok(Value::Boolean(true)),
            Some(b'f') if self.word("false") => Ok(Value::Boolean(false)),
            Some(b'n') if self.word("null") => Ok(NULL),
            Some(b'-' | b'+' | b'0'..=b'9' | b'i' | b'I' | b'n' | b'N') => match self.number() {
                Ok((n, length)) => {
                    self.at += length;
                    Ok(Value::Number(n))
                }
                Err(found) => Err(self.wrong("value", found)),
            },
            _ => Err(self.unexpected("value")),
        }
    }

    /// The number that is here and its length, or what is here instead.
    fn number(&self) -> Result<(f64, usize), &'static str> {
        let rest = &self.bytes[self.at..];
        let length = number_len(rest);
        let text = std::str::from_utf8(&rest[..length]).unwrap_or("");
        let digits = text.trim_start_matches(['-', '+']);
        let parsed = match digits
            .strip_prefix("0x")
            .or_else(|| digits.strip_prefix("0X"))
        {
            Some(hexadecimal) => u64::from_str_radix(hexadecimal, 16).ok().map(|n| {
                if text.starts_with('-') {
                    -(n as f64)
                } else {
                    n as f64
                }
            }),
            None => text.parse::<f64>().ok(),
        };
        let invalid = text.starts_with('+')
            || digits.starts_with(['i', 'I', 'n', 'N'])
            || digits.len() > 1
                && digits.starts_with('0')
                && !digits.starts_with("0.")
                && !digits.starts_with("0e")
                && !digits.starts_with("0E");
        let reads_invalid = self.settings.invalid_numbers_read == 1;
        match (parsed, rest.first()) {
            (Some(n), _) if !invalid || reads_invalid => Ok((n, length)),
            (_, Some(b'-' | b'0'..=b'9')) => Err("invalid number"),
            (_, Some(b'+')) if reads_invalid => Err("invalid number"),
            _ => Err("invalid token"),
        }
    }

    fn array(&mut self) -> mlua::Result<Value> {
        self.enter()?;
        let table = self.lua.create_table()?;
        let mut length = 0;
        if self.bytes.get(self.at) != Some(&b']') {
            loop {
                let value = self.value()?;
                length += 1;
                table.raw_set(length, value)?;
                self.space();
                match self.bytes.get(self.at) {
                    Some(b',') => self.at += 1,
                    Some(b']') => break,
                    _ => return Err(self.unexpected("comma or array end")),
                }
            }
        }
        self.at += 1;
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    fn object(&mut self) -> mlua::Result<Value> {
        self.enter()?;
        let table = self.lua.create_table()?;
        if self.bytes.get(self.at) != Some(&b'}') {
            loop {
                self.space();
                if self.bytes.get(self.at) != Some(&b'"') {
                    return Err(self.unexpected("object key string"));
                }
                let key = self.string("object key string")?;
                self.space();
                if self.bytes.get(self.at) != Some(&b':') {
                    return Err(self.unexpected("colon"));
                }
                self.at += 1;
                let value = self.value()?;
                table.raw_set(self.lua.create_string(key)?, value)?;
                self.space();
                match self.bytes.get(self.at) {
                    Some(b',') => self.at += 1,
                    Some(b'}') => break,
                    _ => return Err(self.unexpected("comma or object end")),
                }
            }
        }
        self.at += 1;
        self.depth -= 1;
        Ok(Value::Table(table))
    }

    fn hex4(&self, at: usize) -> Option<u32> {
        let digits = self.bytes.get(at..at + 4)?;
        let all_hex = digits.iter().all(u8::is_ascii_hexdigit);
        all_hex
            .then(|| u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok())
            .flatten()
    }

    /// A string, where `expected` should be.
    fn string(&mut self, expected: &str) -> mlua::Result<Vec<u8>> {
        self.at += 1;
        let mut text = Vec::new();
        loop {
            let Some(&byte) = self.bytes.get(self.at) else {
                return Err(self.wrong(expected, "unexpected end of string"));
            };
            self.at += 1;
            match byte {
                b'"' => {
                    spend(self.lua, text.len())?;
                    return Ok(text);
                }
                b'\\' => {
                    if let Err(found) = self.escape(&mut text) {
                        self.at -= 1;
                        return Err(self.wrong(expected, found));
                    }
                }
                _ => text.push(byte),
            }
        }
    }

    /// What stands behind a backslash, or what is wrong with it.
    fn escape(&mut self, text: &mut Vec<u8>) -> Result<(), &'static str> {
        let byte = self.bytes.get(self.at).copied().unwrap_or(0);
        let plain = match byte {
            b'"' | b'\\' | b'/' => byte,
            b'b' => 8,
            b'f' => 12,
            b'n' => 10,
            b'r' => 13,
            b't' => 9,
            b'u' => {
                let high = self.hex4(self.at + 1);
                let low = (self.bytes.get(self.at + 5..self.at + 7) == Some(b"\\u"))
                    .then(|| self.hex4(self.at + 7))
                    .flatten();
                let (code, used) = match (high, low) {
                    (Some(h @ 0xD800..0xDC00), Some(l @ 0xDC00..0xE000)) => {
                        (Some(0x10000 + ((h - 0xD800) << 10) + (l - 0xDC00)), 11)
                    }
                    (code, _) => (code, 5),
                };
                let code = code.and_then(char::from_u32);
                let code = code.ok_or("invalid unicode escape code")?;
                text.extend_from_slice(code.encode_utf8(&mut [0; 4]).as_bytes());
                self.at += used;
                return Ok(());
            }
            _ => return Err("invalid escape code"),
        };
        text.push(plain);
        self.at += 1;
        Ok(())
    }
}
