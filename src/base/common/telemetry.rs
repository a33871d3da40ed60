//! Logging, as text or JSON, to standard error or to a file of bounded size.
//!
//! - Text is coloured only on a terminal. JSON is one object per line.
//! - `PONTOON_LOG` sets the filter, such as `info` or `warn,pontoon_raft=debug`, until
//!   `CONFIG SET loglevel` overrides it.
//! - A line that cannot be written (a full disk, a closed pipe) is dropped, and the process
//!   continues. Failed writes to a log file are reported on standard error.
//! - Standard output is reserved for a command's result, except in a server that stands in for
//!   Redis.

pub mod file;
mod redis_format;
mod syslog;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use anyhow::{Context as _, anyhow};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::{EnvFilter, reload};

pub use self::syslog::Syslog;
use crate::limits;
use crate::printable::printable;

/// The environment variable that holds the filter.
const FILTER: &str = "PONTOON_LOG";

/// Redis's level names and their filters. `verbose` adds debug lines of Pontoon's crates only.
const LEVELS: &[(&str, &str)] = &[
    ("debug", "debug"),
    ("verbose", "info,pontoon=debug"),
    ("notice", "info"),
    ("warning", "warn"),
    ("nothing", "off"),
];

/// Filter directives that silence the warnings that libraries repeat for every failed attempt to
/// reach a peer. `pontoon_raft` instead logs once when a peer's reachability changes.
///
/// The targets that are off log an error for each operation that a clean stop or a change of leader
/// interrupts. They also pass it on, to the caller or to Raft's core, which logs a real failure.
///
/// The directives are not added to a filter that names openraft, or whose default level is neither
/// `info` nor `warn`.
const QUIET: &str = "openraft=warn,openraft::engine=error,openraft::core::raft_core=error,\
    h2::proto::streams::recv=error,openraft::core::heartbeat=off,openraft::core::sm=off,\
    openraft::replication=off,openraft::storage::callback=off,openraft::raft=off,\
    openraft::raft::api::protocol=warn,openraft::raft_state=warn";

fn build_filter(text: &str) -> Result<EnvFilter, tracing_subscriber::filter::ParseError> {
    let mut parts = text.split(',').map(str::trim);
    if parts.any(|part| matches!(part, "info" | "warn")) && !text.contains("openraft") {
        return EnvFilter::try_new(format!("{QUIET},{text}"));
    }
    EnvFilter::try_new(text)
}

/// The handle for changing the log level. [`start`] sets it.
static LEVEL: OnceLock<LevelControl> = OnceLock::new();

/// Changes the log filter at run time.
struct LevelControl {
    /// The Redis level name closest to the initial filter, and that filter.
    initial: (&'static str, String),
    reload: Box<dyn Fn(EnvFilter) + Send + Sync>,
}

impl LevelControl {
    fn new<S: 'static>(text: &str, handle: reload::Handle<EnvFilter, S>) -> LevelControl {
        let name = match EnvFilter::new(text).max_level_hint() {
            Some(LevelFilter::OFF) => "nothing",
            Some(LevelFilter::ERROR | LevelFilter::WARN) => "warning",
            Some(LevelFilter::INFO) => "notice",
            _ => "debug",
        };
        LevelControl {
            initial: (name, text.into()),
            reload: Box::new(move |filter| {
                // This fails only if the subscriber has been dropped.
                let _ = handle.reload(filter);
            }),
        }
    }

    fn set(&self, name: &str) {
        let (initial, text) = &self.initial;
        let other = LEVELS.iter().find(|(n, _)| *n == name && n != initial);
        if let Ok(filter) = build_filter(other.map_or(text.as_str(), |&(_, f)| f)) {
            (self.reload)(filter);
        }
    }
}

/// Returns the Redis `loglevel` name that is closest to this process's initial log filter.
pub fn own_level() -> &'static str {
    LEVEL.get().map_or("notice", |level| level.initial.0)
}

/// Sets the log level by its Redis name. The name that [`own_level`] returns restores the initial
/// filter.
pub fn set_level(name: &str) {
    if let Some(level) = LEVEL.get() {
        level.set(name);
    }
}

/// How log lines are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Masks the credentials of URIs in log lines, each of which arrives in one write.
struct Redacted<W>(W);

impl<W: Write> Write for Redacted<W> {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let masked = crate::secret::redact(&String::from_utf8_lossy(line));
        self.0.write_all(masked.as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

/// Escapes the control characters in the fields of a text line, which may come from a client or
/// another server. The default formatter escapes only some of them, and only in the message.
struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        // Further lines are indented, so that none can pass for a log entry of its own.
        writer.write_str(&printable(&text).replace('\n', "\n\t"))
    }
}

/// Starts logging to `log_file`, or to standard error. `level` is the filter unless `PONTOON_LOG`
/// is set. Only the first call has an effect.
///
/// # Errors
/// Returns a message for the user if the filter is invalid or the log file cannot be opened.
pub fn start(format: Format, level: &str, log_file: Option<&Path>) -> Result<(), String> {
    let (text, filter) = initial_filter(level).map_err(|error| error.to_string())?;
    let text = text.as_str();

    let colour = log_file.is_none() && std::io::stderr().is_terminal();
    let writer = match log_file {
        None => BoxMakeWriter::new(|| Redacted(std::io::stderr())),
        Some(path) => {
            let file = file::Rotating::open(path, limits::LOG_FILE_LEN_MAX)
                .map_err(|e| format!("cannot open the log file {}: {e}", path.display()))?;
            BoxMakeWriter::new(Mutex::new(Redacted(file)))
        }
    };

    let builder = tracing_subscriber::fmt()
        // Internal errors are reported with `eprintln!`, which panics if standard error is not
        // writable.
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(writer);
    let started = match format {
        Format::Json => {
            let builder = builder.json().flatten_event(true).with_current_span(true);
            let builder = builder.with_filter_reloading();
            let level = LevelControl::new(text, builder.reload_handle());
            builder.try_init().map(|()| level)
        }
        Format::Text => {
            let builder = builder.fmt_fields(PrintableFields).with_ansi(colour);
            let builder = builder.with_filter_reloading();
            let level = LevelControl::new(text, builder.reload_handle());
            builder.try_init().map(|()| level)
        }
    };

    // Tests start logging repeatedly; the first subscriber stays.
    if let Ok(level) = started {
        let _ = LEVEL.set(level);
    }
    log_panics();
    Ok(())
}

/// Like [`start`], but writes lines in Redis's format, to standard output or to `log_file`. The
/// file is not rotated. Each line also goes to `syslog`.
///
/// # Errors
/// Fails if the filter is invalid or the log file cannot be opened.
pub fn start_like_redis(
    level: &str,
    log_file: Option<PathBuf>,
    syslog: Option<Syslog>,
) -> anyhow::Result<()> {
    let (text, filter) = initial_filter(level)?;
    if let Some(path) = &log_file {
        redis_format::open_for_appending(path)
            .with_context(|| format!("cannot open the log file {}", path.display()))?;
    }

    let builder = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(move || Redacted(redis_format::destination(log_file.as_deref())))
        .fmt_fields(PrintableFields)
        .with_ansi(false)
        .event_format(redis_format::RedisFormat(syslog))
        .with_filter_reloading();
    let level = LevelControl::new(&text, builder.reload_handle());
    if builder.try_init().is_ok() {
        let _ = LEVEL.set(level);
    }
    log_panics();
    Ok(())
}

/// Returns the text and the filter of `PONTOON_LOG`, or else of `level`.
fn initial_filter(level: &str) -> anyhow::Result<(String, EnvFilter)> {
    let text = std::env::var(FILTER).ok().filter(|t| !t.trim().is_empty());
    let text = text.unwrap_or_else(|| level.into());
    let filter = build_filter(&text).map_err(|e| {
        anyhow!(
            "invalid log filter {FILTER}={text} ({e}); examples: info, or warn,pontoon_raft=debug"
        )
    })?;
    Ok((text, filter))
}

fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!(%panic, "a thread panicked");
        // Also report on standard error, so that the parent process sees the panic when logs go to
        // a file.
        let _ = writeln!(std::io::stderr(), "{panic}");
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_fields_are_escaped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .fmt_fields(PrintableFields)
            .with_ansi(false)
            .with_writer(file.reopen().unwrap())
            .finish();
        let name = "\x1b[2J";
        tracing::subscriber::with_default(subscriber, || tracing::warn!(%name, "one\rtwo"));

        let line = std::fs::read_to_string(file.path()).unwrap();
        assert!(line.ends_with("one\\x0dtwo name=\\x1b[2J\n"), "{line:?}");
    }

    #[test]
    fn each_name_of_a_level_has_its_filter() {
        let builder = tracing_subscriber::fmt()
            .with_env_filter("warn,pontoon_raft=info")
            .with_writer(std::io::sink)
            .with_filter_reloading();
        let level = LevelControl::new("warn,pontoon_raft=info", builder.reload_handle());
        assert_eq!(level.initial.0, "notice");

        tracing::subscriber::with_default(builder.finish(), || {
            // Each case is a level name, whether Pontoon's warn, info and debug lines are logged,
            // and whether other crates' debug lines are.
            for (name, warns, informs, details, others) in [
                ("debug", true, true, true, true),
                ("verbose", true, true, true, false),
                ("warning", true, false, false, false),
                ("nothing", false, false, false, false),
                // This restores the initial filter.
                ("notice", true, false, false, false),
            ] {
                level.set(name);
                let enabled = (
                    tracing::enabled!(tracing::Level::WARN),
                    tracing::enabled!(tracing::Level::INFO),
                    tracing::enabled!(tracing::Level::DEBUG),
                    tracing::enabled!(target: "hyper", tracing::Level::DEBUG),
                );
                assert_eq!(enabled, (warns, informs, details, others), "{name}");
            }
        });
    }

    #[test]
    fn a_filter_enables_the_crates_that_start_with_its_target() {
        for (text, expected) in [
            ("warn,pontoon=debug", (true, true, true)),
            ("warn,pontoon_raft=debug", (true, false, false)),
        ] {
            let subscriber = tracing_subscriber::fmt()
                .with_env_filter(build_filter(text).unwrap())
                .with_writer(std::io::sink);
            tracing::subscriber::with_default(subscriber.finish(), || {
                let enabled = (
                    tracing::enabled!(target: "pontoon_raft::group", tracing::Level::DEBUG),
                    tracing::enabled!(target: "pontoon_gateway::listen", tracing::Level::DEBUG),
                    tracing::enabled!(target: "pontoon_admin_client::watcher", tracing::Level::DEBUG),
                );
                assert_eq!(enabled, expected, "{text}");
            });
        }
    }

    #[test]
    fn repeated_openraft_warnings_are_suppressed_unless_requested() {
        for (text, repeats, warns) in [
            ("info", false, true),
            ("info,pontoon=debug", false, true),
            ("warn", false, true),
            ("debug", true, true),
            ("info,openraft=info", true, true),
            ("off", false, false),
        ] {
            let subscriber = tracing_subscriber::fmt()
                .with_env_filter(build_filter(text).unwrap())
                .with_writer(std::io::sink);
            tracing::subscriber::with_default(subscriber.finish(), || {
                let enabled = (
                    tracing::enabled!(target: "openraft::replication", tracing::Level::WARN),
                    tracing::enabled!(target: "openraft::raft", tracing::Level::ERROR),
                    tracing::enabled!(target: "openraft::raft_state", tracing::Level::WARN),
                    tracing::enabled!(target: "openraft::core::raft_core", tracing::Level::ERROR),
                );
                assert_eq!(enabled, (repeats, repeats, warns, warns), "{text}");
            });
        }
    }
}
