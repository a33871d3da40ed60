//! Logging, as text or JSON, to standard error or to a file of bounded size.
//!
//! - Text is coloured only on a terminal. JSON is one object per line.
//! - `PONTOON_LOG` sets the filter, such as `info` or `warn,pontoon_raft=debug`, until
//!   `CONFIG SET loglevel` overrides it.
//! - A line that cannot be written (a full disk, a closed pipe) is dropped with no other effect. A
//!   log file reports that on standard error.
//! - Standard output is reserved for a command's result.

pub mod file;
mod old_targets;

use std::io::{IsTerminal, Write};
use std::path::Path;
use std::sync::{Mutex, OnceLock};

use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::{EnvFilter, reload};

use crate::limits;

/// The variable that holds the filter.
pub const FILTER: &str = "PONTOON_LOG";

/// Redis's level names and their filters. `verbose` adds debug lines of Pontoon's crates only.
const LEVELS: &[(&str, &str)] = &[
    ("debug", "debug"),
    ("verbose", "info,pontoon=debug"),
    ("notice", "info"),
    ("warning", "warn"),
    ("nothing", "off"),
];

/// Silences warnings that libraries repeat for every failed attempt to reach a peer. The Raft crate
/// logs each such state change once instead. Errors still pass. These directives are not added to a
/// filter that names openraft, or whose default level is neither `info` nor `warn`.
const QUIET: &str = "openraft=warn,openraft::replication=error,openraft::engine=error,\
    openraft::core::heartbeat=error,openraft::core::raft_core=error,\
    openraft::raft::responder=error,h2::proto::streams::recv=error";

fn filter_of(text: &str) -> Result<EnvFilter, tracing_subscriber::filter::ParseError> {
    let text = old_targets::translate(text);
    let mut parts = text.split(',').map(str::trim);
    if parts.any(|part| matches!(part, "info" | "warn")) && !text.contains("openraft") {
        return EnvFilter::try_new(format!("{QUIET},{text}"));
    }
    EnvFilter::try_new(text)
}

/// The level of this process, once it logs.
static LEVEL: OnceLock<Level> = OnceLock::new();

/// What is logged, and how that is changed.
struct Level {
    /// The filter that the process was started with, and the name that stands for it.
    own: (&'static str, String),
    replace: Box<dyn Fn(EnvFilter) + Send + Sync>,
}

impl Level {
    fn new<S: 'static>(text: &str, handle: reload::Handle<EnvFilter, S>) -> Level {
        let name = match EnvFilter::new(text).max_level_hint() {
            Some(LevelFilter::OFF) => "nothing",
            Some(LevelFilter::ERROR | LevelFilter::WARN) => "warning",
            Some(LevelFilter::INFO) => "notice",
            _ => "debug",
        };
        Level {
            own: (name, text.into()),
            replace: Box::new(move |filter| {
                // It fails only where nothing is logged any more.
                let _ = handle.reload(filter);
            }),
        }
    }

    fn set(&self, name: &str) {
        let (own, text) = &self.own;
        let other = LEVELS.iter().find(|(n, _)| *n == name && n != own);
        if let Ok(filter) = filter_of(other.map_or(text.as_str(), |&(_, f)| f)) {
            (self.replace)(filter);
        }
    }
}

/// Redis's name of the level that this process was started with.
pub fn own_level() -> &'static str {
    LEVEL.get().map_or("notice", |level| level.own.0)
}

/// Logs from now on what Redis's name of a level asks for; the name of the own level stands for the filter given at the start.
pub fn set_level(name: &str) {
    if let Some(level) = LEVEL.get() {
        level.set(name);
    }
}

/// How log lines are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// A line for people.
    #[default]
    Text,
    /// One JSON object a line.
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

/// Starts logging for this process: to `into`, or to standard error; at `level` where `PONTOON_LOG` is not set. Only
/// the first call has an effect.
///
/// # Errors
/// A text that says what is wrong with the filter or the file.
pub fn start(format: Format, level: &str, into: Option<&Path>) -> Result<(), String> {
    let text = std::env::var(FILTER).ok().filter(|t| !t.trim().is_empty());
    let text = text.as_deref().unwrap_or(level);
    let filter = filter_of(text).map_err(|e| {
        format!(
            "invalid log filter {FILTER}={text} ({e}); examples: info, or warn,pontoon_raft=debug"
        )
    })?;
    let colour = into.is_none() && std::io::stderr().is_terminal();
    let writer = match into {
        None => BoxMakeWriter::new(|| Redacted(std::io::stderr())),
        Some(path) => {
            let file = file::Rotating::open(path, limits::LOG_FILE_LEN_MAX)
                .map_err(|e| format!("cannot open the log file {}: {e}", path.display()))?;
            BoxMakeWriter::new(Mutex::new(Redacted(file)))
        }
    };
    let builder = tracing_subscriber::fmt()
        // It would say so with `eprintln!`, which panics where standard error is what cannot be written.
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(writer);
    let started = match format {
        Format::Json => {
            let builder = builder.json().flatten_event(true).with_current_span(true);
            let builder = builder.with_filter_reloading();
            let level = Level::new(text, builder.reload_handle());
            builder.try_init().map(|()| level)
        }
        Format::Text => {
            let builder = builder.with_ansi(colour).with_filter_reloading();
            let level = Level::new(text, builder.reload_handle());
            builder.try_init().map(|()| level)
        }
    };
    // A second start, as tests do, keeps the first.
    if let Ok(level) = started {
        let _ = LEVEL.set(level);
    }
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!(%panic, "a thread panicked");
        // Where logs go to a file, whoever started this process still learns why it ended.
        let _ = writeln!(std::io::stderr(), "{panic}");
    }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_of_a_level_has_its_filter() {
        let builder = tracing_subscriber::fmt()
            .with_env_filter("warn,pontoon_raft=info")
            .with_writer(std::io::sink)
            .with_filter_reloading();
        let level = Level::new("warn,pontoon_raft=info", builder.reload_handle());
        assert_eq!(level.own.0, "notice");
        tracing::subscriber::with_default(builder.finish(), || {
            // Of our own lines, and of another crate's.
            for (name, warns, informs, details, others) in [
                ("debug", true, true, true, true),
                ("verbose", true, true, true, false),
                ("warning", true, false, false, false),
                ("nothing", false, false, false, false),
                // As it was started.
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
    fn filters_with_old_module_paths_enable_the_current_targets() {
        for (text, expected) in [
            ("warn,pontoon=debug", (true, true, true)),
            ("warn,pontoon::raft=debug", (true, false, false)),
            ("warn,pontoon_raft=debug", (true, false, false)),
            ("warn,pontoon::gateway=debug", (false, true, true)),
            (
                "pontoon::gateway::watch=off,pontoon::gateway=debug",
                (false, true, false),
            ),
        ] {
            let subscriber = tracing_subscriber::fmt()
                .with_env_filter(filter_of(text).unwrap())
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
    fn what_rafts_library_repeats_is_left_out_unless_it_is_asked_for() {
        for (text, repeats, warns) in [
            ("info", false, true),
            ("info,pontoon=debug", false, true),
            ("warn", false, true),
            ("debug", true, true),
            ("info,openraft=info", true, true),
            ("off", false, false),
        ] {
            let subscriber = tracing_subscriber::fmt()
                .with_env_filter(filter_of(text).unwrap())
                .with_writer(std::io::sink);
            tracing::subscriber::with_default(subscriber.finish(), || {
                let enabled = (
                    tracing::enabled!(target: "openraft::replication", tracing::Level::WARN),
                    tracing::enabled!(target: "openraft::raft", tracing::Level::WARN),
                );
                assert_eq!(enabled, (repeats, warns), "{text}");
            });
        }
    }
}
