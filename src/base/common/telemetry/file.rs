//! A log file of bounded size. When it is full it is renamed to `FILE.1`, replacing the previous
//! one.
//!
//! A line that cannot be written is dropped and counted. The first failure is reported on standard
//! error, and so is the number of dropped lines once writing works again.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// How many lines this process could not write to its log files.
pub fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Relaxed)
}

/// Appends to a file, and rotates it when it would exceed `len_max` bytes.
pub struct Rotating {
    path: PathBuf,
    file: File,
    len: u64,
    len_max: u64,
    /// Lines dropped since the last successful write.
    dropped: u64,
}

impl Rotating {
    /// Opens `path` for appending, and creates its directory if necessary.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or the file cannot be opened.
    pub fn open(path: &Path, len_max: u64) -> io::Result<Rotating> {
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        let file = append(path)?;
        let len = file.metadata()?.len();
        Ok(Rotating {
            path: path.to_owned(),
            file,
            len,
            len_max,
            dropped: 0,
        })
    }

    /// Prints a message about the log file to standard error. Unlike `eprintln!`, it does not panic
    /// if standard error is not writable.
    fn report(&self, message: std::fmt::Arguments<'_>) {
        let _ = writeln!(io::stderr(), "log file {}: {message}", self.path.display());
    }

    fn rotate(&mut self) -> io::Result<()> {
        let mut old = self.path.clone().into_os_string();
        old.push(".1");
        std::fs::rename(&self.path, old)?;
        self.file = append(&self.path)?;
        self.len = 0;
        Ok(())
    }
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

impl Write for Rotating {
    /// Writes one line. The log formatter passes each line in a single call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // If rotation fails, keep writing to the same file: an oversized log is better than none.
        if self.len > 0
            && self.len + line.len() as u64 > self.len_max
            && let Err(error) = self.rotate()
        {
            self.report(format_args!("cannot rotate, so it keeps growing: {error}"));
            self.len = 0;
        }

        if let Err(error) = self.file.write_all(line) {
            if self.dropped == 0 {
                self.report(format_args!("cannot write, dropping lines: {error}"));
            }
            self.dropped += 1;
            DROPPED_LINES.fetch_add(1, Relaxed);
            return Err(error);
        }

        if self.dropped > 0 {
            let dropped = std::mem::take(&mut self.dropped);
            self.report(format_args!("writable again; {dropped} lines were dropped"));
        }

        self.len += line.len() as u64;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_files_hold_the_newest_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log").join("node.log");
        for n in 0..10 {
            // Opened again each time, as after a restart.
            let mut log = Rotating::open(&path, 25).unwrap();
            log.write_all(format!("line {n}    \n").as_bytes()).unwrap();
        }

        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            "line 8    \nline 9    \n"
        );
        let old = std::fs::read_to_string(dir.path().join("log/node.log.1")).unwrap();
        assert_eq!(old, "line 6    \nline 7    \n");
    }
}
