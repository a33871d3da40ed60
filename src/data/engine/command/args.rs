//! Parses command arguments: a cursor for reading options, and number parsers that fail with the
//! same error messages as Redis.

use pontoon_resp::number;

use super::{Args, CommandError};

/// Reads a command's arguments in order.
pub struct Cursor<'a> {
    args: Args<'a>,
    at: usize,
}

impl<'a> Cursor<'a> {
    /// Starts at the first argument after the command name.
    pub fn new(args: Args<'a>) -> Self {
        Cursor { args, at: 1 }
    }

    /// Starts at index `at`, where 0 is the command name.
    pub fn from(args: Args<'a>, at: usize) -> Self {
        Cursor { args, at }
    }

    pub fn is_empty(&self) -> bool {
        self.at >= self.args.len()
    }

    /// The number of remaining arguments.
    pub fn left(&self) -> usize {
        self.args.len().saturating_sub(self.at)
    }

    /// The index of the next argument.
    pub(crate) fn position(&self) -> usize {
        self.at
    }

    /// The remaining arguments.
    pub fn rest(&self) -> Args<'a> {
        &self.args[self.at.min(self.args.len())..]
    }

    /// Returns the next argument without consuming it.
    pub fn peek(&self) -> Option<&'a [u8]> {
        self.args.get(self.at).copied()
    }

    /// Consumes the next argument, or fails with a syntax error if there is none.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<&'a [u8], CommandError> {
        let arg = self.peek().ok_or(CommandError::SYNTAX)?;
        self.at += 1;
        Ok(arg)
    }

    /// Consumes the next argument if it equals `word`, ignoring case.
    pub fn keyword(&mut self, word: &str) -> bool {
        let matches = self.peek().is_some_and(|arg| is(arg, word));
        self.at += usize::from(matches);
        matches
    }

    /// Consumes the next argument and parses it as an integer.
    pub fn int(&mut self) -> Result<i64, CommandError> {
        int(self.next()?)
    }

    /// Consumes the next argument and parses it as a float.
    pub(crate) fn float(&mut self) -> Result<f64, CommandError> {
        float(self.next()?)
    }

    /// Fails with a syntax error if any argument remains.
    pub fn end(&self) -> Result<(), CommandError> {
        if self.is_empty() {
            Ok(())
        } else {
            Err(CommandError::SYNTAX)
        }
    }
}

/// Parses an integer by Redis's rules.
pub fn int(arg: &[u8]) -> Result<i64, CommandError> {
    number::parse_i64(arg).ok_or(CommandError::NOT_INTEGER)
}

/// Parses an integer in `min..=max`. The range error names both bounds.
pub fn int_between(arg: &[u8], min: i64, max: i64) -> Result<i64, CommandError> {
    let value = int(arg)?;
    if (min..=max).contains(&value) {
        return Ok(value);
    }
    Err(CommandError::text(format!(
        "ERR value is out of range, value must between {min} and {max}"
    )))
}

/// Parses an integer of at least `min`. Any other input fails with `otherwise`.
pub fn int_from(arg: &[u8], min: i64, otherwise: CommandError) -> Result<i64, CommandError> {
    match number::parse_i64(arg) {
        Some(value) if value >= min => Ok(value),
        _ => Err(otherwise),
    }
}

/// Parses a database index below `databases`.
pub fn database(arg: &[u8], databases: u32) -> Result<u32, CommandError> {
    let number = int_between(arg, i64::from(i32::MIN), i64::from(i32::MAX))?;
    u32::try_from(number)
        .ok()
        .filter(|&db| db < databases)
        .ok_or(CommandError::DB_INDEX)
}

/// Parses a float by Redis's rules, which reject NaN.
pub(crate) fn float(arg: &[u8]) -> Result<f64, CommandError> {
    number::parse_f64(arg).ok_or(CommandError::NOT_FLOAT)
}

/// Whether `arg` equals `word`, ignoring case.
pub fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}
