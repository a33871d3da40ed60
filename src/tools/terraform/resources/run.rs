//! Records which services of a pair a run of Terraform destroys.
//!
//! Terraform shows a provider one resource at a time, and starts a new process for each console and
//! for the apply. So the record is in Terraform's data directory, and the plan of each destruction
//! names the run that has made it.
//!
//! Invariant: a record counts only for the run that has written it, and for the apply of that run's
//! plan. A missing record can cause a refusal, but never a destruction.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use serde_json::json;

use super::creation::{data_dir, hash};

const DIR: &str = "pontoon-destructions";
/// Precedes the run's ID in the private data of a plan.
const SEPARATOR: u8 = 0;
/// The position of a process's start time in `/proc/PID/stat`, counted from the end of its name.
const START_TIME_FIELD: usize = 19;

/// The current run, and the one whose saved plan it may be applying.
pub(crate) struct Run {
    ids: Vec<String>,
}

impl Run {
    pub(super) fn current() -> Run {
        Run {
            ids: vec![current_id()],
        }
    }

    /// Adds the current run to the private data of a plan.
    pub(crate) fn add_to(private: &mut Vec<u8>) {
        private.push(SEPARATOR);
        private.extend(current_id().bytes());
    }

    /// Returns the run of a plan, and the rest of the plan's private data.
    pub(crate) fn split_from(private: &[u8]) -> (Run, &[u8]) {
        let mut parts = private.split(|&byte| byte == SEPARATOR);
        let rest = parts.next().unwrap_or_default();

        let mut run = Run::current();
        run.ids
            .extend(parts.map(|id| String::from_utf8_lossy(id).into_owned()));
        (run, rest)
    }

    /// Whether the run destroys the service that has this ID, endpoint or invitation.
    pub(super) fn destroys(&self, name: &str) -> bool {
        let record = fs::read_to_string(path_of(name)).unwrap_or_default();
        record
            .lines()
            .any(|id| self.ids.iter().any(|own| own == id))
    }
}

/// Records that the current run destroys the service that has this ID, endpoint or invitation.
pub(super) fn record_destruction(name: &str) -> io::Result<()> {
    fs::create_dir_all(data_dir().join(DIR))?;
    let mut record = File::options()
        .create(true)
        .append(true)
        .open(path_of(name))?;
    record.write_all(format!("{}\n", current_id()).as_bytes())
}

fn path_of(name: &str) -> PathBuf {
    data_dir().join(DIR).join(hash(&json!(name)))
}

/// Identifies the Terraform process, which is the parent of all of its providers.
fn current_id() -> String {
    let pid = std::os::unix::process::parent_id();
    let status = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = status.rsplit(')').next().unwrap_or_default();
    let start_time = fields.split_whitespace().nth(START_TIME_FIELD);
    format!("{pid}-{}", start_time.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_data_keeps_its_content_beside_the_run() {
        let mut private = b"unprotected".to_vec();
        assert_eq!(Run::split_from(&private).1, b"unprotected");

        Run::add_to(&mut private);
        let (run, rest) = Run::split_from(&private);
        assert_eq!(rest, b"unprotected");
        assert_eq!(run.ids, [current_id(), current_id()]);
    }
}
