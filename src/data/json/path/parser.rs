//! Parses paths by recursive descent.
//!
//! Invariant: every parsed name is valid UTF-8, because JSON.SET may add it to a document.

use jiter::Jiter;
use pontoon_module::Error;

use super::{Comparison, Filter, Name, Operand, Pattern, Segment, Segments, Selector, is_legacy};
use crate::budget::Budget;
use crate::heap::Heap;
use crate::limits::{FILTER_DEPTH_MAX, PATH_LEN_MAX};
use crate::node::{Node, View};
use crate::parse::encode;

/// An operator comes before any other that is its prefix.
const COMPARISONS: [(&str, Comparison); 6] = [
    ("==", Comparison::Equal),
    ("!=", Comparison::NotEqual),
    ("<=", Comparison::LessOrEqual),
    (">=", Comparison::GreaterOrEqual),
    ("<", Comparison::Less),
    (">", Comparison::Greater),
];

pub(super) fn parse(text: &[u8], budget: &mut Budget) -> Result<Segments, Error> {
    if text.len() > PATH_LEN_MAX {
        return Err(Error::text(format!(
            "ERR a JSON path can have at most {PATH_LEN_MAX} bytes"
        )));
    }
    budget.spend(text.len())?;

    let mut parser = Parser {
        text,
        position: 0,
        depth: 0,
        budget,
    };
    if let Err(error) = str::from_utf8(text) {
        parser.position = error.valid_up_to();
        return Err(parser.expected("UTF-8"));
    }

    let mut segments = Segments::new();
    if text == b"." || !is_legacy(text) {
        parser.position = 1;
    } else if !matches!(parser.peek(), Some(b'.' | b'[')) {
        segments.push(Segment {
            is_recursive: false,
            selector: parser.bare_selector()?,
        });
    }

    while let Some(segment) = parser.segment()? {
        segments.push(segment);
    }
    if parser.peek().is_some() {
        return Err(parser.expected("'.' or '['"));
    }
    Ok(segments)
}

struct Parser<'a> {
    text: &'a [u8],
    position: usize,
    /// The nesting of filter expressions at the current position.
    depth: usize,
    budget: &'a mut Budget,
}

impl<'a> Parser<'a> {
    fn segment(&mut self) -> Result<Option<Segment>, Error> {
        let is_recursive = self.take("..");
        let has_dot = is_recursive || self.take(".");
        let selector = if self.take("[") {
            self.brackets()?
        } else if has_dot {
            self.bare_selector()?
        } else {
            return Ok(None);
        };
        Ok(Some(Segment {
            is_recursive,
            selector,
        }))
    }

    /// Parses a wildcard or an unquoted name. In a filter, spaces and operators end a name.
    fn bare_selector(&mut self) -> Result<Selector, Error> {
        if self.take("*") {
            return Ok(Selector::Wildcard);
        }

        let in_filter = self.depth > 0;
        let name = self.take_while(|byte| match byte {
            b'.' | b'[' | b']' | b'(' | b')' => false,
            0..=b' ' | b'=' | b'!' | b'<' | b'>' | b'&' | b'|' | b',' => !in_filter,
            _ => true,
        });
        if name.is_empty() {
            return Err(self.expected("a name"));
        }
        Ok(Selector::Name(Name::from(name)))
    }

    fn brackets(&mut self) -> Result<Selector, Error> {
        let first = self.selector()?;
        if self.token("]") {
            return Ok(first);
        }

        let mut selectors = vec![first];
        while self.token(",") {
            selectors.push(self.selector()?);
        }
        self.require("]")?;
        Ok(Selector::Union(selectors))
    }

    fn selector(&mut self) -> Result<Selector, Error> {
        if self.token("*") {
            return Ok(Selector::Wildcard);
        }
        if self.token("?") {
            return Ok(Selector::Filter(Box::new(self.disjunction()?)));
        }
        if let Some(name) = self.quoted()? {
            return Ok(Selector::Name(name));
        }

        let start = self.integer()?;
        if !self.token(":") {
            return start
                .map(Selector::Index)
                .ok_or_else(|| self.expected("an index, a quoted name, '*' or '?'"));
        }

        let end = self.integer()?.unwrap_or(i64::MAX);
        let step = if self.token(":") {
            self.integer()?
        } else {
            None
        };
        match usize::try_from(step.unwrap_or(1)) {
            Ok(step @ 1..) => Ok(Selector::Slice {
                start: start.unwrap_or(0),
                end,
                step,
            }),
            _ => Err(self.expected("a positive step")),
        }
    }

    /// Parses an optional integer. One that overflows saturates, and so stays out of range.
    fn integer(&mut self) -> Result<Option<i64>, Error> {
        let is_negative = self.token("-");
        let has_sign = is_negative || self.take("+");
        let digits = self.take_while(|byte| byte.is_ascii_digit());
        if digits.is_empty() {
            return if has_sign {
                Err(self.expected("a digit"))
            } else {
                Ok(None)
            };
        }

        let value = digits.iter().fold(0_i64, |value, digit| {
            value
                .saturating_mul(10)
                .saturating_add((digit - b'0').into())
        });
        Ok(Some(if is_negative { -value } else { value }))
    }

    /// Parses an optional string in single or double quotes.
    fn quoted(&mut self) -> Result<Option<Name>, Error> {
        let Some(quote @ (b'"' | b'\'')) = self.peek() else {
            return Ok(None);
        };
        self.position += 1;

        let mut string = Name::new();
        loop {
            string.extend_from_slice_copy(self.take_while(|byte| byte != quote && byte != b'\\'));
            if self.take("\\u") {
                string
                    .extend_from_slice_copy(self.code_point()?.encode_utf8(&mut [0; 4]).as_bytes());
            } else if self.take("\\") {
                string.push(self.escape());
            } else if self.peek().is_some() {
                self.position += 1;
                return Ok(Some(string));
            } else {
                return Err(self.expected("a closing quote"));
            }
        }
    }

    /// An unknown escape keeps its backslash, so that a regular expression can contain `\d`.
    fn escape(&mut self) -> u8 {
        let byte = match self.peek() {
            Some(byte @ (b'"' | b'\'' | b'\\' | b'/')) => byte,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'b') => 0x08,
            Some(b'f') => 0x0c,
            _ => return b'\\',
        };
        self.position += 1;
        byte
    }

    fn code_point(&mut self) -> Result<char, Error> {
        let first = self.code_unit()?;
        let is_pair = char::from_u32(first.into()).is_none() && self.take("\\u");
        let second = if is_pair { self.code_unit()? } else { 0 };
        let decoded = char::decode_utf16([first, second]).next();
        decoded
            .and_then(Result::ok)
            .ok_or_else(|| self.expected("a surrogate pair"))
    }

    fn code_unit(&mut self) -> Result<u16, Error> {
        let mut unit = 0;
        for _ in 0..4 {
            let digit = self.peek().and_then(|byte| char::from(byte).to_digit(16));
            unit = unit * 16 + digit.ok_or_else(|| self.expected("a hexadecimal digit"))? as u16;
            self.position += 1;
        }
        Ok(unit)
    }

    fn disjunction(&mut self) -> Result<Filter, Error> {
        self.chain("||", Filter::Any, |parser| {
            parser.chain("&&", Filter::All, Self::term)
        })
    }

    /// Parses operands into a flat list, so that a long chain does not deepen the tree.
    fn chain(
        &mut self,
        operator: &str,
        combine: fn(Vec<Filter>) -> Filter,
        operand: fn(&mut Self) -> Result<Filter, Error>,
    ) -> Result<Filter, Error> {
        let mut filters = vec![operand(self)?];
        while self.token(operator) {
            filters.push(operand(self)?);
        }
        Ok(if filters.len() == 1 {
            filters.remove(0)
        } else {
            combine(filters)
        })
    }

    fn term(&mut self) -> Result<Filter, Error> {
        if self.depth == FILTER_DEPTH_MAX {
            return Err(self.expected(&format!("at most {FILTER_DEPTH_MAX} levels of nesting")));
        }

        self.depth += 1;
        let filter = if self.token("!") {
            Filter::Not(Box::new(self.term()?))
        } else if self.token("(") {
            let filter = self.disjunction()?;
            self.require(")")?;
            filter
        } else {
            self.comparison()?
        };
        self.depth -= 1;
        Ok(filter)
    }

    fn comparison(&mut self) -> Result<Filter, Error> {
        let left = self.operand()?;
        if self.token("=~") {
            let right = self.operand()?;
            if let Operand::Literal(value) = &right
                && let View::String(source) = Node::root(value).view()
            {
                return Ok(Filter::Matches(
                    left,
                    Pattern::compile(source, self.budget)?,
                ));
            }
            return Ok(Filter::MatchesValue(left, right));
        }

        match COMPARISONS
            .into_iter()
            .find(|(operator, _)| self.token(operator))
        {
            Some((_, comparison)) => Ok(Filter::Compare(left, comparison, self.operand()?)),
            None => Ok(Filter::Exists(left)),
        }
    }

    fn operand(&mut self) -> Result<Operand, Error> {
        if self.token("@") {
            return self.segments().map(Operand::Relative);
        }
        if self.token("$") {
            return self.segments().map(Operand::Absolute);
        }
        if let Some(string) = self.quoted()? {
            let mut heap = Heap::for_new_document(string.len(), self.budget.check)?;
            heap.push_string(&string)?;
            return Ok(Operand::Literal(heap.into_document()));
        }

        let mut input = Jiter::new(self.rest());
        input
            .next_skip()
            .map_err(|_| self.expected("'@', '$' or a JSON value"))?;
        self.position += input.current_index();
        encode(input.slice_to_current(0)).map(Operand::Literal)
    }

    fn segments(&mut self) -> Result<Vec<Segment>, Error> {
        std::iter::from_fn(|| self.segment().transpose()).collect()
    }

    fn rest(&self) -> &'a [u8] {
        &self.text[self.position..]
    }

    fn peek(&self) -> Option<u8> {
        self.rest().first().copied()
    }

    #[inline]
    fn take(&mut self, prefix: &str) -> bool {
        let found = self.rest().starts_with(prefix.as_bytes());
        if found {
            self.position += prefix.len();
        }
        found
    }

    fn take_while(&mut self, accepts: impl Fn(u8) -> bool) -> &'a [u8] {
        let rest = self.rest();
        let len = rest.iter().take_while(|&&byte| accepts(byte)).count();
        self.position += len;
        &rest[..len]
    }

    /// Skips whitespace, then takes `token` if it is next.
    fn token(&mut self, token: &str) -> bool {
        self.take_while(|byte| byte.is_ascii_whitespace());
        self.take(token)
    }

    fn require(&mut self, token: &str) -> Result<(), Error> {
        if self.token(token) {
            Ok(())
        } else {
            Err(self.expected(&format!("'{token}'")))
        }
    }

    fn expected(&self, what: &str) -> Error {
        Error::text(format!(
            "ERR invalid JSON path '{}': expected {what} at offset {}",
            Error::excerpt(self.text),
            self.position
        ))
    }
}
