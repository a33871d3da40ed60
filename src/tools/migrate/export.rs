//! Writes the data of a service, or of one of its shards, to an RDB file.
//!
//! **Invariants.** The file appears under its final name only when it is complete and has been read
//! back. A key's value and expiry time are read atomically, but different keys are read at
//! different times. Whatever the file's format cannot hold is reported. The export fails if keys
//! may have moved between shards meanwhile.

mod large;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Context, anyhow, bail, ensure};
use indicatif::HumanBytes;

use pontoon_keyspace::rdb::{Dialect, Reader, Record, Writer, payload};
use pontoon_keyspace::types::Limits;
use pontoon_psync::Conn;
use pontoon_psync::join::Functions;
use pontoon_resp::Value;
use pontoon_term::progress::Progress;

use self::large::Names;
use crate::read::large::oversized;
use crate::read::reply::{ask_optional, is_size_refusal};
use crate::service::Service;
use crate::shards::{Placement, Shards};

/// The COUNT argument of SCAN.
const KEYS_PER_SCAN: &[u8] = b"256";
/// Maximum number of attempts to DUMP a key whose expiry time keeps changing. After the last
/// attempt, the key is read without DUMP, by [`large::read`].
const DUMP_ATTEMPTS_MAX: usize = 3;
/// The size of the file buffer, in bytes.
const BUFFER_LEN: usize = 1024 * 1024;
/// Maximum number of keys that a warning lists by name. Further keys are only counted.
const KEYS_NAMED_MAX: usize = 10;

/// The source, destination and format of an export.
pub struct Options {
    pub file: PathBuf,
    pub service: Service,
    /// The shard to export; `None` for the whole service.
    pub shard: Option<u16>,
    /// Replace the file if it exists.
    pub overwrite: bool,
    /// The RDB format to write. `None` chooses the oldest Redis format that can hold all the data.
    pub dialect: Option<Dialect>,
}

/// An export that has connected to the service, and has not created a file yet.
pub struct Export<'a> {
    options: &'a Options,
    shards: Shards<'a>,
    /// The numbers of the shards to export.
    chosen: Range<usize>,
    stop: Arc<AtomicBool>,
}

impl<'a> Export<'a> {
    /// Connects to the service. Setting `stop` aborts the export.
    ///
    /// # Errors
    /// Fails if the file exists and may not be overwritten, or the service cannot be reached.
    pub fn connect(options: &'a Options, stop: Arc<AtomicBool>) -> anyhow::Result<Self> {
        if options.file.exists() && !options.overwrite {
            bail!(
                "{} already exists; pass --force to overwrite it",
                options.file.display()
            );
        }

        let mut service = options.service.open_until(stop.clone())?;
        let shards = Shards::discover(&options.service, &mut service)?;
        let chosen = choose_shards(shards.count(), options.shard)?;
        warn_about_indexes(&mut service);
        Ok(Export {
            options,
            shards,
            chosen,
            stop,
        })
    }

    /// Writes and verifies the file.
    ///
    /// # Errors
    /// Fails if the export fails or is stopped. No partial file remains.
    pub fn run(self) -> anyhow::Result<Report> {
        let file = &self.options.file;
        let mut name = file
            .file_name()
            .context("the path has no file name")?
            .to_owned();
        name.push(".part");
        let part = file.with_file_name(name);

        self.write_and_rename(&part).map_err(|error| {
            let _ = std::fs::remove_file(&part);
            if self.stop.load(Relaxed) {
                anyhow!("interrupted; nothing was exported")
            } else {
                error
            }
        })
    }

    fn write_and_rename(&self, part: &Path) -> anyhow::Result<Report> {
        let before = self.placements()?;
        let report = self.write_in_dialect(part)?;
        ensure!(
            self.placements()? == before,
            "the shards were changed during the export; try again when that has finished"
        );

        let verified = verify_file(part, &report, &self.stop);
        verified.context("verification of the exported file failed")?;
        std::fs::rename(part, &self.options.file)?;
        Ok(report)
    }

    /// Each step opens its own connections, because the service may close idle ones.
    fn open(&self, shard: usize) -> anyhow::Result<Conn> {
        self.shards.open_until(shard, self.stop.clone())
    }

    fn placements(&self) -> anyhow::Result<Vec<Placement>> {
        let placement = |shard: usize| self.shards.placement(&mut self.open(shard)?);
        self.chosen.clone().map(placement).collect()
    }

    /// Writes the file in the chosen RDB format, or else in the oldest Redis format that loses no
    /// data. The version is in the file's header, so a key that needs a newer version restarts the
    /// export.
    fn write_in_dialect(&self, path: &Path) -> anyhow::Result<Report> {
        let chosen = self.options.dialect;
        if chosen.is_none() {
            for dialect in [Dialect::Redis72, Dialect::Redis74] {
                let report = self.write(path, dialect)?;
                if !self.must_restart(&report) {
                    return Ok(report);
                }
            }
        }
        self.write(path, chosen.unwrap_or(Dialect::Redis88))
    }

    /// Whether a key needs a newer format, and the export may choose one.
    fn must_restart(&self, report: &Report) -> bool {
        let has_choice = self.options.dialect.is_none() && report.dialect != Dialect::Redis88;
        has_choice && !report.losses.is_empty()
    }

    /// Writes the functions and keys to `path`. Leaves the file incomplete if the export must
    /// restart.
    fn write(&self, path: &Path, dialect: Dialect) -> anyhow::Result<Report> {
        let mut writer = create_file(path, &mut self.open(self.chosen.start)?, dialect)?;
        let functions = self.read_functions()?;
        writer.functions(&functions.encode())?;

        let mut report = Report {
            dialect,
            functions: functions.count(),
            ..Report::default()
        };
        let progress = Progress::new("keys");
        for shard in self.chosen.clone() {
            self.write_shard(shard, &mut writer, &progress, &mut report)?;
            if self.must_restart(&report) {
                return Ok(report);
            }
        }

        writer.finish()?.into_inner()?.sync_all()?;
        Ok(report)
    }

    fn read_functions(&self) -> anyhow::Result<Functions> {
        let mut functions = Functions::default();
        for shard in self.chosen.clone() {
            match ask_optional(&mut self.open(shard)?, &[b"FUNCTION", b"DUMP"])? {
                Ok(dump) => {
                    let dump = dump.as_bytes().unwrap_or_default();
                    let body = payload::strip_known_footer(dump).context("FUNCTION DUMP")?;
                    functions.add_dump(body)?;
                }
                // The service does not support functions, or the user lacks the permission.
                Err(reason) => {
                    eprintln!("warning: functions were not exported: {reason}");
                    break;
                }
            }
        }
        Ok(functions)
    }

    fn write_shard(
        &self,
        shard: usize,
        writer: &mut Writer<BufWriter<File>>,
        progress: &Progress,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        let mut service = self.open(shard)?;
        let mut large_keys = Names::new();
        for (db, keys, expires) in service.databases()? {
            service.ask(&[b"SELECT", db.to_string().as_bytes()])?;
            writer.database(db, keys, expires)?;
            report.databases.entry(db).or_default();

            let mut cursor = b"0".to_vec();
            loop {
                let reply = service.ask(&[b"SCAN", &cursor, b"COUNT", KEYS_PER_SCAN])?;
                let [next, keys] = reply.as_slice().unwrap_or_default() else {
                    bail!("unexpected reply to SCAN: {reply:?}");
                };
                let keys = keys.as_slice().unwrap_or_default().iter();
                let keys: Vec<&[u8]> = keys.filter_map(Value::as_bytes).collect();

                let left = write_page(writer, &mut service, db, &keys, report)?;
                large_keys.extend(left.into_iter().map(|key| (db, key.to_vec())));
                progress.advance(keys.len() as u64, || {
                    HumanBytes(writer.written()).to_string()
                });

                if self.must_restart(report) {
                    return Ok(());
                }
                cursor = next.as_bytes().unwrap_or(b"0").to_vec();
                if cursor == b"0" {
                    break;
                }
            }
        }

        large::read(&|| self.open(shard), large_keys, |key| {
            let value = key.value.view();
            value.write_to(writer, key.db, &key.key, key.expire_at, &Limits::default())?;
            report.add(key.db, &key.key, value.loss_in(report.dialect));
            Ok(())
        })
    }
}

/// Returns the shard with this `number`, or else all `count` shards.
fn choose_shards(count: usize, number: Option<u16>) -> anyhow::Result<Range<usize>> {
    let Some(number) = number.map(usize::from) else {
        return Ok(0..count);
    };

    ensure!(count > 1, "the service has no shards; omit --shard");
    ensure!(
        number < count,
        "the service has no shard {number}; choose one from 0 to {}, or omit --shard",
        count - 1
    );
    Ok(number..number + 1)
}

fn warn_about_indexes(service: &mut Conn) {
    // If INFO fails, so does the export, which reports the error.
    if let Ok(Some(count)) = service.info("search", "search_number_of_indexes")
        && count != "0"
    {
        eprintln!(
            "warning: the service's {count} search indexes are not included in an export; create \
             them again after loading the file"
        );
    }
}

/// A summary of the data in an exported file.
#[derive(Default)]
pub struct Report {
    /// The number of keys in each database.
    pub databases: BTreeMap<u32, u64>,
    /// The number of function libraries.
    pub functions: u64,
    pub dialect: Dialect,
    /// The keys that the RDB format could not represent exactly, grouped by the missing feature.
    pub losses: BTreeMap<&'static str, Loss>,
}

impl Report {
    /// Counts a key that was written. `lost` names a feature of the key that the file cannot hold.
    fn add(&mut self, db: u32, key: &[u8], lost: Option<&'static str>) {
        *self.databases.entry(db).or_default() += 1;
        if let Some(what) = lost {
            let loss = self.losses.entry(what).or_default();
            loss.keys += 1;
            if loss.examples.len() < KEYS_NAMED_MAX {
                loss.examples.push(describe(db, key));
            }
        }
    }
}

fn describe(db: u32, key: &[u8]) -> String {
    format!("\"{}\" in database {db}", key.escape_ascii())
}

/// The keys that were exported inexactly because the RDB format lacks one particular feature.
#[derive(Default)]
pub struct Loss {
    pub keys: u64,
    /// Descriptions of the first few keys.
    pub examples: Vec<String>,
}

/// Creates the file, and writes its header.
fn create_file(
    path: &Path,
    service: &mut Conn,
    dialect: Dialect,
) -> anyhow::Result<Writer<BufWriter<File>>> {
    let file = File::create(path).with_context(|| path.display().to_string())?;
    let version = service.info("server", "redis_version")?.unwrap_or_default();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    let aux_fields = [
        ("redis-ver", version.as_str()),
        ("redis-bits", "64"),
        ("ctime", &now.as_secs().to_string()),
        ("aof-base", "0"),
    ];

    let file = BufWriter::with_capacity(BUFFER_LEN, file);
    Ok(Writer::with_dialect(file, dialect, &aux_fields)?)
}

/// Dumps one SCAN page of keys into the file. Returns the keys that were not written because they
/// are too large for DUMP or their expiry time keeps changing.
fn write_page<'k>(
    writer: &mut Writer<BufWriter<File>>,
    service: &mut Conn,
    db: u32,
    keys: &[&'k [u8]],
    report: &mut Report,
) -> anyhow::Result<Vec<&'k [u8]>> {
    let mut requested = Vec::new();
    let mut too_large = Vec::new();
    for (&key, is_large) in keys.iter().zip(oversized(service, keys)?) {
        if is_large {
            too_large.push(key);
        } else {
            requested.push(key);
        }
    }

    for _ in 0..DUMP_ATTEMPTS_MAX {
        // A service that is out of memory refuses transactions. Instead, read the expiry time
        // before and after DUMP, and retry if it changed.
        for key in &requested {
            service.queue(&[b"PEXPIRETIME", key]);
            service.queue(&[b"DUMP", key]);
            service.queue(&[b"PEXPIRETIME", key]);
        }
        service.send()?;

        for key in std::mem::take(&mut requested) {
            match read_dump(service)? {
                (Value::Error(error), _) if is_size_refusal(&error) => too_large.push(key),
                (Value::Error(error), _) => bail!("DUMP of {} failed: {error}", key.escape_ascii()),
                (_, None) => requested.push(key),
                (Value::Bulk(dump), Some(expire_at)) => {
                    let lost = writer.key_payload(db, key, &dump, expire_at, &Limits::default());
                    let context = || format!("cannot write the key {}", describe(db, key));
                    report.add(db, key, lost.with_context(context)?);
                }
                // The key has been deleted since the scan.
                _ => {}
            }
        }
    }

    too_large.append(&mut requested);
    Ok(too_large)
}

/// Reads a key's replies to PEXPIRETIME, DUMP and PEXPIRETIME. Returns the reply to DUMP and the
/// expiry time, which is 0 for a persistent key and `None` if it changed between the two reads.
fn read_dump(service: &mut Conn) -> anyhow::Result<(Value, Option<u64>)> {
    let before = service.reply()?;
    let dump = service.reply()?;
    match (before, service.reply()?) {
        (Value::Int(before), Value::Int(after)) => {
            // If both PEXPIRETIME calls found no key (-2) but DUMP found one, the key existed only
            // between the calls, and its expiry time is unknown.
            let is_known = before == after && (after >= -1 || !matches!(dump, Value::Bulk(_)));
            Ok((dump, is_known.then_some(after.max(0) as u64)))
        }
        (Value::Error(text), _) | (_, Value::Error(text)) => {
            bail!("the service refused to dump a key: {text}")
        }
        other => bail!("unexpected replies to PEXPIRETIME: {other:?}"),
    }
}

/// Reads the file back and checks that each database has the number of keys that was written.
fn verify_file(path: &Path, report: &Report, stop: &AtomicBool) -> anyhow::Result<()> {
    let file = BufReader::with_capacity(BUFFER_LEN, File::open(path)?);
    let mut reader = Reader::new(file, Limits::default())?;
    let mut found = BTreeMap::<u32, u64>::new();
    while let Some(record) = reader.next_record()? {
        ensure!(!stop.load(Relaxed), "interrupted");
        match record {
            Record::Key(key) => *found.entry(key.db).or_default() += 1,
            Record::Skipped { why: reason, .. } => bail!(reason),
            _ => {}
        }
    }

    let expected = report.databases.iter().filter(|(_, keys)| **keys > 0);
    ensure!(
        found.iter().eq(expected),
        "the number of keys in the file differs from the number written"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn an_interrupted_export_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = format!("redis://{}", listener.local_addr().unwrap());

        let stop = Arc::<AtomicBool>::default();
        let server_stop = stop.clone();
        let part = dir.path().join("dump.rdb.part");
        // The mock replies OK until the partial file exists, and then sets the stop flag instead.
        let server = std::thread::spawn(move || {
            loop {
                let (mut client, _) = listener.accept().unwrap();
                while let Ok(1..) = client.read(&mut [0; 512]) {
                    if part.exists() {
                        server_stop.store(true, Relaxed);
                        return;
                    }
                    client.write_all(b"+OK\r\n").unwrap();
                }
            }
        });

        let options = Options {
            file: dir.path().join("dump.rdb"),
            service: Service::Uri {
                uri,
                ca: None,
                shard_addresses: Vec::new(),
                identity: None,
                token_file: None,
            },
            shard: None,
            overwrite: false,
            dialect: None,
        };
        let result = Export::connect(&options, stop).unwrap().run();

        let error = result.err().unwrap().to_string();
        assert!(error.contains("nothing was exported"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        drop(server.join());
    }
}
