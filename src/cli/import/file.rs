//! Imports all keys of an RDB file or stream into the service.
//!
//! **Invariant**: --flush empties the service only after the whole file has been read once.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};

use anyhow::Context;

use indicatif::HumanBytes;
use pontoon_keyspace::rdb::{Reader, Record};
use pontoon_keyspace::types::Limits;
use pontoon_term::progress::{Progress, grouped};

use super::loader::Loader;
use super::report::Report;
use super::verify::{self, Samples};
use super::{Args, make_room, select};
use crate::cli::redis::Conn;

/// Bytes between disk and reader.
const BUFFER: usize = 1024 * 1024;

pub const UNREADABLE: &str = "cannot read the source's snapshot";
pub const SPOOL_FAILED: &str =
    "cannot write a temporary copy of the source; set TMPDIR to a directory with enough space";

/// An unnamed temporary file, for a source that --flush must read twice.
pub fn spool() -> anyhow::Result<File> {
    tempfile::tempfile().context(SPOOL_FAILED)
}

/// Reads to the end without loading anything, and returns the databases that have keys.
pub fn read_through<R: Read>(reader: &mut Reader<R>) -> anyhow::Result<BTreeSet<u32>> {
    let mut databases = BTreeSet::new();
    while let Some(record) = next(reader)? {
        if let Record::Key(key) = record {
            databases.insert(key.db);
        }
    }
    Ok(databases)
}

/// Makes sure that the service has these databases.
pub fn check_databases(service: &mut Conn, databases: &BTreeSet<u32>) -> anyhow::Result<()> {
    databases.last().map_or(Ok(()), |db| select(service, *db))
}

fn reader_of(file: &File) -> anyhow::Result<Reader<BufReader<&File>>> {
    let file = BufReader::with_capacity(BUFFER, file);
    Ok(Reader::new(file, Limits::default())?)
}

fn evicted_keys(service: &mut Conn) -> anyhow::Result<u64> {
    let count = service.info("stats", "evicted_keys")?;
    Ok(count.and_then(|count| count.parse().ok()).unwrap_or(0))
}

/// The next part. An error says how much of the whole was read before it.
fn next<R: Read>(reader: &mut Reader<R>) -> anyhow::Result<Option<Record>> {
    let record = reader.next_record();
    record.with_context(|| format!("after {} bytes", reader.taken()))
}

/// Carries a file over.
pub fn run(args: &Args, mut service: Conn) -> anyhow::Result<Report> {
    let path = &args.source;
    // What is not a file may be a mistyped URI.
    let shown = || {
        path.rsplit_once('@')
            .map_or(path.clone(), |(_, end)| format!("***@{end}"))
    };
    let mut file = File::open(path).with_context(shown)?;
    if args.flush {
        if file.rewind().is_err() {
            let mut copy = spool()?;
            io::copy(&mut file, &mut copy).context(SPOOL_FAILED)?;
            file = copy;
            file.rewind()?;
        }
        let databases = reader_of(&file).and_then(|mut reader| read_through(&mut reader));
        check_databases(&mut service, &databases.with_context(|| path.clone())?)?;
        file.rewind()?;
    }
    let len = file.metadata()?.len();
    let mut reader = reader_of(&file).with_context(|| path.clone())?;
    make_room(args, &mut service)?;
    let evicted_before = evicted_keys(&mut service)?;
    let mut report = Report::new(args.source.clone());
    let mut samples = Samples::new(args.samples);
    let mut loader = Loader::new(service);
    let now = verify::now_ms();
    load(
        &mut reader,
        &mut loader,
        &mut report,
        &mut samples,
        len,
        now,
    )?;
    let rest = io::copy(&mut reader.into_inner(), &mut io::sink())?;
    if rest > 0 {
        // An append-only file of Redis 4 to 6 begins as an RDB file does.
        report.leave_out(&format!(
            "{} bytes after the end of the RDB data; if this is an append-only file, create an \
             RDB file with SAVE instead",
            grouped(rest)
        ));
    }
    let evicted = evicted_keys(&mut loader.service)?.saturating_sub(evicted_before);
    if evicted > 0 {
        let keys = grouped(evicted);
        report.leave_out(&format!(
            "{keys} keys that the service evicted; raise maxmemory"
        ));
    }
    let merged = args.merge;
    verify::written(&mut loader.service, samples.take(), merged, &mut report)?;
    Ok(report)
}

/// Writes all that a reader gives into the service, but for keys that expired before `now`. `len`: how long the whole is, 0 where unknown.
///
/// # Errors
/// When what is read is damaged, or the service is lost. What was written until then stays.
pub fn load<R: Read>(
    reader: &mut Reader<R>,
    loader: &mut Loader,
    report: &mut Report,
    samples: &mut Samples,
    len: u64,
    now: u64,
) -> anyhow::Result<()> {
    let progress = Progress::new("keys");
    loop {
        match next(reader)? {
            None => break,
            Some(Record::Key(key)) if key.expire_at != 0 && key.expire_at <= now => {
                report.expired += 1;
            }
            Some(Record::Key(key)) => {
                loader.put(&key, report)?;
                *report.keys.entry(key.db).or_default() += 1;
                *report.expiring.entry(key.db).or_default() += u64::from(key.expire_at != 0);
                *report
                    .types
                    .entry(key.value.view().type_name())
                    .or_default() += 1;
                samples.offer(&key);
                progress.advance(1, || position(reader.taken(), len));
            }
            Some(Record::Skipped { db, key, why }) => report.skip(db, &key, &why),
            Some(Record::Function(code)) => {
                report.functions += 1;
                loader.function(&code, report)?;
            }
            Some(Record::ModuleAux(name)) => report.leave_out(&format!("data of module {name}")),
            Some(Record::About { .. } | Record::Size { .. }) => {}
        }
    }
    loader.finish(report)
}

/// How much of a source of `len` bytes has been read; `len` is 0 if it is unknown.
fn position(read: u64, len: u64) -> String {
    match (read * 100).checked_div(len) {
        Some(percent) => format!("{} of {} ({percent} %)", HumanBytes(read), HumanBytes(len)),
        None => HumanBytes(read).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::time::Duration;

    use clap::Parser;

    use super::*;
    use crate::cli::redis::Uri;
    use crate::cli::{Cli, Command};

    /// No key, and no checksum.
    const EMPTY: &[u8] = b"REDIS0011\xff\0\0\0\0\0\0\0\0";

    /// Imports a file of these bytes into a service that answers OK to everything; with what it was asked.
    fn import(bytes: &[u8], option: &str) -> (anyhow::Result<Report>, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dump.rdb");
        std::fs::write(&path, bytes).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = format!("redis://{}", listener.local_addr().unwrap());
        let service = std::thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            let (mut asked, mut request) = (String::new(), [0; 512]);
            while let Ok(count @ 1..) = client.read(&mut request) {
                asked += &String::from_utf8_lossy(&request[..count]);
                client.write_all(b"+OK\r\n").unwrap();
            }
            asked
        });
        let line = ["pontoon", "import", path.to_str().unwrap(), option];
        let Command::Import(args) = Cli::try_parse_from(line).unwrap().command else {
            panic!("another command");
        };
        let (uri, tick) = (Uri::parse(&uri).unwrap(), Duration::from_millis(10));
        let report = run(&args, Conn::open(&uri, None, tick).unwrap());
        (report, service.join().unwrap())
    }

    #[test]
    fn what_follows_the_data_is_told_of() {
        let report = import(EMPTY, "--merge").0.unwrap();
        assert!(report.is_clean());
        let appended = [EMPTY, b"*1\r\n$8\r\nFLUSHALL\r\n"].concat();
        let report = import(&appended, "--merge").0.unwrap();
        let told = report.left_out.keys().next().unwrap();
        assert!(
            told.starts_with("18 bytes after the end of the RDB data"),
            "{told}"
        );
        assert!(!report.is_clean());
    }

    #[test]
    fn a_service_is_emptied_for_a_whole_file_alone() {
        let (report, asked) = import(EMPTY, "--flush");
        assert!(report.is_ok() && asked.contains("FLUSHALL"), "{asked}");
        let (report, asked) = import(&EMPTY[..12], "--flush");
        let error = format!("{:#}", report.err().unwrap());
        assert!(error.contains("the data is truncated"), "{error}");
        assert!(!asked.contains("FLUSHALL"), "{asked}");
    }
}
