//! Replacements for the functions of Lua's `string` library whose C implementations have unbounded
//! running time or stack use. These versions are bounded and can be interrupted.

use crate::error::{self, Result};
use crate::interrupt::{check_string_len, spend};
use crate::lua::{Lua, Native, Value};
use crate::patterns::Matcher;

pub(crate) const FUNCTIONS: &[(&str, Native)] = &[
    ("rep", rep),
    ("gsub", gsub),
    ("gmatch", gmatch),
    ("find", |lua| search(lua, true)),
    ("match", |lua| search(lua, false)),
    ("lower", |lua| map(lua, <[u8]>::make_ascii_lowercase)),
    ("upper", |lua| map(lua, <[u8]>::make_ascii_uppercase)),
    ("reverse", |lua| map(lua, <[u8]>::reverse)),
];

fn map(lua: &Lua, change: fn(&mut [u8])) -> Result<()> {
    lua.push_written(|out| {
        out.extend_from_slice(&lua.string(0)?);
        change(out);
        spend(lua, out.len())
    })
}

fn rep(lua: &Lua) -> Result<()> {
    let text = lua.string(0)?;
    let times = lua.number(1)? as usize;
    let length = text.len().saturating_mul(times);
    check_string_len(length)?;
    spend(lua, length)?;
    lua.push_string(&text.repeat(times.min(length)))
}

/// Finds the first occurrence of a literal substring.
fn find_plain(lua: &Lua, text: &[u8], needle: &[u8]) -> Result<Option<usize>> {
    let Some((&first, rest)) = needle.split_first() else {
        return Ok(Some(0));
    };

    let mut at = 0;
    let mut steps = 0;
    while let Some(next) = text[at..].iter().position(|&b| b == first) {
        let found = at + next;
        if text[found + 1..].starts_with(rest) {
            return Ok(Some(found));
        }
        // Count the work toward the deadline check, assuming that the whole needle was compared.
        steps += next + 1 + rest.len() / 8;
        if steps > 4096 {
            spend(lua, steps)?;
            steps = 0;
        }
        at = found + 1;
    }
    Ok(None)
}

/// Strips a pattern's leading `^`, and returns whether it had one.
fn strip_anchor(pattern: &[u8]) -> (&[u8], bool) {
    match pattern.strip_prefix(b"^") {
        Some(rest) => (rest, true),
        None => (pattern, false),
    }
}

fn search(lua: &Lua, find: bool) -> Result<()> {
    let text = lua.string(0)?;
    let pattern = lua.string(1)?;
    let mut from = lua.integer_or(2, 1)?;
    if from < 0 {
        from = from.saturating_add(text.len() as i64 + 1);
    }
    let from = usize::try_from(from.saturating_sub(1))
        .unwrap_or(0)
        .min(text.len());

    let has_special_characters = || {
        let mut seen = pattern.iter().take_while(|&&b| b != 0);
        seen.any(|b| b"^$*+?.([%-".contains(b))
    };
    let push_bounds = |start: usize, end: usize| {
        lua.push_number((start + 1) as f64)?;
        lua.push_number(end as f64)
    };

    if find && (lua.argument(3).is_true() || !has_special_characters()) {
        return match find_plain(lua, &text[from..], &pattern)? {
            None => lua.push_nil(),
            Some(at) => push_bounds(from + at, from + at + pattern.len()),
        };
    }

    let (pattern, anchor) = strip_anchor(&pattern);
    let mut matcher = Matcher::new(lua, &text, pattern);
    let Some(found) = matcher.search(from, anchor)? else {
        return lua.push_nil();
    };
    if find {
        push_bounds(found.0, found.1)?;
    }
    matcher.push_captures((!find).then_some(found)).map(drop)
}

/// `string.gmatch`. Pushes an iterator function whose upvalue holds the text, the pattern and the
/// next search position.
fn gmatch(lua: &Lua) -> Result<()> {
    lua.push_table(3, 0)?;
    for at in 0..2 {
        lua.string(at)?;
        lua.push_argument(at)?;
        lua.set_index(at + 1)?;
    }

    lua.push_native(|lua| {
        lua.upvalue().push_index(1)?;
        lua.replace(|text| {
            lua.upvalue().push_index(2)?;
            lua.replace(|pattern| next_match(lua, text, pattern))
        })
    })
}

fn next_match(lua: &Lua, text: Value<'_>, pattern: Value<'_>) -> Result<()> {
    let [text, pattern] = [text, pattern].map(|value| value.to_text().unwrap_or_default());
    let from = lua.upvalue().index(3, |from| Ok(from.as_integer()))?;
    let mut matcher = Matcher::new(lua, &text, &pattern);
    if let Some((start, end)) = matcher.search(from.unwrap_or(0) as usize, false)? {
        // An empty match advances by one.
        lua.push_number(end.max(start + 1) as f64)?;
        lua.upvalue().set_index(3)?;
        matcher.push_captures(Some((start, end)))?;
    }
    Ok(())
}

fn gsub(lua: &Lua) -> Result<()> {
    let text = lua.string(0)?;
    let pattern = lua.string(1)?;
    let template = lua.argument(2).to_text();
    let replacement = template.as_deref().map_or(lua.argument(2), Value::String);
    let max_count = lua.integer_or(3, text.len() as i64 + 1)?;
    if !matches!(
        replacement,
        Value::String(_) | Value::Function(_) | Value::Table(_)
    ) {
        return Err(error::argument(lua, 3, "string/function/table expected"));
    }

    let (pattern, anchor) = strip_anchor(&pattern);
    let max_count = if anchor { max_count.min(1) } else { max_count };
    let mut matcher = Matcher::new(lua, &text, pattern);
    let mut copied = 0;
    let mut from = 0;
    let mut count = 0;

    lua.push_written(|out| {
        while count < max_count
            && let Some((start, end)) = matcher.search(from, anchor)?
        {
            count += 1;
            out.extend_from_slice(&text[copied..start]);
            replace(lua, &matcher, (start, end), replacement, out)?;
            check_string_len(out.len())?;
            copied = end;
            from = end.max(start + 1);
        }
        out.extend_from_slice(&text[copied..]);
        Ok(())
    })?;
    lua.push_number(count as f64)
}

/// Appends the replacement of one match in `gsub`.
fn replace(
    lua: &Lua,
    matcher: &Matcher<'_>,
    whole: (usize, usize),
    replacement: Value<'_>,
    out: &mut Vec<u8>,
) -> Result<()> {
    match replacement {
        Value::Function(f) => {
            f.push()?;
            lua.call(matcher.push_captures(Some(whole))?)?;
        }
        Value::Table(table) => {
            matcher.push_capture(0, whole)?;
            table.get_with_metatable()?;
        }
        template => {
            return expand_template(
                lua,
                matcher,
                template.as_bytes().unwrap_or_default(),
                whole,
                out,
            );
        }
    }

    lua.pop(|value| {
        let unchanged = Value::String(matcher.slice(whole));
        append(lua, if value.is_true() { value } else { unchanged }, out)
    })
}

/// Appends a `gsub` replacement string to `out`, substituting the captures for `%0` to `%9`.
fn expand_template(
    lua: &Lua,
    matcher: &Matcher<'_>,
    template: &[u8],
    whole: (usize, usize),
    out: &mut Vec<u8>,
) -> Result<()> {
    spend(lua, template.len())?;
    let mut bytes = template.iter();
    while let Some(&byte) = bytes.next() {
        if byte != b'%' {
            out.push(byte);
            continue;
        }
        // A trailing `%` yields a NUL, because Lua reads the C string's terminator.
        match bytes.next().copied().unwrap_or(0) {
            b'0' => append(lua, Value::String(matcher.slice(whole)), out)?,
            digit @ b'1'..=b'9' => {
                append(lua, matcher.capture(usize::from(digit - b'1'), whole)?, out)?;
            }
            other => out.push(other),
        }
    }
    Ok(())
}

fn append(lua: &Lua, value: Value<'_>, out: &mut Vec<u8>) -> Result<()> {
    let Some(text) = value.to_text() else {
        let text = format!("invalid replacement value (a {})", value.type_name());
        return Err(error::text(lua, text));
    };
    check_string_len(out.len() + text.len())?;
    out.extend_from_slice(&text);
    spend(lua, text.len())
}
