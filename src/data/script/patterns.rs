//! Lua 5.1 pattern matching, for `string.find`, `match`, `gmatch` and `gsub`.
//!
//! Invariant: backtracking checks the script's deadline, and recursion is bounded. Lua's own
//! matcher could run forever in C or overflow the thread's stack.
//!
//! As in Lua's `lstrlib.c`, `s` is an index into the text and `p` an index into the pattern.

use smallvec::SmallVec;

use crate::error::{self, Error, Result};
use crate::interrupt::spend;
use crate::limits::SCRIPT_PATTERN_DEPTH_MAX;
use crate::lua::{Lua, Value};

/// The maximum number of captures in a pattern.
const CAPTURES_MAX: usize = 32;
/// Number of matching steps between two calls of `spend`, which checks the script's deadline.
const DEADLINE_CHECK_STEPS: usize = 4096;

#[derive(Clone, Copy)]
struct Capture {
    from: usize,
    end: End,
}

#[derive(Clone, Copy)]
enum End {
    Open,
    /// `()`, which captures a position instead of text.
    Position,
    At(usize),
}

/// The state of matching one pattern against one text.
pub(crate) struct Matcher<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    pattern: &'a [u8],
    captures: SmallVec<Capture, 4>,
    depth: usize,
    steps: usize,
}

/// The end of the match in the text, if there is one.
type MatchEnd = Result<Option<usize>>;

impl<'a> Matcher<'a> {
    /// Creates a matcher. `pattern` must not include the leading `^` and, as in Lua 5.1, ends at
    /// its first NUL.
    pub(crate) fn new(lua: &'a Lua, text: &'a [u8], pattern: &'a [u8]) -> Self {
        let end = pattern.iter().position(|&b| b == 0);
        Matcher {
            lua,
            text,
            pattern: &pattern[..end.unwrap_or(pattern.len())],
            captures: SmallVec::new(),
            depth: 0,
            steps: 0,
        }
    }

    /// Matches the pattern starting exactly at `from`.
    ///
    /// # Errors
    /// Fails if the pattern is malformed or too complex, or the script is interrupted.
    fn match_at(&mut self, from: usize) -> MatchEnd {
        self.captures.clear();
        self.depth = 0;
        self.run(from, 0)
    }

    /// Returns the start and end of the first match at or after `from`. If `anchor` is set, the
    /// match must start exactly at `from`.
    pub(crate) fn search(&mut self, from: usize, anchor: bool) -> Result<Option<(usize, usize)>> {
        // Most start positions already fail the pattern's first item, so test that item before
        // running the full matcher.
        let first = if anchor { None } else { self.required_item() };
        for at in from..self.text.len() + 1 {
            if first.is_some_and(|(p, end)| !self.matches_item(at, p, end)) {
                self.step()?;
            } else if let Some(end) = self.match_at(at)? {
                return Ok(Some((at, end)));
            } else if anchor {
                break;
            }
        }
        Ok(None)
    }

    /// If every match must start with a particular character or class, returns the start and end
    /// index of that item in the pattern.
    fn required_item(&self) -> Option<(usize, usize)> {
        let p = usize::from(self.byte(0) == b'(');
        match (self.byte(p), self.byte(p + 1)) {
            (0 | b'(' | b')' | b'$', _) | (b'%', b'b' | b'f' | b'0'..=b'9') => None,
            _ => {
                let end = self.item_end(p).ok()?;
                (!matches!(self.byte(end), b'?' | b'*' | b'-')).then_some((p, end))
            }
        }
    }

    /// Pushes the captures and returns their number. If the pattern has none, pushes the `whole`
    /// match instead, if that is given.
    pub(crate) fn push_captures(&self, whole: Option<(usize, usize)>) -> Result<usize> {
        let count = self.captures.len().max(whole.is_some().into());
        (0..count).try_for_each(|i| self.push_capture(i, whole.unwrap_or_default()))?;
        Ok(count)
    }

    pub(crate) fn push_capture(&self, i: usize, whole: (usize, usize)) -> Result<()> {
        match self.capture(i, whole)? {
            Value::Number(position) => self.lua.push_number(position),
            text => self.lua.push_string(text.as_bytes().unwrap_or_default()),
        }
    }

    /// Returns capture `i` as a string or a position. If the pattern has no captures, capture 0 is
    /// the `whole` match.
    pub(crate) fn capture(&self, i: usize, whole: (usize, usize)) -> Result<Value<'a>> {
        let Some(&Capture { from, end }) = self.captures.get(i) else {
            return match i {
                0 => Ok(Value::String(self.slice(whole))),
                _ => Err(self.error("invalid capture index")),
            };
        };
        match end {
            End::Open => Err(self.error("unfinished capture")),
            End::Position => Ok(Value::Number((from + 1) as f64)),
            End::At(end) => Ok(Value::String(self.slice((from, end)))),
        }
    }

    pub(crate) fn slice(&self, (from, end): (usize, usize)) -> &'a [u8] {
        &self.text[from..end]
    }

    fn error(&self, text: &str) -> Error {
        error::text(self.lua, text)
    }

    #[inline]
    fn step(&mut self) -> Result<()> {
        self.steps += 1;
        if self.steps.is_multiple_of(DEADLINE_CHECK_STEPS) {
            spend(self.lua, DEADLINE_CHECK_STEPS)
        } else {
            Ok(())
        }
    }

    /// The pattern's byte at `p`, or 0 beyond its end.
    fn byte(&self, p: usize) -> u8 {
        self.pattern.get(p).copied().unwrap_or(0)
    }

    /// Returns the pattern index after the single-character item (a literal, `%x` or `[set]`) that
    /// starts at `p`.
    #[inline]
    fn item_end(&self, p: usize) -> Result<usize> {
        match self.byte(p) {
            b'%' if self.byte(p + 1) == 0 => Err(self.error("malformed pattern (ends with '%')")),
            b'%' => Ok(p + 2),
            b'[' => {
                let mut p = p + 1;
                if self.byte(p) == b'^' {
                    p += 1;
                }
                loop {
                    let byte = self.byte(p);
                    if byte == 0 {
                        return Err(self.error("malformed pattern (missing ']')"));
                    }
                    p += 1;
                    if byte == b'%' && self.byte(p) != 0 {
                        p += 1;
                    }
                    if self.byte(p) == b']' {
                        return Ok(p + 1);
                    }
                }
            }
            _ => Ok(p + 1),
        }
    }

    /// Whether the text's byte at `s` matches the pattern item `p..end`.
    #[inline]
    fn matches_item(&self, s: usize, p: usize, end: usize) -> bool {
        let Some(&byte) = self.text.get(s) else {
            return false;
        };
        match self.byte(p) {
            b'.' => true,
            b'%' => in_class(byte, self.byte(p + 1)),
            b'[' => self.in_set(byte, p, end - 1),
            other => other == byte,
        }
    }

    /// Whether a byte is in the set that begins at `p` and whose `]` is at `end`.
    fn in_set(&self, byte: u8, mut p: usize, end: usize) -> bool {
        let is_positive = self.byte(p + 1) != b'^';
        if !is_positive {
            p += 1;
        }
        p += 1;

        while p < end {
            if self.byte(p) == b'%' {
                p += 1;
                if in_class(byte, self.byte(p)) {
                    return is_positive;
                }
            } else if self.byte(p + 1) == b'-' && p + 2 < end {
                if (self.byte(p)..=self.byte(p + 2)).contains(&byte) {
                    return is_positive;
                }
                p += 2;
            } else if self.byte(p) == byte {
                return is_positive;
            }
            p += 1;
        }
        !is_positive
    }

    fn run(&mut self, s: usize, p: usize) -> MatchEnd {
        if self.depth >= SCRIPT_PATTERN_DEPTH_MAX {
            return Err(self.error("pattern too complex"));
        }
        self.depth += 1;
        let found = self.match_items(s, p);
        self.depth -= 1;
        found
    }

    fn match_items(&mut self, mut s: usize, mut p: usize) -> MatchEnd {
        loop {
            self.step()?;
            match (self.byte(p), self.byte(p + 1)) {
                (0, _) => return Ok(Some(s)),
                (b'(', b')') => return self.start_capture(s, p + 2, End::Position),
                (b'(', _) => return self.start_capture(s, p + 1, End::Open),
                (b')', _) => return self.end_capture(s, p + 1),
                (b'$', 0) => return Ok((s == self.text.len()).then_some(s)),
                (b'%', b'b') => {
                    let Some(end) = self.match_balanced(s, p + 2)? else {
                        return Ok(None);
                    };
                    s = end;
                    p += 4;
                }
                (b'%', b'f') => {
                    p += 2;
                    if self.byte(p) != b'[' {
                        return Err(self.error("missing '[' after '%f' in pattern"));
                    }

                    let end = self.item_end(p)?;
                    let before = s.checked_sub(1).map_or(0, |at| self.text[at]);
                    let here = self.text.get(s).copied().unwrap_or(0);
                    if self.in_set(before, p, end - 1) || !self.in_set(here, p, end - 1) {
                        return Ok(None);
                    }
                    p = end;
                }
                (b'%', digit @ b'0'..=b'9') => {
                    let Some(end) = self.match_back_reference(s, digit)? else {
                        return Ok(None);
                    };
                    s = end;
                    p += 2;
                }
                _ => {
                    let end = self.item_end(p)?;
                    let is_match = self.matches_item(s, p, end);
                    match self.byte(end) {
                        b'?' => {
                            if is_match && let Some(found) = self.run(s + 1, end + 1)? {
                                return Ok(Some(found));
                            }
                            p = end + 1;
                        }
                        b'*' => return self.match_greedy(s, p, end),
                        b'+' if is_match => return self.match_greedy(s + 1, p, end),
                        b'+' => return Ok(None),
                        b'-' => return self.match_lazy(s, p, end),
                        _ if is_match => {
                            s += 1;
                            p = end;
                        }
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    fn match_greedy(&mut self, s: usize, p: usize, end: usize) -> MatchEnd {
        let mut last = s;
        while self.matches_item(last, p, end) {
            self.step()?;
            last += 1;
        }
        for at in (s..=last).rev() {
            if let Some(found) = self.run(at, end + 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn match_lazy(&mut self, mut s: usize, p: usize, end: usize) -> MatchEnd {
        loop {
            if let Some(found) = self.run(s, end + 1)? {
                return Ok(Some(found));
            }
            if !self.matches_item(s, p, end) {
                return Ok(None);
            }
            s += 1;
        }
    }

    fn start_capture(&mut self, s: usize, p: usize, end: End) -> MatchEnd {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(self.error("too many captures"));
        }
        self.captures.push(Capture { from: s, end });
        let found = self.run(s, p)?;
        if found.is_none() {
            self.captures.pop();
        }
        Ok(found)
    }

    fn end_capture(&mut self, s: usize, p: usize) -> MatchEnd {
        let open = |c: &Capture| matches!(c.end, End::Open);
        let Some(i) = self.captures.iter().rposition(open) else {
            return Err(self.error("invalid pattern capture"));
        };
        self.captures[i].end = End::At(s);
        let found = self.run(s, p)?;
        if found.is_none() {
            self.captures[i].end = End::Open;
        }
        Ok(found)
    }

    /// Matches a back-reference, `%1` to `%9`.
    fn match_back_reference(&mut self, s: usize, digit: u8) -> MatchEnd {
        let i = usize::from(digit).wrapping_sub(usize::from(b'1'));
        let length = match self.captures.get(i) {
            None | Some(Capture { end: End::Open, .. }) => {
                return Err(self.error("invalid capture index"));
            }
            // As in Lua, a reference to a position capture never matches.
            Some(Capture {
                end: End::Position, ..
            }) => return Ok(None),
            Some(Capture {
                from,
                end: End::At(end),
            }) => end - from,
        };

        spend(self.lua, length / 16)?;
        let from = self.captures[i].from;
        let same = self.text[s..].starts_with(&self.text[from..from + length]);
        Ok(same.then_some(s + length))
    }

    fn match_balanced(&mut self, s: usize, p: usize) -> MatchEnd {
        let open = self.byte(p);
        let close = self.byte(p + 1);
        if open == 0 || close == 0 {
            return Err(self.error("unbalanced pattern"));
        }
        if self.text.get(s) != Some(&open) {
            return Ok(None);
        }

        let mut depth = 1;
        for at in s + 1..self.text.len() {
            self.step()?;
            let byte = self.text[at];
            if byte == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(at + 1));
                }
            } else if byte == open {
                depth += 1;
            }
        }
        Ok(None)
    }
}

/// Whether a byte is in a class such as `%a`. An uppercase letter denotes the complement.
fn in_class(byte: u8, class: u8) -> bool {
    let within = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    within == class.is_ascii_lowercase()
}
