//! Parses the settings that hold CAs, revocation lists and token rules, and keeps the results.
//!
//! The largest take tens of milliseconds, so CONFIG SET has them parsed before it takes the engine's
//! lock. Invariant: a result depends only on its text, so it is never outdated.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use pontoon_common::{background, input};
use pontoon_login::certificates::{Authorities, InvalidPem, Revocations};
use pontoon_login::{InvalidRules, Rules};
use pontoon_settings::{DOCUMENT_LEN_MAX, Setting};

use super::{CLIENT_CA, CLIENT_CRL, TOKEN_RULES};

/// A shorter text is parsed whenever it is needed.
const KEPT_LEN_MIN: usize = 4096;
/// The results that each parser keeps: for the current value, and for the next.
const KEPT_COUNT: usize = 2;

pub(crate) static AUTHORITIES: Parser<Result<Authorities, InvalidPem>> =
    Parser::new(Authorities::parse);
pub(crate) static REVOCATIONS: Parser<Result<Revocations, InvalidPem>> =
    Parser::new(Revocations::parse);
pub(crate) static RULES: Parser<Result<Rules, InvalidRules>> = Parser::new(Rules::parse);

pub(crate) struct Parser<T> {
    parse: fn(&str) -> T,
    /// The newest comes first.
    kept: Mutex<VecDeque<(String, Arc<T>)>>,
}

impl<T: Send + Sync> Parser<T> {
    const fn new(parse: fn(&str) -> T) -> Parser<T> {
        let kept = Mutex::new(VecDeque::new());
        Parser { parse, kept }
    }

    fn find(&self, text: &str) -> Option<Arc<T>> {
        let kept = self.kept.lock();
        let found = kept.iter().find(|(own, _)| own == text);
        found.map(|(_, result)| result.clone())
    }

    pub(crate) fn parse(&self, text: &str) -> Arc<T> {
        if let Some(result) = self.find(text) {
            return result;
        }

        let result = Arc::new((self.parse)(text));
        if text.len() >= KEPT_LEN_MIN {
            let mut kept = self.kept.lock();
            kept.push_front((text.into(), result.clone()));
            kept.truncate(KEPT_COUNT);
        }
        result
    }

    fn is_pending(&'static self, text: &str, starts: bool) -> bool {
        let is_pending = self.find(text).is_none();
        if is_pending && starts {
            let text = text.to_owned();
            tokio::spawn(background::blocking(move || self.parse(&text)));
        }
        is_pending
    }
}

/// Whether `value` for the setting `name` is long, and has yet to be parsed. With `starts`, another
/// thread then parses it.
pub(crate) fn is_pending(name: &[u8], value: &[u8], starts: bool) -> bool {
    let text = std::str::from_utf8(value).map_or("", input::trim);
    let is = |setting: &Setting| name.eq_ignore_ascii_case(setting.name.as_bytes());
    (KEPT_LEN_MIN..=DOCUMENT_LEN_MAX).contains(&text.len())
        && (is(CLIENT_CA) && AUTHORITIES.is_pending(text, starts)
            || is(CLIENT_CRL) && REVOCATIONS.is_pending(text, starts)
            || is(TOKEN_RULES) && RULES.is_pending(text, starts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_long_texts_are_kept() {
        let parser = Parser::new(str::len);
        let texts = [0, 1, 2].map(|extra| "x".repeat(KEPT_LEN_MIN + extra));
        for text in &texts {
            assert_eq!(*parser.parse(text), text.len());
        }
        assert_eq!(*parser.parse("short"), 5);

        let kept = texts.map(|text| parser.find(&text).map(|len| *len - KEPT_LEN_MIN));
        assert_eq!(kept, [None, Some(1), Some(2)]);
    }
}
