//! Reads the arguments of a command, and words the errors about them.

use std::ops::RangeInclusive;

use pontoon_module::{Args, Error};
use pontoon_resp::number::{parse_f64, parse_u64};

use crate::limits::{self, LIST_LEN_MAX, NAME_LEN_MAX};

/// A name or an expression, with the name that follows its AS.
pub(crate) type Aliased<'a> = (&'a [u8], Option<&'a [u8]>);

/// The arguments that remain to be read. Methods take the name of the option for their errors.
pub(crate) struct Arguments<'a>(pub(crate) Args<'a>);

impl<'a> Arguments<'a> {
    pub(crate) fn next(&mut self) -> Option<&'a [u8]> {
        self.0.split_off_first().copied()
    }

    /// Reads the next argument, in upper case.
    pub(crate) fn keyword(&mut self) -> Option<String> {
        self.next().map(keyword)
    }

    /// Skips the next argument if it is `word`.
    pub(crate) fn accept(&mut self, word: &str) -> bool {
        let found = self
            .0
            .first()
            .is_some_and(|next| next.eq_ignore_ascii_case(word.as_bytes()));
        if found {
            self.next();
        }
        found
    }

    pub(crate) fn value(&mut self, option: &str) -> Result<&'a [u8], Error> {
        self.next().ok_or_else(|| missing(option))
    }

    pub(crate) fn integer(
        &mut self,
        option: &str,
        range: RangeInclusive<usize>,
    ) -> Result<usize, Error> {
        integer(option, self.value(option)?, range)
    }

    pub(crate) fn number(&mut self, option: &str, max: f64) -> Result<f64, Error> {
        number(option, self.value(option)?, max)
    }

    pub(crate) fn take(&mut self, option: &str, count: usize) -> Result<Args<'a>, Error> {
        self.0.split_off(..count).ok_or_else(|| missing(option))
    }

    /// Reads a count and that many arguments.
    pub(crate) fn list(&mut self, option: &str) -> Result<Args<'a>, Error> {
        let count = self.integer(option, 0..=LIST_LEN_MAX)?;
        self.take(option, count)
    }

    /// Reads `AS name`, if that comes next.
    pub(crate) fn alias(&mut self) -> Result<Option<&'a [u8]>, Error> {
        self.accept("AS").then(|| self.value("AS")).transpose()
    }

    /// Reads a list of names, each with an optional `AS name`.
    pub(crate) fn aliased_list(&mut self, option: &str) -> Result<Vec<Aliased<'a>>, Error> {
        let mut list = Arguments(self.list(option)?);
        for name in list.0 {
            limits::check(name.len(), NAME_LEN_MAX, "bytes in a name or path")?;
        }

        let mut names = Vec::new();
        while let Some(name) = list.next() {
            names.push((name, list.alias()?));
        }
        Ok(names)
    }

    /// Reads the offset and the count of LIMIT.
    pub(crate) fn limit(&mut self, max: usize) -> Result<(usize, usize), Error> {
        let offset = self.integer("LIMIT", 0..=max)?;
        let count = self.integer("LIMIT", 0..=max)?;
        if count == 0 && offset > 0 {
            return Err(Error::new(
                "The `offset` of the LIMIT must be 0 when `num` is 0",
            ));
        }
        Ok((offset, count))
    }

    /// Reads an optional ASC or DESC, and returns whether it was DESC.
    pub(crate) fn descending(&mut self) -> bool {
        !self.accept("ASC") && self.accept("DESC")
    }

    /// Fails if an argument remains.
    pub(crate) fn finish(&mut self) -> Result<(), Error> {
        self.keyword().map_or(Ok(()), |extra| Err(unknown(&extra)))
    }
}

pub(crate) fn keyword(argument: &[u8]) -> String {
    Error::excerpt(argument).to_ascii_uppercase()
}

pub(crate) fn integer(
    option: &str,
    text: &[u8],
    range: RangeInclusive<usize>,
) -> Result<usize, Error> {
    parse_u64(text)
        .and_then(|value| usize::try_from(value).ok())
        .filter(|value| range.contains(value))
        .ok_or_else(|| {
            let expected = format!("an integer from {} to {}", range.start(), range.end());
            invalid(option, text, &expected)
        })
}

/// Parses a number from 0 to `max`.
pub(crate) fn number(option: &str, text: &[u8], max: f64) -> Result<f64, Error> {
    parse_f64(text)
        .filter(|value| (0.0..=max).contains(value))
        .ok_or_else(|| invalid(option, text, &format!("a number from 0 to {max}")))
}

/// Finds `text` among named choices, ignoring case.
pub(crate) fn choice<T: Copy>(
    option: &str,
    text: &[u8],
    choices: &[(&'static str, T)],
) -> Result<(&'static str, T), Error> {
    let found = choices
        .iter()
        .find(|(name, _)| text.eq_ignore_ascii_case(name.as_bytes()));
    found.copied().ok_or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let text = Error::excerpt(text);
        Error::text(format!(
            "ERR {option} `{text}` is not supported; use one of {}",
            names.join(", ")
        ))
    })
}

pub(crate) fn missing(option: &str) -> Error {
    Error::text(format!(
        "Bad arguments for {option}: Expected an argument, but none provided"
    ))
}

pub(crate) fn invalid(option: &str, text: &[u8], expected: &str) -> Error {
    let text = Error::excerpt(text);
    Error::text(format!(
        "Bad arguments for {option}: expected {expected}, not `{text}`"
    ))
}

pub(crate) fn unknown(option: &str) -> Error {
    Error::text(format!("Unknown argument `{option}`"))
}

pub(crate) fn unsupported(option: &str) -> Error {
    Error::text(format!("ERR {option} is not supported"))
}

/// An error that quotes a name between two texts.
pub(crate) fn about(before: &str, name: &[u8], after: &str) -> Error {
    let text = format!("{before} `{}` {after}", Error::excerpt(name));
    Error::text(text.trim_end())
}
