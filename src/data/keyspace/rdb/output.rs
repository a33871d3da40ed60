//! Writes RDB primitives, each in its shortest form.

use super::lzf;
use crate::types::View;
use crate::types::view::parse_int;

/// Strings up to this many bytes may be written as integers.
const INT_TEXT_MAX: usize = 11;
/// A string of more bytes than this is compressed, if that saves at least [`SAVING_MIN`] bytes.
const COMPRESS_ABOVE: usize = 20;
const SAVING_MIN: usize = 4;

/// Appends a length or a count.
pub fn put_len(out: &mut Vec<u8>, len: u64) {
    if len < 1 << 6 {
        out.push(len as u8);
    } else if len < 1 << 14 {
        out.extend_from_slice(&(len as u16 | 0x4000).to_be_bytes());
    } else if let Ok(len) = u32::try_from(len) {
        out.push(0x80);
        out.extend_from_slice(&len.to_be_bytes());
    } else {
        out.push(0x81);
        out.extend_from_slice(&len.to_be_bytes());
    }
}

/// Appends a string.
pub fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.len() <= INT_TEXT_MAX
        && let Some(int) = parse_int(bytes)
        && put_small_int(out, int)
    {
        return;
    }

    let start = out.len();
    if bytes.len() > COMPRESS_ABOVE && lzf::compress(bytes, bytes.len() - SAVING_MIN, out) {
        // The header has the compressed length, so it is written last and moved to the front.
        let end = out.len();
        out.push(0xc3);
        put_len(out, (end - start) as u64);
        put_len(out, bytes.len() as u64);
        let header_len = out.len() - end;
        out[start..].rotate_right(header_len);
        return;
    }

    put_plain(out, bytes);
}

/// Appends a string without compression or integer encoding.
pub fn put_plain(out: &mut Vec<u8>, bytes: &[u8]) {
    put_len(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends an integer as a string.
pub(crate) fn put_int(out: &mut Vec<u8>, int: i64) {
    if !put_small_int(out, int) {
        put_plain(out, &View::int(int));
    }
}

fn put_small_int(out: &mut Vec<u8>, int: i64) -> bool {
    if let Ok(int) = i8::try_from(int) {
        out.push(0xc0);
        out.extend_from_slice(&int.to_le_bytes());
    } else if let Ok(int) = i16::try_from(int) {
        out.push(0xc1);
        out.extend_from_slice(&int.to_le_bytes());
    } else if let Ok(int) = i32::try_from(int) {
        out.push(0xc2);
        out.extend_from_slice(&int.to_le_bytes());
    } else {
        return false;
    }
    true
}
