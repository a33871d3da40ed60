//! Patterns that stand for many terms: prefixes, suffixes, infixes, wildcards and fuzzy words.

use pontoon_module::Error;
use smallvec::SmallVec;

use crate::budget::Budget;
use crate::limits::{self, FUZZY_LEN_MAX};

/// The length of the longest character in UTF-8.
const CHARACTER_LEN_MAX: usize = 4;

#[derive(Clone, Copy)]
pub(super) enum Piece {
    Byte(u8),
    AnyCharacter,
    AnyText,
}

pub(super) enum Pattern {
    Wildcard(Vec<Piece>),
    Fuzzy { word: Vec<char>, edits: usize },
}

impl Pattern {
    /// Matches `text` with anything before or after it.
    pub(super) fn affix(text: &[u8], open_start: bool, open_end: bool) -> Pattern {
        let mut pieces = Vec::from_iter(open_start.then_some(Piece::AnyText));
        pieces.extend(text.iter().copied().map(Piece::Byte));
        pieces.extend(open_end.then_some(Piece::AnyText));
        Pattern::Wildcard(pieces)
    }

    pub(super) fn wildcard(text: &[u8]) -> Pattern {
        let mut pieces = Vec::new();
        let mut bytes = text.iter().copied();
        while let Some(byte) = bytes.next() {
            pieces.push(match byte {
                b'*' => Piece::AnyText,
                b'?' => Piece::AnyCharacter,
                b'\\' => Piece::Byte(bytes.next().unwrap_or(byte)),
                _ => Piece::Byte(byte),
            });
        }
        Pattern::Wildcard(pieces)
    }

    pub(super) fn fuzzy(word: &[u8], edits: usize) -> Result<Pattern, Error> {
        limits::check(word.len(), FUZZY_LEN_MAX, "bytes in a fuzzy term")?;
        Ok(Pattern::Fuzzy {
            word: String::from_utf8_lossy(word).chars().collect(),
            edits,
        })
    }

    /// The bytes with which every match starts.
    pub(super) fn prefix(&self) -> Vec<u8> {
        let literal = |piece: &Piece| match piece {
            Piece::Byte(byte) => Some(*byte),
            _ => None,
        };
        match self {
            Pattern::Wildcard(pieces) => pieces.iter().map_while(literal).collect(),
            Pattern::Fuzzy { .. } => Vec::new(),
        }
    }

    pub(super) fn matches(&self, text: &[u8], budget: &Budget) -> Result<bool, Error> {
        match self {
            Pattern::Wildcard(pieces) => matches_pieces(pieces, text, budget),
            Pattern::Fuzzy { word, edits } => {
                budget.spend(1 + word.len())?;
                let lens = word.len().saturating_sub(*edits).max(1)
                    ..=(word.len() + edits) * CHARACTER_LEN_MAX;
                Ok(lens.contains(&text.len())
                    && is_within_edits(word, &String::from_utf8_lossy(text), *edits))
            }
        }
    }
}

fn skip_character(text: &[u8]) -> &[u8] {
    let tail = text[1..].iter().take(CHARACTER_LEN_MAX - 1);
    &text[1 + tail.take_while(|&byte| byte & 0xc0 == 0x80).count()..]
}

fn matches_pieces(mut pieces: &[Piece], mut text: &[u8], budget: &Budget) -> Result<bool, Error> {
    // After a mismatch, only the latest `*` needs to take more text.
    let mut retry = None;
    loop {
        budget.spend(1)?;
        match (pieces, text) {
            ([], []) | ([Piece::AnyText], _) => return Ok(true),
            ([Piece::AnyText, ..], _) => retry = Some((pieces, text)),
            ([Piece::AnyCharacter, ..], [_, ..]) => text = skip_character(text),
            ([Piece::Byte(expected), ..], [byte, rest @ ..]) if byte == expected => text = rest,
            _ => {
                let Some((star, tried @ [_, ..])) = retry else {
                    return Ok(false);
                };
                pieces = star;
                text = skip_character(tried);
                continue;
            }
        }
        pieces = &pieces[1..];
    }
}

/// Whether the Levenshtein distance is at most `edits`.
fn is_within_edits(word: &[char], text: &str, edits: usize) -> bool {
    let mut row: SmallVec<usize, 32> = (0..=word.len()).collect();
    let row = &mut row[..];

    for character in text.chars() {
        let mut diagonal = row[0];
        row[0] += 1;
        for (column, &expected) in word.iter().enumerate() {
            let substitution = diagonal + usize::from(character != expected);
            diagonal = row[column + 1];
            row[column + 1] = substitution.min(diagonal + 1).min(row[column] + 1);
        }
        if row.iter().all(|&distance| distance > edits) {
            return false;
        }
    }
    row[word.len()] <= edits
}
