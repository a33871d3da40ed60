//! Writes the contents of strings for JSON and for server-sent events.
//!
//! Invariant: a string has the same output however it is divided into parts.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Appends part of a string in base64, and returns how many of its bytes were used.
pub(crate) fn put_base64(out: &mut Vec<u8>, part: &[u8], is_last: bool) -> usize {
    let unused = if is_last { 0 } else { part.len() % 3 };
    let used = part.len() - unused;

    let start = out.len();
    out.resize(start + used.div_ceil(3) * 4, 0);
    let encoded = STANDARD.encode_slice(&part[..used], &mut out[start..]);
    encoded.expect("the output has the encoded length");
    used
}

/// Appends part of a JSON string, and returns how many of its bytes were used. Invalid UTF-8
/// becomes U+FFFD.
pub(crate) fn put_text(out: &mut Vec<u8>, part: &[u8], is_last: bool) -> usize {
    let mut used = 0;
    for chunk in part.utf8_chunks() {
        put_valid_text(out, chunk.valid().as_bytes());
        used += chunk.valid().len();

        let invalid_len = chunk.invalid().len();
        let may_continue = !is_last && used + invalid_len == part.len();
        if invalid_len > 0 && !may_continue {
            out.extend_from_slice("\u{fffd}".as_bytes());
            used += invalid_len;
        }
    }
    used
}

fn put_valid_text(out: &mut Vec<u8>, mut text: &[u8]) {
    const HEX: &[u8; 16] = b"0123456789abcdef";

    while let Some(at) = text
        .iter()
        .position(|b| matches!(b, 0..0x20 | b'"' | b'\\'))
    {
        out.extend_from_slice(&text[..at]);
        out.push(b'\\');
        match text[at] {
            b'\n' => out.push(b'n'),
            b'\r' => out.push(b'r'),
            b'\t' => out.push(b't'),
            byte @ (b'"' | b'\\') => out.push(byte),
            byte => {
                out.extend_from_slice(b"u00");
                out.push(HEX[usize::from(byte >> 4)]);
                out.push(HEX[usize::from(byte & 0xf)]);
            }
        }
        text = &text[at + 1..];
    }
    out.extend_from_slice(text);
}

/// Appends part of an event, with its line breaks escaped. The SDK reads each line as an event, so
/// it would cut the message short, and a publisher could forge a message of another channel.
pub(crate) fn put_event_text(out: &mut Vec<u8>, mut part: &[u8]) {
    while let Some(at) = memchr::memchr2(b'\r', b'\n', part) {
        out.extend_from_slice(&part[..at]);
        out.extend_from_slice(if part[at] == b'\r' { br"\r" } else { br"\n" });
        part = &part[at + 1..];
    }
    out.extend_from_slice(part);
}
