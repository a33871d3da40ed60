//! Splits text into words, and reduces words to their stems.
//!
//! Invariant: documents and queries use the same rules, and a word never contains a zero byte.

pub(crate) mod cjk;

use std::borrow::Cow;
use std::ops::Range;

use pontoon_module::Error;
use rust_stemmers::{Algorithm, Stemmer};

use crate::arguments;

/// The words that an index omits unless it has its own list, in byte order.
pub(crate) const STOP_WORDS: [&[u8]; 33] = [
    b"a", b"an", b"and", b"are", b"as", b"at", b"be", b"but", b"by", b"for", b"if", b"in", b"into",
    b"is", b"it", b"no", b"not", b"of", b"on", b"or", b"such", b"that", b"the", b"their", b"then",
    b"there", b"these", b"they", b"this", b"to", b"was", b"will", b"with",
];

/// Greek is left out, because the library's stemmer panics on words such as "ισαισαν".
const LANGUAGES: [(&str, Option<Algorithm>); 20] = [
    ("english", Some(Algorithm::English)),
    ("arabic", Some(Algorithm::Arabic)),
    ("danish", Some(Algorithm::Danish)),
    ("dutch", Some(Algorithm::Dutch)),
    ("finnish", Some(Algorithm::Finnish)),
    ("french", Some(Algorithm::French)),
    ("german", Some(Algorithm::German)),
    ("hungarian", Some(Algorithm::Hungarian)),
    ("italian", Some(Algorithm::Italian)),
    ("norwegian", Some(Algorithm::Norwegian)),
    ("portuguese", Some(Algorithm::Portuguese)),
    ("romanian", Some(Algorithm::Romanian)),
    ("russian", Some(Algorithm::Russian)),
    ("spanish", Some(Algorithm::Spanish)),
    ("swedish", Some(Algorithm::Swedish)),
    ("tamil", Some(Algorithm::Tamil)),
    ("turkish", Some(Algorithm::Turkish)),
    ("chinese", None),
    ("japanese", None),
    ("korean", None),
];

/// The lengths in bytes of the words that are stemmed. Redis has the same minimum.
const STEMMED_LENS: std::ops::RangeInclusive<usize> = 4..=128;

/// A position in the list of languages. The default is English.
#[derive(Clone, Copy, Default)]
pub(crate) struct Language(pub(crate) u8);

impl Language {
    pub(crate) fn parse(name: &[u8]) -> Result<Language, Error> {
        let choices: [_; LANGUAGES.len()] =
            std::array::from_fn(|number| (LANGUAGES[number].0, Language(number as u8)));
        Ok(arguments::choice("LANGUAGE", name, &choices)?.1)
    }

    pub(crate) fn name(self) -> &'static str {
        LANGUAGES[usize::from(self.0)].0
    }

    /// Text in these scripts is split in the same way under every language.
    pub(crate) fn is_cjk(self) -> bool {
        LANGUAGES[usize::from(self.0)].1.is_none()
    }

    /// Returns the stem of a lowercase word, if it differs from the word.
    pub(crate) fn stem(self, word: &[u8]) -> Option<Vec<u8>> {
        if !STEMMED_LENS.contains(&word.len()) {
            return None;
        }

        let word = str::from_utf8(word).ok()?;
        // Every node indexes a stored word at every start, so a bug in the library must not spread.
        let algorithm = LANGUAGES[usize::from(self.0)].1?;
        let stem = std::panic::catch_unwind(|| Stemmer::create(algorithm).stem(word)).ok()?;
        (stem != word && !stem.is_empty()).then(|| stem.into_owned().into_bytes())
    }
}

pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Converts text to lower case. In text that is not UTF-8, only ASCII letters change.
pub(crate) fn lowercase(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.is_ascii()
        && let Ok(text) = str::from_utf8(text)
    {
        // The final sigma and the dotted capital I get the form that their other cases have.
        let folded = text.chars().map(|letter| match letter {
            'ς' => 'σ',
            'İ' => 'i',
            other => other,
        });
        let lower: String = folded.flat_map(char::to_lowercase).collect();
        return Cow::Owned(lower.into_bytes());
    }

    if text.iter().any(u8::is_ascii_uppercase) {
        Cow::Owned(text.to_ascii_lowercase())
    } else {
        Cow::Borrowed(text)
    }
}

/// Removes the backslash before each escaped byte.
pub(crate) fn unescape(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        plain.push(if byte == b'\\' {
            bytes.next().unwrap_or(byte)
        } else {
            byte
        });
    }
    plain
}

/// Removes each backslash before punctuation or a space, as Redis does in tags and parameters. Any
/// other backslash is part of the value, as in `C:\dir`.
pub(crate) fn unescape_punctuation(text: &[u8]) -> Vec<u8> {
    let is_escapable = |byte: &u8| byte.is_ascii_punctuation() || byte.is_ascii_whitespace();
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        let escaped = bytes.next_if(|next| byte == b'\\' && is_escapable(next));
        plain.push(escaped.unwrap_or(byte));
    }
    plain
}

/// The length of the word at the start of `text`. A backslash makes punctuation part of a word.
pub(crate) fn word_len(text: &[u8]) -> usize {
    let mut len = 0;
    loop {
        match text[len..] {
            [b'\\', 1..=255, ..] => len += 2,
            [byte, ..] if is_word_byte(byte) => len += 1,
            _ => return len,
        }
    }
}

/// The positions of the words in a text. Those of CJK text overlap.
pub(crate) fn word_spans(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut at = 0;
    // The end of the run of word bytes that is being split into pieces.
    let mut run_end = 0;
    std::iter::from_fn(move || {
        loop {
            if at < run_end {
                match cjk::next_piece(&text[..run_end], &mut at) {
                    Some(piece) => return Some(piece),
                    None => at = run_end,
                }
            }

            let rest = text.get(at..).filter(|rest| !rest.is_empty())?;
            let word = &rest[..word_len(rest)];
            if cjk::is_present(word) {
                run_end = at + word.len();
                continue;
            }

            let span = at..at + word.len();
            at += word.len().max(1);
            if !span.is_empty() {
                return Some(span);
            }
        }
    })
}

/// A word as it is indexed: unescaped and in lower case.
pub(crate) fn normalize(word: &[u8]) -> Cow<'_, [u8]> {
    if word.contains(&b'\\') {
        Cow::Owned(lowercase(&unescape(word)).into_owned())
    } else {
        lowercase(word)
    }
}

pub(crate) fn words(text: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    word_spans(text).map(|span| normalize(&text[span]))
}

/// The pieces of a word with CJK text that is already normalized.
pub(crate) fn pieces(word: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    let mut at = 0;
    std::iter::from_fn(move || cjk::next_piece(word, &mut at).map(|piece| word[piece].into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letters_with_several_lowercase_forms_get_one() {
        assert_eq!(
            lowercase("ΟΔΟΣ İzmir".as_bytes()),
            lowercase("οδος izmir".as_bytes())
        );
    }
}
