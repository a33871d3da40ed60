//! `cjson.decode`, with lua-cjson's extensions and error texts.

use std::borrow::Cow;

use super::{DECODE_DEPTH, DECODE_INVALID, DEPTH_MAX};
use crate::error::{self, Error, Result};
use crate::interrupt::spend;
use crate::lua::Lua;

/// A malformed token in a JSON text.
#[derive(Clone, Copy)]
enum BadToken {
    Number,
    Escape,
    UnicodeEscape,
    Other,
}

impl BadToken {
    /// The token's description in a syntax error.
    fn text(self) -> &'static str {
        match self {
            BadToken::Number => "invalid number",
            BadToken::Escape => "invalid escape code",
            BadToken::UnicodeEscape => "invalid unicode escape code",
            BadToken::Other => "invalid token",
        }
    }
}

pub(super) fn decode(lua: &Lua) -> Result<()> {
    let bytes = lua.string(0)?;
    if let [0, _, ..] | [_, 0, ..] = *bytes {
        let reason = "JSON parser does not support UTF-16 or UTF-32";
        return Err(error::text(lua, reason));
    }

    // As in C, a zero byte ends the text.
    let text = std::ffi::CStr::from_bytes_until_nul(&bytes);
    let bytes = text.map_or(&*bytes, |text| text.to_bytes());
    let mut parser = Parser {
        lua,
        bytes,
        at: 0,
        depth: 0,
        depth_max: DECODE_DEPTH.get(lua)?.min(DEPTH_MAX),
        accepts_invalid_numbers: DECODE_INVALID.get(lua)? == 1,
    };

    parser.value()?;
    parser.skip_whitespace();
    if parser.at < bytes.len() {
        return Err(parser.unexpected("the end"));
    }
    Ok(())
}

/// The length of the number at the start of `text`, by the rules of `strtod`; 0 if there is none.
fn number_len(text: &[u8]) -> usize {
    let count = |at: usize, is: fn(&u8) -> bool| text.iter().skip(at).take_while(|b| is(b)).count();
    let sign = |at: usize| usize::from(matches!(text.get(at), Some(b'+' | b'-')));
    let begin = sign(0);

    for word in ["infinity", "inf", "nan"] {
        let candidate = text.get(begin..begin + word.len());
        if candidate.is_some_and(|t| t.eq_ignore_ascii_case(word.as_bytes())) {
            return begin + word.len();
        }
    }
    if matches!(text[begin..], [b'0', b'x' | b'X', digit, ..] if digit.is_ascii_hexdigit()) {
        return begin + 2 + count(begin + 2, u8::is_ascii_hexdigit);
    }

    let mut digits = count(begin, u8::is_ascii_digit);
    let mut end = begin + digits;
    if text.get(end) == Some(&b'.') {
        let fraction_digits = count(end + 1, u8::is_ascii_digit);
        digits += fraction_digits;
        end += 1 + fraction_digits;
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

struct Parser<'a> {
    lua: &'a Lua,
    bytes: &'a [u8],
    at: usize,
    depth: i64,
    depth_max: i64,
    /// Whether NaN, infinities and hexadecimal numbers are accepted.
    accepts_invalid_numbers: bool,
}

impl<'a> Parser<'a> {
    fn skip_whitespace(&mut self) {
        while matches!(self.bytes.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
    }

    /// The error for an unexpected token at the current position.
    fn unexpected(&mut self, expected: &str) -> Error {
        let bytes = self.bytes;
        let at = self.at;
        let rest = &bytes[at..];
        let found = match rest.first() {
            None => "T_END",
            Some(b'{') => "T_OBJ_BEGIN",
            Some(b'}') => "T_OBJ_END",
            Some(b'[') => "T_ARR_BEGIN",
            Some(b']') => "T_ARR_END",
            Some(b'"') => {
                // A malformed string reports its own error instead.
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
                Err(found) => found.text(),
            },
            Some(_) => "invalid token",
        };
        self.syntax_error(expected, found)
    }

    fn syntax_error(&self, expected: &str, found: &str) -> Error {
        let at = self.at + 1;
        error::text(
            self.lua,
            format!("Expected {expected} but found {found} at character {at}"),
        )
    }

    fn enter(&mut self) -> Result<()> {
        self.depth += 1;
        if self.depth > self.depth_max {
            let depth = self.depth;
            let at = self.at + 1;
            let text = format!("Found too many nested data structures ({depth}) at character {at}");
            return Err(error::text(self.lua, text));
        }
        self.at += 1;
        self.skip_whitespace();
        Ok(())
    }

    fn take_keyword(&mut self, word: &str) -> bool {
        let found = self.bytes[self.at..].starts_with(word.as_bytes());
        if found {
            self.at += word.len();
        }
        found
    }

    fn value(&mut self) -> Result<()> {
        spend(self.lua, 1)?;
        self.skip_whitespace();
        match self.bytes.get(self.at) {
            Some(b'{') => self.object(),
            Some(b'[') => self.array(),
            Some(b'"') => {
                let text = self.string("value")?;
                self.lua.push_string(&text)
            }
            Some(b't') if self.take_keyword("true") => self.lua.push_boolean(true),
            Some(b'f') if self.take_keyword("false") => self.lua.push_boolean(false),
            Some(b'n') if self.take_keyword("null") => self.lua.push_null(),
            Some(b'-' | b'+' | b'0'..=b'9' | b'i' | b'I' | b'n' | b'N') => match self.number() {
                Ok((n, length)) => {
                    self.at += length;
                    self.lua.push_number(n)
                }
                Err(found) => Err(self.syntax_error("value", found.text())),
            },
            _ => Err(self.unexpected("value")),
        }
    }

    /// Parses the number at the current position without consuming it. Returns its value and its
    /// length in bytes.
    fn number(&self) -> Result<(f64, usize), BadToken> {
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
        match (parsed, rest.first()) {
            (Some(n), _) if !invalid || self.accepts_invalid_numbers => Ok((n, length)),
            (_, Some(b'-' | b'0'..=b'9')) => Err(BadToken::Number),
            (_, Some(b'+')) if self.accepts_invalid_numbers => Err(BadToken::Number),
            _ => Err(BadToken::Other),
        }
    }

    fn array(&mut self) -> Result<()> {
        self.enter()?;
        self.lua.push_table(0, 0)?;

        let mut length = 0;
        if self.bytes.get(self.at) != Some(&b']') {
            loop {
                self.value()?;
                length += 1;
                self.lua.set_index(length)?;
                self.skip_whitespace();
                match self.bytes.get(self.at) {
                    Some(b',') => self.at += 1,
                    Some(b']') => break,
                    _ => return Err(self.unexpected("comma or array end")),
                }
            }
        }

        self.at += 1;
        self.depth -= 1;
        Ok(())
    }

    fn object(&mut self) -> Result<()> {
        self.enter()?;
        self.lua.push_table(0, 0)?;

        if self.bytes.get(self.at) != Some(&b'}') {
            loop {
                self.skip_whitespace();
                if self.bytes.get(self.at) != Some(&b'"') {
                    return Err(self.unexpected("object key string"));
                }
                let key = self.string("object key string")?;
                self.skip_whitespace();
                if self.bytes.get(self.at) != Some(&b':') {
                    return Err(self.unexpected("colon"));
                }
                self.at += 1;

                self.lua.push_string(&key)?;
                self.value()?;
                self.lua.set()?;
                self.skip_whitespace();
                match self.bytes.get(self.at) {
                    Some(b',') => self.at += 1,
                    Some(b'}') => break,
                    _ => return Err(self.unexpected("comma or object end")),
                }
            }
        }

        self.at += 1;
        self.depth -= 1;
        Ok(())
    }

    fn hex4(&self, at: usize) -> Option<u32> {
        let digits = self.bytes.get(at..at + 4)?;
        let all_hex = digits.iter().all(u8::is_ascii_hexdigit);
        all_hex
            .then(|| u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok())
            .flatten()
    }

    /// Parses a string. `expected` describes it in error messages.
    fn string(&mut self, expected: &str) -> Result<Cow<'a, [u8]>> {
        self.at += 1;
        let rest = &self.bytes[self.at..];
        let special = rest.iter().position(|b| matches!(b, b'"' | b'\\'));
        if let Some(length) = special.filter(|at| rest[*at] == b'"') {
            self.at += length + 1;
            spend(self.lua, length)?;
            return Ok(Cow::Borrowed(&rest[..length]));
        }

        let mut text = Vec::new();
        loop {
            let Some(&byte) = self.bytes.get(self.at) else {
                return Err(self.syntax_error(expected, "unexpected end of string"));
            };
            self.at += 1;
            match byte {
                b'"' => {
                    spend(self.lua, text.len())?;
                    return Ok(Cow::Owned(text));
                }
                b'\\' => {
                    if let Err(found) = self.escape(&mut text) {
                        self.at -= 1;
                        return Err(self.syntax_error(expected, found.text()));
                    }
                }
                _ => text.push(byte),
            }
        }
    }

    /// Decodes the escape sequence after a backslash into `text`.
    fn escape(&mut self, text: &mut Vec<u8>) -> Result<(), BadToken> {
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
                let code = code.ok_or(BadToken::UnicodeEscape)?;
                text.extend_from_slice(code.encode_utf8(&mut [0; 4]).as_bytes());
                self.at += used;
                return Ok(());
            }
            _ => return Err(BadToken::Escape),
        };

        text.push(plain);
        self.at += 1;
        Ok(())
    }
}
