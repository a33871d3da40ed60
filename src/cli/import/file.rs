//! Imports files into the service, and the RDB data that a running source sends.
//!
//! `input` opens the files, `aof` reads them, and `replay` applies their commands, if they have any.
//!
//! **Invariant**: --flush empties the service only after every file has been read once.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;

use anyhow::{Context, ensure};
use indicatif::HumanBytes;

use pontoon_keyspace::rdb::{Item, Reader};
use pontoon_term::progress::{Progress, grouped};

use super::aof::{self, Entry, Extent, Rest, Until, next_item};
use super::input::{Input, Part};
use super::loader::Loader;
use super::replay::{Plan, Replay};
use super::report::Report;
use super::verify::{self, Samples};
use super::{Args, make_room, manifest, select};
use crate::cli::redis::Conn;

/// Keys between two updates of the progress line.
const PROGRESS_STEP: u64 = 1024;

/// Receives the items of a source.
pub type Visit<'a> = &'a mut dyn FnMut(Item) -> anyhow::Result<()>;

pub const UNREADABLE: &str = "cannot read the source's snapshot";
pub const SPOOL_FAILED: &str =
    "cannot write a temporary copy of the source; set TMPDIR to a directory with enough space";

/// An unnamed temporary file, for a source that must be read twice.
pub fn spool() -> anyhow::Result<File> {
    tempfile::tempfile().context(SPOOL_FAILED)
}

/// Reads to the end without loading anything, and returns the databases that have keys.
pub fn read_through<R: Read>(reader: &mut Reader<R>) -> anyhow::Result<BTreeSet<u32>> {
    let mut databases = BTreeSet::new();
    while let Some(item) = next_item(reader)? {
        if let Item::Key(key) = item {
            databases.insert(key.db);
        }
    }
    Ok(databases)
}

/// Makes sure that the service has these databases.
pub fn check_databases(service: &mut Conn, databases: &BTreeSet<u32>) -> anyhow::Result<()> {
    databases.last().map_or(Ok(()), |db| select(service, *db))
}

fn evicted_keys(service: &mut Conn) -> anyhow::Result<u64> {
    let count = service.info("stats", "evicted_keys")?;
    Ok(count.and_then(|count| count.parse().ok()).unwrap_or(0))
}

/// What a first pass over the files of one server has found.
#[derive(Default)]
struct Survey {
    plan: Plan,
    extents: Vec<Extent>,
    /// The databases that the files write to.
    databases: BTreeSet<u32>,
}

impl Survey {
    fn of(input: &Input) -> anyhow::Result<Survey> {
        let mut survey = Survey::default();
        for (index, part) in input.parts.iter().enumerate() {
            let extent = aof::walk(part, Until::End, &mut |entry| {
                match entry {
                    Entry::Item(Item::Key(key)) => drop(survey.databases.insert(key.db)),
                    Entry::Item(_) => {}
                    Entry::Command(db, words) => {
                        survey.databases.insert(db);
                        survey.plan.add(words);
                    }
                }
                Ok(())
            })?;
            // Like a server, this accepts a crash during the last write, but no gap before that.
            let is_last = index + 1 == input.parts.len();
            ensure!(
                extent.truncated == 0 || is_last && (extent.complete > 0 || input.has_manifest),
                "{}: the data is truncated at byte {}",
                part.name,
                extent.complete
            );
            survey.plan.bytes += extent.complete;
            survey.extents.push(extent);
        }
        Ok(survey)
    }
}

/// The sources that the command line names, each with the data of one server.
pub struct Files {
    inputs: Vec<(Input, Option<Survey>)>,
    notes: Vec<String>,
}

impl Files {
    pub fn open(args: &Args) -> anyhow::Result<Files> {
        let names = args.names();
        let mut inputs = Vec::new();
        let mut notes = Vec::new();
        for (index, name) in names.iter().enumerate() {
            ensure!(
                names.len() == 1 || !manifest::is_named(name.as_ref(), ".incr.aof"),
                "{name} continues another file; pass its directory instead of the files in it"
            );
            inputs.push((Input::open(name, &mut notes)?, None));
            ensure!(!names[..index].contains(name), "{name} is given twice");
        }
        Ok(Files { inputs, notes })
    }

    /// Reads once through the files that may have commands, or through `all` of them.
    pub fn survey(&mut self, all: bool) -> anyhow::Result<()> {
        for (input, survey) in &mut self.inputs {
            if all || input.may_have_commands() {
                input.make_rereadable()?;
                *survey = Some(Survey::of(input)?);
            }
        }
        Ok(())
    }

    /// Passes on what a server would hold after loading the files at the time `now`, including what
    /// has expired. The report has what was found out about the files themselves.
    pub fn read(&self, now: u64, visit: Visit<'_>) -> anyhow::Result<Report> {
        let mut report = Report::new(String::new());
        report.notes.clone_from(&self.notes);
        for (input, survey) in &self.inputs {
            let Some(survey) = survey.as_ref().filter(|survey| survey.plan.commands > 0) else {
                for (index, part) in input.parts.iter().enumerate() {
                    let known = survey.as_ref().map(|survey| &survey.extents[index]);
                    let until = known.map_or(Until::NoCommand, |e| Until::Offset(e.complete));
                    let extent = aof::walk(part, until, &mut |entry| match entry {
                        Entry::Item(item) => visit(item),
                        Entry::Command(..) => Ok(()),
                    })?;
                    describe(part, known.unwrap_or(&extent), &mut report);
                }
                continue;
            };
            let mut replay = Replay::new(&survey.plan, now, visit)?;
            for (part, extent) in input.parts.iter().zip(&survey.extents) {
                let until = Until::Offset(extent.complete);
                aof::walk(part, until, &mut |entry| match entry {
                    Entry::Item(item) => replay.item(item),
                    Entry::Command(db, words) => {
                        report.changes += 1;
                        replay.command(db, words)
                    }
                })?;
                describe(part, extent, &mut report);
            }
            replay.finish()?;
        }
        Ok(report)
    }

    /// The size on disk; 0 for a pipe.
    pub fn size(&self) -> u64 {
        self.inputs.iter().map(|(input, _)| input.size()).sum()
    }

    /// How far the import is, where the position in the files shows that.
    fn progress(&self) -> String {
        match &self.inputs[..] {
            [(input, _)] if input.size() > 0 && !input.may_have_commands() => {
                position(input.position(), input.size())
            }
            _ => "loading".into(),
        }
    }
}

/// Reports the format of a file, and the bytes at its end that were not imported.
fn describe(part: &Part, extent: &Extent, report: &mut Report) {
    let name = &part.name;
    let format = extent.format.as_deref();
    let format = format.unwrap_or("append-only file");
    report.formats.insert(format.to_string());
    if extent.truncated > 0 {
        report.note(format!(
            "{name} ends with an incomplete command or transaction; its last {} bytes were \
             ignored, as a server ignores them",
            grouped(extent.truncated)
        ));
    }
    let Some((rest, len)) = &extent.rest else {
        return;
    };
    let bytes = format!("{} bytes after the end of the RDB data", grouped(*len));
    match rest {
        Rest::Commands => report.leave_out(&format!(
            "{bytes} of {name}, which are commands; import it again with --flush, or as an \
             uncompressed file"
        )),
        Rest::AnotherRdb => report.leave_out(&format!(
            "{bytes} of {name}, which are another RDB file; pass the files separately"
        )),
        Rest::Other => report.note(format!("{bytes} of {name} were ignored")),
    }
}

/// Imports the files that the command line names.
pub fn run(args: &Args, mut service: Conn) -> anyhow::Result<Report> {
    let mut report = Report::new(args.names().join(", "));
    let mut files = Files::open(args)?;
    if !args.flush {
        make_room(args, &mut service)?;
    }
    files.survey(args.flush)?;
    // The service may have closed the idle connection meanwhile.
    if service.ask(&[b"PING"]).is_err() {
        service = args.service.open()?;
    }
    if args.flush {
        for survey in files.inputs.iter().filter_map(|input| input.1.as_ref()) {
            check_databases(&mut service, &survey.databases)?;
        }
        make_room(args, &mut service)?;
    }
    let evicted_before = evicted_keys(&mut service)?;
    let mut loader = Loader::new(service);
    let mut samples = Samples::new(args.samples);
    let now = verify::now_ms();
    let mut meter = Meter::new();
    let found = files.read(now, &mut |item| {
        meter.count(&item, || files.progress());
        loader.item(item, now, &mut samples, &mut report)
    });
    drop(meter);
    report.absorb(found?);
    loader.finish(&mut report)?;
    let evicted = evicted_keys(&mut loader.service)?.saturating_sub(evicted_before);
    if evicted > 0 {
        let keys = grouped(evicted);
        report.leave_out(&format!(
            "{keys} keys that the service evicted; raise maxmemory"
        ));
    }
    let merged = args.merge;
    verify::written(&mut loader.service, samples.take(), merged, &mut report)?;
    let mut counts = report.compared.iter().flat_map(|c| &c.databases);
    if files.inputs.len() > 1 && counts.any(|(.., right)| !right) {
        report.note("if several sources have a key of the same name, the last one is kept");
    }
    Ok(report)
}

/// Writes everything that a reader returns into the service, except what expired by `now`. `len` is
/// the length of the data, or 0 if it is unknown.
///
/// # Errors
/// When the data is corrupt, or the service is lost. What was written until then stays.
pub fn load<R: Read>(
    reader: &mut Reader<R>,
    loader: &mut Loader,
    report: &mut Report,
    samples: &mut Samples,
    len: u64,
    now: u64,
) -> anyhow::Result<()> {
    let mut meter = Meter::new();
    report.formats.insert(reader.format());
    while let Some(item) = next_item(reader)? {
        meter.count(&item, || position(reader.taken(), len));
        loader.item(item, now, samples, report)?;
    }
    loader.finish(report)
}

/// The progress line.
struct Meter {
    progress: Progress,
    keys: u64,
}

impl Meter {
    fn new() -> Meter {
        let progress = Progress::new("keys");
        Meter { progress, keys: 0 }
    }

    fn count(&mut self, item: &Item, detail: impl FnOnce() -> String) {
        self.keys += u64::from(matches!(item, Item::Key(_)));
        if self.keys == PROGRESS_STEP {
            self.progress
                .advance(std::mem::take(&mut self.keys), detail);
        }
    }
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
            let mut asked = String::new();
            let mut request = [0; 512];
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
        let uri = Uri::parse(&uri).unwrap();
        let tick = Duration::from_millis(10);
        let report = run(&args, Conn::open(&uri, None, tick).unwrap());
        (report, service.join().unwrap())
    }

    #[test]
    fn commands_after_the_data_do_not_reach_the_service() {
        let appended = [EMPTY, b"*1\r\n$8\r\nFLUSHALL\r\n"].concat();
        let (report, asked) = import(&appended, "--merge");
        let report = report.unwrap();
        assert!(report.is_clean() && report.changes == 1);
        assert!(!asked.contains("FLUSHALL"), "{asked}");
    }

    #[test]
    fn other_bytes_after_the_data_are_reported() {
        assert!(import(EMPTY, "--merge").0.unwrap().is_clean());
        let report = import(&[EMPTY, &[0; 18]].concat(), "--merge").0.unwrap();
        assert!(report.is_clean() && report.notes[0].starts_with("18 bytes after the end"));
        let report = import(&[EMPTY, EMPTY].concat(), "--merge").0.unwrap();
        let left_out = report.left_out.keys().next().unwrap();
        assert!(left_out.contains("another RDB file"), "{left_out}");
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
