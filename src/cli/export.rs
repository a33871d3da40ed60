//! `pontoon export`: writes a service's data to an RDB file.
//!
//! **Invariants.** The file appears under its final name only when it is complete and has been read
//! back. A key's value and expiry time are read atomically, but different keys are read at
//! different times. Whatever the file's format cannot hold is reported.

mod large;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::json;

use indicatif::HumanBytes;
use pontoon_keyspace::rdb::{Dialect, Reader, Record, Writer, payload};
use pontoon_keyspace::types::Limits;
use pontoon_resp::Value;
use pontoon_term::progress::{Progress, grouped};
use pontoon_term::{ExitStatus, Output, print};

use self::large::{Connect, Names};
use super::import::large::{is_size_refusal, oversized};
use super::redis::{Conn, Service};

/// Keys asked for at once.
const KEYS_PER_SCAN: &[u8] = b"256";
/// Reads of a key whose expiry time keeps changing. Beyond: it is exported as a large key is.
const DUMP_ATTEMPTS_MAX: usize = 3;
/// Bytes between file and disk.
const BUFFER: usize = 1024 * 1024;
/// Keys that a warning names. Beyond: they are only counted.
const KEYS_NAMED_MAX: usize = 10;

/// Export a service's data to an RDB file
///
/// The file contains all keys and functions. Each key appears once, with the value that it had when
/// it was read. For a consistent snapshot, stop the writers first.
///
/// Redis 7.2 and every Valkey can load the file, unless the data has expiring hash fields or stream
/// entries that XNACK released. If the format chosen with --dialect cannot hold these, they are
/// converted and reported, and the exit code is 3.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon export dump.rdb --dir ./cluster
  pontoon export dump.rdb --dir ./cluster --dialect valkey-9
  pontoon export dump.rdb --service rediss://default:PASSWORD@db:6379 \\
      --ca ca.pem --output json")]
pub struct Args {
    /// File to write
    file: PathBuf,
    #[command(flatten)]
    service: Service,
    /// Overwrite the file if it exists
    #[arg(long)]
    force: bool,
    /// Oldest server that must load the file [default: the oldest Redis that holds all the data]
    #[arg(long, value_enum, value_name = "SERVER")]
    dialect: Option<Server>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The values of `--dialect`.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Server {
    /// Drops the expiry times of hash fields; released stream entries get the consumer ""
    #[value(name = "redis-7.2")]
    Redis72,
    /// Released stream entries get the consumer ""
    #[value(name = "redis-7.4")]
    Redis74,
    /// Holds everything
    #[value(name = "redis-8.8")]
    Redis88,
    /// Released stream entries get the consumer ""
    #[value(name = "valkey-9")]
    Valkey9,
}

impl From<Server> for Dialect {
    fn from(server: Server) -> Dialect {
        match server {
            Server::Redis72 => Dialect::Redis72,
            Server::Redis74 => Dialect::Redis74,
            Server::Redis88 => Dialect::Redis88,
            Server::Valkey9 => Dialect::Valkey9,
        }
    }
}

/// Carries it out.
pub fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let file = &args.file;
    if file.exists() && !args.force {
        bail!(
            "{} already exists; pass --force to overwrite it",
            file.display()
        );
    }
    let told = Arc::<AtomicBool>::default();
    let connect = || args.service.open_until(told.clone());
    let service = connect()?;
    // Until here an end leaves nothing behind.
    raise_when_told(told.clone())?;
    let counts = export(
        file,
        service,
        &connect,
        args.dialect.map(Dialect::from),
        &told,
    )?;
    let keys: u64 = counts.databases.values().sum();
    let bytes = std::fs::metadata(file)?.len();
    let format = counts.dialect.name();
    for (what, loss) in &counts.losses {
        eprintln!(
            "warning: the {format} format has no {what}; keys converted: {}, including {}; \
             omit --dialect for an exact file",
            grouped(loss.keys),
            loss.named.join(", ")
        );
    }
    print(
        args.output,
        || {
            let needs = match counts.dialect {
                Dialect::Redis72 => String::new(),
                _ => format!("; needs {format} or later"),
            };
            format!(
                "{}: {} keys, {} functions, {} bytes{needs}",
                file.display(),
                grouped(keys),
                counts.functions,
                grouped(bytes)
            )
        },
        || {
            let losses = counts.losses.iter();
            let converted: BTreeMap<_, _> = losses.map(|(what, loss)| (what, loss.keys)).collect();
            json!({
                "file": file, "keys": keys, "bytes": bytes, "functions": counts.functions,
                "databases": counts.databases, "format": format, "converted": converted,
            })
        },
    );
    Ok(if counts.losses.is_empty() {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// Raises `told` where this process is told to stop, which does not end it by itself any more.
fn raise_when_told(told: Arc<AtomicBool>) -> anyhow::Result<()> {
    let runtime = pontoon_term::runtime(1)?;
    // Before this returns: what is begun then is removed.
    let stop = {
        let _within = runtime.enter();
        pontoon_term::shutdown_signal()
    };
    std::thread::spawn(move || {
        if runtime.block_on(stop).is_ok() {
            told.store(true, Relaxed);
        }
    });
    Ok(())
}

/// Writes the file. Where this fails, or `told` is raised, nothing of it stays.
fn export(
    file: &Path,
    service: Conn,
    connect: Connect<'_>,
    dialect: Option<Dialect>,
    told: &AtomicBool,
) -> anyhow::Result<Counts> {
    let mut name = file
        .file_name()
        .context("the path has no file name")?
        .to_owned();
    name.push(".part");
    let part = file.with_file_name(name);
    let written = write_in_dialect(&part, service, connect, dialect).and_then(|counts| {
        check(&part, &counts, told).context("verification of the exported file failed")?;
        std::fs::rename(&part, file)?;
        Ok(counts)
    });
    written.map_err(|error| {
        let _ = std::fs::remove_file(&part);
        if told.load(Relaxed) {
            anyhow!("interrupted; nothing was exported")
        } else {
            error
        }
    })
}

/// What was written.
#[derive(Default)]
struct Counts {
    /// Keys by database.
    databases: BTreeMap<u32, u64>,
    /// Libraries of functions.
    functions: u64,
    dialect: Dialect,
    /// The keys that the dialect could not hold exactly, by what it lacks.
    losses: BTreeMap<&'static str, Loss>,
}

impl Counts {
    /// Counts a key that was written, and what it lost.
    fn add(&mut self, db: u32, key: &[u8], lost: Option<&'static str>) {
        *self.databases.entry(db).or_default() += 1;
        if let Some(what) = lost {
            let loss = self.losses.entry(what).or_default();
            loss.keys += 1;
            if loss.named.len() < KEYS_NAMED_MAX {
                loss.named.push(describe(db, key));
            }
        }
    }
}

fn describe(db: u32, key: &[u8]) -> String {
    format!("\"{}\" in database {db}", key.escape_ascii())
}

/// The keys that lost the same thing.
#[derive(Default)]
struct Loss {
    keys: u64,
    /// The first of them, for people.
    named: Vec<String>,
}

/// Writes the file in the chosen dialect, or else in the oldest one of Redis that loses nothing.
/// The version is in the file's first bytes, so a key that needs a newer one restarts the export.
fn write_in_dialect(
    path: &Path,
    mut service: Conn,
    connect: Connect<'_>,
    chosen: Option<Dialect>,
) -> anyhow::Result<Counts> {
    if chosen.is_none() {
        for dialect in [Dialect::Redis72, Dialect::Redis74] {
            let counts = write(path, &mut service, connect, dialect, true)?;
            if counts.losses.is_empty() {
                return Ok(counts);
            }
            // The service may have closed the idle connection while large keys were read.
            service = connect()?;
        }
    }
    write(
        path,
        &mut service,
        connect,
        chosen.unwrap_or(Dialect::Redis88),
        false,
    )
}

/// With `stops_at_loss`, the file is incomplete if a loss is returned.
fn write(
    path: &Path,
    service: &mut Conn,
    connect: Connect<'_>,
    dialect: Dialect,
    stops_at_loss: bool,
) -> anyhow::Result<Counts> {
    let file = File::create(path).with_context(|| path.display().to_string())?;
    let version = service.info("server", "redis_version")?.unwrap_or_default();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    let about = [
        ("redis-ver", version.as_str()),
        ("redis-bits", "64"),
        ("ctime", &now.as_secs().to_string()),
        ("aof-base", "0"),
    ];
    let mut writer = Writer::with_dialect(BufWriter::with_capacity(BUFFER, file), dialect, &about)?;
    let mut counts = Counts {
        dialect,
        ..Counts::default()
    };
    match service.ask(&[b"FUNCTION", b"DUMP"]) {
        Ok(dump) => {
            let dump = dump.as_bytes().unwrap_or_default();
            writer.functions(payload::open(dump).context("FUNCTION DUMP")?)?;
        }
        // A service without functions refuses this, and so it does to a user without the right.
        Err(why) => eprintln!("warning: functions were not exported: {why:#}"),
    }

    let mut large_keys = Names::new();
    let progress = Progress::new("keys");
    for (db, keys, expires) in service.databases()? {
        service.ask(&[b"SELECT", db.to_string().as_bytes()])?;
        writer.database(db, keys, expires)?;
        counts.databases.insert(db, 0);
        let mut cursor = b"0".to_vec();
        loop {
            let answer = service.ask(&[b"SCAN", &cursor, b"COUNT", KEYS_PER_SCAN])?;
            let [next, keys] = answer.as_slice().unwrap_or_default() else {
                bail!("unexpected reply to SCAN: {answer:?}");
            };
            let keys = keys.as_slice().unwrap_or_default().iter();
            let keys: Vec<&[u8]> = keys.filter_map(Value::as_bytes).collect();

            let left = write_page(&mut writer, service, db, &keys, &mut counts)?;
            large_keys.extend(left.into_iter().map(|key| (db, key.to_vec())));
            progress.advance(keys.len() as u64, || {
                HumanBytes(writer.written()).to_string()
            });

            if stops_at_loss && !counts.losses.is_empty() {
                return Ok(counts);
            }
            cursor = next.as_bytes().unwrap_or(b"0").to_vec();
            if cursor == b"0" {
                break;
            }
        }
    }

    large::read(connect, large_keys, |key| {
        let value = key.value.view();
        writer.key(key.db, &key.key, value, key.expire_at, &Limits::default())?;
        counts.add(key.db, &key.key, dialect.loss(value));
        Ok(())
    })?;

    let file = writer.finish()?.into_inner()?;
    file.sync_all()?;
    drop(progress);
    counts.functions = count_functions(path)?;
    Ok(counts)
}

/// Writes the keys that DUMP can read, and returns those that are too large or keep changing.
fn write_page<'k>(
    writer: &mut Writer<BufWriter<File>>,
    service: &mut Conn,
    db: u32,
    keys: &[&'k [u8]],
    counts: &mut Counts,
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
        // A full service refuses transactions, so the expiry time is read before and after.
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
                    counts.add(db, key, lost.with_context(context)?);
                }
                // The key has been deleted since the scan.
                _ => {}
            }
        }
    }

    too_large.append(&mut requested);
    Ok(too_large)
}

/// Reads the three replies for a key. Returns the result of DUMP, and the expiry time (0 for none)
/// unless that changed meanwhile.
fn read_dump(service: &mut Conn) -> anyhow::Result<(Value, Option<u64>)> {
    let before = service.reply()?;
    let dump = service.reply()?;
    match (before, service.reply()?) {
        (Value::Int(before), Value::Int(after)) => {
            // A key that existed only between the two reads has an unknown expiry time.
            let is_known = before == after && (after >= -1 || !matches!(dump, Value::Bulk(_)));
            Ok((dump, is_known.then_some(after.max(0) as u64)))
        }
        (Value::Error(text), _) | (_, Value::Error(text)) => {
            bail!("the service refused to dump a key: {text}")
        }
        other => bail!("unexpected replies to PEXPIRETIME: {other:?}"),
    }
}

fn records(path: &Path) -> anyhow::Result<Reader<BufReader<File>>> {
    let file = BufReader::with_capacity(BUFFER, File::open(path)?);
    Ok(Reader::new(file, Limits::default())?)
}

fn count_functions(path: &Path) -> anyhow::Result<u64> {
    let mut reader = records(path)?;
    let mut count = 0;
    // They stand before the keys.
    while let Some(Record::Function(_) | Record::About { .. }) =
        reader.next_record()?.inspect(|r| {
            count += u64::from(matches!(r, Record::Function(_)));
        })
    {}
    Ok(count)
}

/// Reads the file back and compares the counts.
fn check(path: &Path, counts: &Counts, told: &AtomicBool) -> anyhow::Result<()> {
    let mut reader = records(path)?;
    let mut found = BTreeMap::<u32, u64>::new();
    while let Some(record) = reader.next_record()? {
        ensure!(!told.load(Relaxed), "interrupted");
        match record {
            Record::Key(key) => *found.entry(key.db).or_default() += 1,
            Record::Skipped { why, .. } => bail!(why),
            _ => {}
        }
    }
    let expected = counts.databases.iter().filter(|(_, keys)| **keys > 0);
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
    use std::time::Duration;

    use super::*;
    use crate::cli::redis::Uri;

    #[test]
    fn told_to_stop_it_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = format!("redis://{}", listener.local_addr().unwrap());
        let told = Arc::<AtomicBool>::default();
        let raised = told.clone();
        // It answers PING, and then is silent: this is told to stop meanwhile.
        let silent = std::thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            let mut asked = [0; 512];
            assert!(client.read(&mut asked).unwrap() > 0);
            client.write_all(b"+PONG\r\n").unwrap();
            assert!(client.read(&mut asked).unwrap() > 0);
            raised.store(true, Relaxed);
            client
        });
        let uri = Uri::parse(&uri).unwrap();
        let tick = Duration::from_millis(10);
        let connect = || Conn::open_until(&uri, None, tick, told.clone());
        let file = dir.path().join("dump.rdb");
        let done = export(&file, connect().unwrap(), &connect, None, &told);
        let error = done.err().unwrap().to_string();
        assert!(error.contains("nothing was exported"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        drop(silent.join());
    }
}
