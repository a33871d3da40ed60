//! The functions on strings. Offsets and lengths count bytes.

use pontoon_module::Error;

use super::functions::Call;
use super::number;
use crate::language::lowercase;
use crate::limits::{self, STRING_LEN_MAX};
use crate::value::Value;

pub(super) fn to_str(call: &Call<'_>) -> Result<Value, Error> {
    Ok(Value::text(&call.values[0].to_text().unwrap_or_default()))
}

pub(super) fn lower(call: &Call<'_>) -> Result<Value, Error> {
    Ok(call.values[0]
        .as_text()
        .map_or(Value::Null, |text| Value::text(&lowercase(text))))
}

pub(super) fn upper(call: &Call<'_>) -> Result<Value, Error> {
    let convert = |text| match str::from_utf8(text) {
        Ok(text) => Value::text(text.to_uppercase().as_bytes()),
        Err(_) => Value::text(&text.to_ascii_uppercase()),
    };
    Ok(call.values[0].as_text().map_or(Value::Null, convert))
}

pub(super) fn strlen(call: &Call<'_>) -> Result<Value, Error> {
    Ok(Value::Number(call.text(0)?.len() as f64))
}

pub(super) fn starts_with(call: &Call<'_>) -> Result<Value, Error> {
    Ok(Value::boolean(call.text(0)?.starts_with(call.text(1)?)))
}

/// Counts the occurrences that do not overlap.
pub(super) fn contains(call: &Call<'_>) -> Result<Value, Error> {
    let occurrences = memchr::memmem::find_iter(call.text(0)?, call.text(1)?);
    Ok(Value::Number(occurrences.count() as f64))
}

/// A negative offset counts from the end, and a negative length leaves out that many bytes. An
/// offset before the start gives the empty string.
pub(super) fn substr(call: &Call<'_>) -> Result<Value, Error> {
    let position = |value: &Value, len: usize| {
        let position = number(value)?.trunc();
        let position = if position < 0.0 {
            len as f64 + position
        } else {
            position
        };
        Ok::<_, Error>((position >= 0.0).then(|| len.min(position as usize)))
    };

    let text = call.text(0)?;
    let rest = &text[position(&call.values[1], text.len())?.unwrap_or(text.len())..];
    Ok(Value::text(
        &rest[..position(&call.values[2], rest.len())?.unwrap_or(0)],
    ))
}

pub(super) fn format(call: &Call<'_>) -> Result<Value, Error> {
    let mut template = call.text(0)?.iter();
    let mut values = call.values[1..].iter();
    let mut text = Vec::new();

    while let Some(&byte) = template.next() {
        if byte != b'%' {
            text.push(byte);
            continue;
        }
        match template.next() {
            Some(b'%') => text.push(b'%'),
            Some(b's') => {
                let value = values
                    .next()
                    .ok_or(Error::new("Not enough arguments for format"))?;
                let piece = value.to_text().unwrap_or(b"(null)".into());
                limits::check(
                    text.len() + piece.len(),
                    STRING_LEN_MAX,
                    "bytes in a formatted string",
                )?;
                text.extend_from_slice(&piece);
            }
            _ => return Err(Error::new("Unknown format specifier passed; use %s or %%")),
        }
    }
    Ok(Value::text(&text))
}

/// Splits at any byte of the second argument, and trims any byte of the third from each piece.
pub(super) fn split(call: &Call<'_>) -> Result<Value, Error> {
    let separators = byte_set(call.text_or(1, b",")?);
    let padding = byte_set(call.text_or(2, b" ")?);
    let is_kept = |byte: &u8| !padding[usize::from(*byte)];
    let trim = |piece: &[u8]| {
        let first = piece.iter().position(is_kept)?;
        Some(Value::text(
            &piece[first..=piece.iter().rposition(is_kept)?],
        ))
    };

    let pieces = call.text(0)?.split(|&byte| separators[usize::from(byte)]);
    Ok(Value::List(pieces.filter_map(trim).collect()))
}

fn byte_set(bytes: &[u8]) -> [bool; 256] {
    let mut set = [false; 256];
    for &byte in bytes {
        set[usize::from(byte)] = true;
    }
    set
}
