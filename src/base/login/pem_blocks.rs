//! Finds and replaces single blocks in PEM text.
//!
//! Invariant: all other text stays as it is, including the comments between the blocks.

use std::ops::Range;

use x509_parser::pem::parse_x509_pem;

use pontoon_common::input;

/// A block of PEM text.
pub struct Block<'a> {
    /// Its position in the text, with the line break that follows it.
    range: Range<usize>,
    pub text: &'a str,
    pub der: Vec<u8>,
}

/// Returns the blocks of `text` that can be decoded.
pub fn blocks(text: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    let mut start = None;
    let mut end = 0;
    for line in text.split_inclusive('\n') {
        if input::trim(line).starts_with("-----BEGIN ") {
            start = Some(end);
        }
        end += line.len();

        if input::trim(line).starts_with("-----END ")
            && let Some(start) = start.take()
            && let Some(der) = decode(&text[start..end])
        {
            blocks.push(Block {
                range: start..end,
                text: &text[start..end],
                der,
            });
        }
    }
    blocks
}

/// Decodes one block, which may be indented.
fn decode(block: &str) -> Option<Vec<u8>> {
    let lines: Vec<&str> = block.lines().map(input::trim).collect();
    let (_, pem) = parse_x509_pem((lines.join("\n") + "\n").as_bytes()).ok()?;
    Some(pem.contents)
}

/// Returns `text` without the blocks whose contents match `is_removed`.
pub fn without(text: &str, is_removed: impl Fn(&[u8]) -> bool) -> String {
    let mut rest = text.to_string();
    for block in blocks(text).into_iter().rev() {
        if is_removed(&block.der) {
            rest.replace_range(block.range, "");
        }
    }
    rest
}

/// Returns `text` followed by `block`.
pub fn with(text: &str, block: &str) -> String {
    format!("{}\n{block}", text.trim_end()).trim().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_block_keeps_all_other_text() {
        let first = "# Ours\r\n-----BEGIN X509 CRL-----\r\nAQ==\r\n-----END X509 CRL-----\r\n";
        let second = "  -----BEGIN X509 CRL-----\n  Ag==\n  -----END X509 CRL-----";
        let text = format!("{first}{second}");

        assert_eq!(without(&text, |der| der == [2]), first);
        assert_eq!(
            without(&text, |der| der == [1]),
            format!("# Ours\r\n{second}")
        );
        assert_eq!(blocks(&with(second, first)).len(), 2);
    }
}
