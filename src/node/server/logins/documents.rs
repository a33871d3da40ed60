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
use pontoon_pem::Content;
use pontoon_settings::{DOCUMENT_LEN_MAX, Format, Kind};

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

/// Why a value is not the text of a document.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidText {
    #[error("the text is not valid UTF-8")]
    Encoding,
    #[error("the text is larger than {} KiB", DOCUMENT_LEN_MAX / 1024)]
    Size,
    #[error(transparent)]
    Pem(#[from] InvalidPem),
}

/// Converts a value to the text that is stored. Certificates and lists may come in any form, but are
/// stored as PEM.
pub(crate) fn stored_text(value: &[u8], format: Format) -> Result<String, InvalidText> {
    // UTF-16 takes twice the space of the text that it becomes.
    if value.trim_ascii().len() > 2 * DOCUMENT_LEN_MAX {
        return Err(InvalidText::Size);
    }

    let text = match Content::of(Kind::Document(format)) {
        Some(content) => pontoon_pem::normalize(value, content)?,
        None => input::trim(std::str::from_utf8(value).map_err(|_| InvalidText::Encoding)?).into(),
    };
    if text.len() > DOCUMENT_LEN_MAX {
        return Err(InvalidText::Size);
    }
    Ok(text)
}

/// Whether `value` for the setting `name` is long, and has yet to be parsed. With `starts`, another
/// thread then parses it.
pub(crate) fn is_pending(name: &[u8], value: &[u8], starts: bool) -> bool {
    let mut settings = [CLIENT_CA, CLIENT_CRL, TOKEN_RULES].into_iter();
    let setting = settings.find(|setting| name.eq_ignore_ascii_case(setting.name.as_bytes()));
    let Some(Kind::Document(format)) = setting.map(|setting| setting.kind) else {
        return false;
    };

    let text = stored_text(value, format).unwrap_or_default();
    text.len() >= KEPT_LEN_MIN
        && match format {
            Format::Certificates => AUTHORITIES.is_pending(&text, starts),
            Format::RevocationLists => REVOCATIONS.is_pending(&text, starts),
            Format::TokenRules => RULES.is_pending(&text, starts),
        }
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
