//! Reads an access trace. Its compression and format are detected from its content.
//!
//! Reading stops after the requested number of accesses. Key names are replaced by numbers.

use std::collections::HashMap;
use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::io::{BufRead, BufReader, ErrorKind, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use flate2::read::MultiGzDecoder;

/// Number of bytes at the start of a trace that are examined to detect its format.
const HEAD_LEN: u64 = 4096;
const LINE_LEN_MAX: u64 = 64 * 1024;

const GZIP: &[u8] = b"\x1f\x8b\x08";
const XZ: &[u8] = b"\xfd7zXZ\0";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// Unsupported file types that would otherwise be mistaken for a binary trace. Each entry has the
/// offset of the magic number, the magic number, and advice for the error message.
const UNSUPPORTED: [(usize, &[u8], &str); 8] = [
    (0, b"\x28\xb5\x2f\xfd", "zstd data; decompress it"),
    (0, b"BZh", "bzip2 data; decompress it"),
    (0, GZIP, "data that was compressed twice; decompress it"),
    (0, XZ, "data that was compressed twice; decompress it"),
    (0, b"PK\x03\x04", "a zip archive; extract the trace"),
    (257, b"ustar", "a tar archive; extract the trace"),
    (0, b"\xff\xfe", "UTF-16 text; save it as UTF-8"),
    (0, b"\xfe\xff", "UTF-16 text; save it as UTF-8"),
];

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(super) enum Format {
    /// Big-endian 32-bit keys
    Binary,
    /// One key per line
    Text,
}

impl Format {
    fn detect(head: &[u8]) -> anyhow::Result<Format> {
        for (offset, signature, advice) in UNSUPPORTED {
            if head.get(offset..offset + signature.len()) == Some(signature) {
                bail!(
                    "the file looks like {advice}, or pass --format binary if it has 32-bit keys"
                );
            }
        }

        let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
        Ok(if head.iter().any(is_binary) {
            Format::Binary
        } else {
            Format::Text
        })
    }
}

#[derive(Debug)]
pub(super) struct Trace {
    pub name: String,
    /// The key of each request. Keys are numbered in the order of their first use.
    pub keys: Vec<u32>,
    pub distinct: u64,
}

impl Trace {
    /// Reads at most `limit` requests.
    pub(super) fn read(path: &Path, format: Option<Format>, limit: usize) -> anyhow::Result<Trace> {
        let mut file = BufReader::new(File::open(path)?);
        let head = file.fill_buf()?;
        let keys = if head.starts_with(XZ) {
            parse_xz(path, format, limit)?
        } else if head.starts_with(GZIP) {
            parse(MultiGzDecoder::new(file), format, limit).context("in the gzip data")?
        } else {
            parse(file, format, limit)?
        };

        let last = keys.iter().max().context("the file contains no keys")?;
        Ok(Trace {
            name: path.file_name().unwrap_or_default().display().to_string(),
            distinct: u64::from(*last) + 1,
            keys,
        })
    }
}

fn parse_xz(path: &Path, format: Option<Format>, limit: usize) -> anyhow::Result<Vec<u32>> {
    ensure!(
        path.is_file(),
        "xz data cannot be read from a pipe; decompress it first"
    );
    let mut xz = Command::new("xz")
        .args(["--decompress", "--stdout"])
        .stdin(File::open(path)?)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot start xz; install it (apt install xz-utils) or decompress the file")?;

    // If parsing stops early, the closed pipe stops xz with a signal instead of an exit code.
    let keys = parse(xz.stdout.take().expect("stdout is piped"), format, limit);
    let exit = xz.wait_with_output()?;
    ensure!(
        exit.status.code() != Some(1),
        "the xz data is truncated or corrupt: {}",
        String::from_utf8_lossy(&exit.stderr).trim()
    );
    keys
}

fn parse(mut input: impl Read, format: Option<Format>, limit: usize) -> anyhow::Result<Vec<u32>> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_LEN).read_to_end(&mut head)?;
    let format = format.map_or_else(|| Format::detect(&head), Ok)?;
    let mut input = BufReader::new(head.as_slice().chain(input));

    let mut numbers = HashMap::new();
    let mut keys = Vec::new();
    while keys.len() < limit && !input.fill_buf()?.is_empty() {
        let key = match format {
            Format::Binary => read_binary(&mut input).map(Some),
            Format::Text => read_line(&mut input),
        };
        if let Some(key) = key.with_context(|| format!("request {}", keys.len() + 1))? {
            let next = numbers.len() as u32;
            keys.push(*numbers.entry(key).or_insert(next));
        }
    }
    Ok(keys)
}

fn read_binary(input: &mut impl Read) -> anyhow::Result<u64> {
    let mut bytes = [0; 4];
    match input.read_exact(&mut bytes) {
        Ok(()) => Ok(u32::from_be_bytes(bytes).into()),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
            bail!("the file ends within a 32-bit key; it is truncated, or needs --format text")
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the hash of the next line, or `None` if the line is blank.
fn read_line(input: &mut impl BufRead) -> anyhow::Result<Option<u64>> {
    let mut line = Vec::new();
    input.take(LINE_LEN_MAX + 1).read_until(b'\n', &mut line)?;
    ensure!(
        line.len() as u64 <= LINE_LEN_MAX,
        "the line has more than {LINE_LEN_MAX} bytes; a text trace has one key per line"
    );

    let key = line
        .strip_prefix(BYTE_ORDER_MARK)
        .unwrap_or(&line)
        .trim_ascii();
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    Ok((!key.is_empty()).then(|| hasher.finish()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], limit: usize) -> anyhow::Result<Trace> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, bytes)?;
        Trace::read(file.path(), None, limit)
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut compressed = Vec::new();
        let mut encoder = flate2::read::GzEncoder::new(bytes, flate2::Compression::fast());
        encoder.read_to_end(&mut compressed).unwrap();
        compressed
    }

    #[test]
    fn every_format_gives_the_same_requests() {
        let binary = [7, u32::MAX, 7, 10].map(u32::to_be_bytes).concat();
        let text = "\u{feff}user 7\r\n\r\nnaïve\n user 7 \nlast".as_bytes();

        for bytes in [text, &binary, &gzip(text), &gzip(&binary)] {
            assert_eq!(read(bytes, 100).unwrap().keys, [0, 1, 0, 2]);
            assert_eq!(read(bytes, 3).unwrap().distinct, 2);
        }
    }

    #[test]
    fn a_chosen_format_overrides_detection() {
        let keys = parse(&b"BZh1abcdBZh1"[..], Some(Format::Binary), 100);
        assert_eq!(keys.unwrap(), [0, 1, 0]);
    }

    #[test]
    fn bad_files_are_explained() {
        let cases: [(&[u8], &str); 8] = [
            (b"", "no keys"),
            (b"\n \n", "no keys"),
            (b"\0\0\0\x01\0", "request 2: the file ends within"),
            (&vec![b'k'; 70_000], "one key per line"),
            (&gzip(b"a\nb\nc\n")[..14], "gzip"),
            (XZ, "xz"),
            (b"\x28\xb5\x2f\xfd", "zstd"),
            (b"\xff\xfea\0", "UTF-16"),
        ];
        for (bytes, expected) in cases {
            let error = format!("{:#}", read(bytes, 100).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
