//! The `struct` library, which packs numbers and strings into bytes according to a format. It is
//! compatible with version 0.2 of Roberto Ierusalimschy's library.

use crate::error::{self, Result};
use crate::interrupt::{check_string_len, spend};
use crate::lua::{Lua, Native, Value};

pub(crate) const FUNCTIONS: &[(&str, Native)] =
    &[("pack", pack), ("unpack", unpack), ("size", size)];

/// The largest size of the formats `i` and `I`, in bytes.
const INT_SIZE_MAX: usize = 32;

/// A parser for a format string.
struct Format<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
    little: bool,
    align: usize,
}

/// One item of a format.
struct Item {
    kind: u8,
    size: usize,
    padding: usize,
}

impl<'a> Format<'a> {
    fn new(lua: &'a Lua, text: &'a [u8]) -> Self {
        Format {
            lua,
            text,
            at: 0,
            little: true,
            align: 1,
        }
    }

    fn number(&mut self, default: usize) -> Result<usize> {
        let digits = self.text[self.at..]
            .iter()
            .take_while(|b| b.is_ascii_digit())
            .count();
        if digits == 0 {
            return Ok(default);
        }
        let text = std::str::from_utf8(&self.text[self.at..self.at + digits]).unwrap_or("");
        self.at += digits;
        match text.parse::<i32>() {
            Ok(n) => Ok(n as usize),
            Err(_) => Err(error::text(self.lua, "integral size overflow")),
        }
    }

    /// Parses the next item, and computes its padding at data offset `offset`.
    fn next(&mut self, offset: usize) -> Result<Option<Item>> {
        while let Some(&kind) = self.text.get(self.at) {
            self.at += 1;
            spend(self.lua, 1)?;
            let size = match kind {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'f' => 4,
                b'i' | b'I' => {
                    let size = self.number(4)?;
                    if size > INT_SIZE_MAX {
                        let text =
                            format!("integral size {size} is larger than limit of {INT_SIZE_MAX}");
                        return Err(error::text(self.lua, text));
                    }
                    size
                }
                b'c' => self.number(1)?,
                b's' => 0,
                b' ' => continue,
                b'<' => {
                    self.little = true;
                    continue;
                }
                b'>' => {
                    self.little = false;
                    continue;
                }
                b'!' => {
                    self.align = self.number(8)?;
                    if self.align == 0 || self.align & (self.align - 1) != 0 {
                        let text = format!("alignment {} is not a power of 2", self.align);
                        return Err(error::text(self.lua, text));
                    }
                    continue;
                }
                _ => {
                    let reason = format!("invalid format option '{}'", char::from(kind));
                    return Err(error::argument(self.lua, 1, &reason));
                }
            };

            let align = if matches!(kind, b'c' | b's' | b'x') {
                1
            } else {
                size.min(self.align)
            };
            let padding = if align > 1 {
                (align - (offset & (align - 1))) & (align - 1)
            } else {
                0
            };

            return Ok(Some(Item {
                kind,
                size,
                padding,
            }));
        }
        Ok(None)
    }

    fn write_integer(&self, out: &mut Vec<u8>, value: i64, size: usize) {
        let little = value.to_le_bytes();
        // Redis pads beyond eight bytes with zeros, even for negative numbers.
        let byte = |i: usize| little.get(i).copied().unwrap_or(0);
        if self.little {
            out.extend((0..size).map(byte))
        } else {
            out.extend((0..size).rev().map(byte))
        }
    }

    fn get(&self, bytes: &[u8], signed: bool) -> f64 {
        let fold = |all: u64, b: &u8| all << 8 | u64::from(*b);
        let n = if self.little {
            bytes.iter().rev().fold(0, fold)
        } else {
            bytes.iter().fold(0, fold)
        };
        if !signed {
            return n as f64;
        }
        let shift = 64 - 8 * bytes.len().clamp(1, 8);
        ((n << shift) as i64 >> shift) as f64
    }
}

fn pack(lua: &Lua) -> Result<()> {
    let text = lua.string(0)?;
    let mut format = Format::new(lua, &text);
    let mut out = Vec::new();
    let mut arg = 1;

    while let Some(item) = format.next(out.len())? {
        out.resize(out.len() + item.padding, 0);
        if item.kind == b'x' {
            out.push(0);
            continue;
        }

        // Redis reports a missing argument as nil.
        if arg >= lua.count() {
            let is_text = matches!(item.kind, b'c' | b's');
            let expected = if is_text { "string" } else { "number" };
            let reason = format!("{expected} expected, got nil");
            return Err(error::argument(lua, arg + 1, &reason));
        }

        match item.kind {
            b'f' => {
                let bytes = (lua.number(arg)? as f32).to_be_bytes();
                out.extend(apply_byte_order(bytes, format.little));
            }
            b'd' => {
                let bytes = lua.number(arg)?.to_be_bytes();
                out.extend(apply_byte_order(bytes, format.little));
            }
            b'c' | b's' => {
                let bytes = lua.string(arg)?;
                let size = if item.size == 0 {
                    bytes.len()
                } else {
                    item.size
                };
                if bytes.len() < size {
                    return Err(error::argument(lua, arg + 2, "string too short"));
                }
                check_string_len(out.len() + size)?;
                spend(lua, size)?;
                out.extend_from_slice(&bytes[..size]);
                if item.kind == b's' {
                    out.push(0);
                }
            }
            _ => {
                let n = lua.number(arg)?;
                let value = if n < 0.0 { n as i64 } else { n as u64 as i64 };
                format.write_integer(&mut out, value, item.size);
            }
        }
        arg += 1;
    }
    lua.push_string(&out)
}

fn apply_byte_order<const N: usize>(mut bytes: [u8; N], little: bool) -> [u8; N] {
    if little {
        bytes.reverse();
    }
    bytes
}

fn unpack(lua: &Lua) -> Result<()> {
    let text = lua.string(0)?;
    let data = lua.string(1)?;
    // A negative offset wraps to a position beyond the end of the data.
    let start = lua.integer_or(2, 1)? as usize;
    let Some(mut at) = start.checked_sub(1) else {
        let reason = "offset must be 1 or greater";
        return Err(error::argument(lua, 3, reason));
    };

    let mut format = Format::new(lua, &text);
    let too_short = || error::argument(lua, 2, "data string too short");
    while let Some(item) = format.next(at)? {
        at = at.checked_add(item.padding).ok_or_else(too_short)?;
        let mut size = item.size;
        let remaining = data
            .len()
            .checked_sub(at)
            .filter(|&remaining| size <= remaining)
            .ok_or_else(too_short)?;
        if lua.reserve(2).is_err() {
            return Err(error::text(lua, "stack overflow (too many results)"));
        }

        match item.kind {
            b'x' => {}
            b'c' => {
                if size == 0 {
                    let no_size = || error::text(lua, "format 'c0' needs a previous size");
                    if lua.pushed() == 0 {
                        return Err(no_size());
                    }
                    let length = lua.pop(|previous| match previous {
                        Value::Number(n) => Ok(n),
                        _ => Err(no_size()),
                    })?;
                    if !(length >= 0.0 && length <= remaining as f64) {
                        return Err(too_short());
                    }
                    size = length as usize;
                }
                spend(lua, size)?;
                lua.push_string(&data[at..at + size])?;
            }
            b's' => {
                let Some(length) = data[at..].iter().position(|&b| b == 0) else {
                    return Err(error::text(lua, "unfinished string in data"));
                };
                size = length + 1;
                spend(lua, size)?;
                lua.push_string(&data[at..at + length])?;
            }
            b'f' => {
                let mut four = [0; 4];
                four.copy_from_slice(&data[at..at + 4]);
                lua.push_number(f32::from_be_bytes(apply_byte_order(four, format.little)).into())?;
            }
            b'd' => {
                let mut eight = [0; 8];
                eight.copy_from_slice(&data[at..at + 8]);
                lua.push_number(f64::from_be_bytes(apply_byte_order(eight, format.little)))?;
            }
            kind => lua.push_number(format.get(&data[at..at + size], kind.is_ascii_lowercase()))?,
        }
        at += size;
    }
    lua.push_number((at + 1) as f64)
}

fn size(lua: &Lua) -> Result<()> {
    let text = lua.string(0)?;
    let mut format = Format::new(lua, &text);
    let mut total = 0usize;
    while let Some(item) = format.next(total)? {
        if item.kind == b's' || item.kind == b'c' && item.size == 0 {
            let reason = if item.kind == b's' {
                "option 's' has no fixed size"
            } else {
                "option 'c0' has no fixed size"
            };
            return Err(error::argument(lua, 1, reason));
        }
        total = total.saturating_add(item.padding + item.size);
    }
    lua.push_number(total as f64)
}
