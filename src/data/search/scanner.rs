//! Reads the pieces of a query or an expression. Escapes are left for the caller to remove.

use pontoon_module::Error;

use crate::language::word_len;

#[derive(Clone, Copy)]
pub(crate) struct Scanner<'a> {
    pub(crate) rest: &'a [u8],
    len: usize,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(text: &'a [u8]) -> Scanner<'a> {
        Scanner {
            rest: text,
            len: text.len(),
        }
    }

    pub(crate) fn offset(&self) -> usize {
        self.len - self.rest.len()
    }

    pub(crate) fn error(&self, expected: &str) -> Error {
        const EXCERPT_LEN: usize = 24;
        let near = match self.rest {
            [] => "the end".into(),
            rest => Error::excerpt(&rest[..rest.len().min(EXCERPT_LEN)]),
        };
        Error::text(format!(
            "Syntax error at offset {} near {near}: expected {expected}",
            self.offset()
        ))
    }

    pub(crate) fn take(&mut self, len: usize) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest;
        taken
    }

    pub(crate) fn take_while(&mut self, accepts: impl Fn(u8) -> bool) -> &'a [u8] {
        self.take(self.rest.iter().take_while(|&&byte| accepts(byte)).count())
    }

    /// Skips white space, and returns the next byte.
    pub(crate) fn peek(&mut self) -> Option<u8> {
        self.rest = self.rest.trim_ascii_start();
        self.rest.first().copied()
    }

    /// Skips `symbol` if it follows immediately, in any case.
    pub(crate) fn accept_adjacent(&mut self, symbol: &str) -> bool {
        let next = self.rest.get(..symbol.len());
        let found = next.is_some_and(|next| next.eq_ignore_ascii_case(symbol.as_bytes()));
        if found {
            self.take(symbol.len());
        }
        found
    }

    pub(crate) fn accept(&mut self, symbol: &str) -> bool {
        self.peek();
        self.accept_adjacent(symbol)
    }

    /// Skips two symbols, or neither.
    pub(crate) fn accept_pair(&mut self, first: &str, second: &str) -> bool {
        let mut ahead = *self;
        let found = ahead.accept(first) && ahead.accept(second);
        if found {
            *self = ahead;
        }
        found
    }

    pub(crate) fn expect(&mut self, symbol: &str) -> Result<(), Error> {
        if self.accept(symbol) {
            Ok(())
        } else {
            Err(self.error(&format!("`{symbol}`")))
        }
    }

    pub(crate) fn word(&mut self) -> Result<&'a [u8], Error> {
        match word_len(self.rest) {
            0 => Err(self.error("a word")),
            len => Ok(self.take(len)),
        }
    }

    /// Reads up to the first unescaped byte of `ends`, without unescaped space at the end.
    pub(crate) fn until(&mut self, ends: &[u8]) -> &'a [u8] {
        let mut len = 0;
        let mut trimmed_len = 0;
        while let Some(byte) = self.rest.get(len).filter(|byte| !ends.contains(byte)) {
            len = self
                .rest
                .len()
                .min(len + if *byte == b'\\' { 2 } else { 1 });
            if !byte.is_ascii_whitespace() {
                trimmed_len = len;
            }
        }
        &self.take(len)[..trimmed_len]
    }

    /// Reads the text between a pair of quotes, if such a pair comes next.
    pub(crate) fn quoted(&mut self) -> Option<&'a [u8]> {
        let (&quote, text) = self
            .rest
            .split_first()
            .filter(|(quote, _)| b"\"'".contains(quote))?;
        let mut inner = Scanner::new(text);
        inner.until(&[quote]);
        self.rest = inner.rest.get(1..)?;
        Some(&text[..inner.offset()])
    }
}
