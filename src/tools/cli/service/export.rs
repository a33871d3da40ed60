//! `pontoon service export`: downloads an RDB file through the console.
//!
//! **Invariant**: the file gets its name only after its length and checksum have been verified. A
//! failed or interrupted download leaves nothing behind.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use indicatif::HumanBytes;
use reqwest::Method;
use serde_json::json;
use tokio::time::timeout;

use pontoon_keyspace::rdb::crc64;
use pontoon_term::progress::grouped;

use super::client::url_encode;
use super::lookup::{Service, ServiceSelector};
use super::text::str_field;

const ROUTE: &str = "/data/exports";
/// How long the console may send nothing. This exceeds the console's own timeout for the primary.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// How often a line of progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Download a consistent snapshot of a service's data as an RDB file
    ///
    /// The file is not encrypted, and only its owner can read it. Redis and `pontoon import` can
    /// load it.
    #[command(after_help = "Example:\n  pontoon service export sessions dump.rdb --dir ./console")]
    Export {
        #[command(flatten)]
        one: ServiceSelector,
        /// File to write
        file: PathBuf,
        /// Overwrite the file if it exists
        #[arg(long)]
        force: bool,
        /// Export only this shard
        #[arg(long, value_name = "N")]
        shard: Option<u16>,
    },
}

pub(super) async fn run(action: Action) -> anyhow::Result<()> {
    let Action::Export {
        one,
        file,
        force,
        shard,
    } = action;
    check_target(&file, force)?;
    let service = one.find().await?;

    // Handle signals before the partial file exists, so that it is always removed.
    let signal = pontoon_term::shutdown_signal();
    let name = file.display();
    let cannot_write = || format!("cannot write {name}");
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    let partial = tempfile::Builder::new()
        .prefix(".pontoon-export-")
        .tempfile_in(dir);
    let mut partial = partial.with_context(cannot_write)?;

    let bytes = tokio::select! {
        bytes = download(&service, shard, partial.as_file_mut()) => {
            bytes.with_context(|| format!("{name} was not written"))?
        }
        Ok(()) = signal => bail!("interrupted; {name} was not written"),
    };

    partial.as_file().sync_all().with_context(cannot_write)?;
    let renamed = if force {
        partial.persist(&file)
    } else {
        partial.persist_noclobber(&file)
    };
    renamed
        .map_err(|failure| failure.error)
        .with_context(cannot_write)?;
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .with_context(cannot_write)?;

    let result = json!({ "service": service.id, "file": name.to_string(), "bytes": bytes });
    let text = format!("{name}: {} bytes, checksum verified", grouped(bytes));
    service.console.print(&result, &text);
    Ok(())
}

/// Refuses an unusable file name before the service does any work.
fn check_target(file: &Path, force: bool) -> anyhow::Result<()> {
    let name = file.display();
    ensure!(
        file != Path::new("-"),
        "an export cannot go to standard output; name a file"
    );
    if let Ok(existing) = file.symlink_metadata() {
        ensure!(
            existing.is_file(),
            "{name} is not a regular file; name a file such as dump.rdb"
        );
        ensure!(force, "{name} already exists; pass --force to overwrite it");
    }
    Ok(())
}

/// Starts an export and waits until it is ready. Returns the file's API path and its length.
async fn prepare(service: &Service, shard: Option<u16>) -> anyhow::Result<(String, u64)> {
    service
        .console
        .progress(&format!("preparing a snapshot of {service}"));
    let query = shard.map_or(String::new(), |number| format!("?shard={number}"));
    let mut export = service
        .send(Method::POST, &format!("{ROUTE}{query}"), None)
        .await?;
    let path = format!("{ROUTE}/{}", url_encode(str_field(&export, "id")));

    loop {
        if let Some(len) = export["bytes"].as_u64() {
            return Ok((
                format!("services/{}{path}/file", url_encode(&service.id)),
                len,
            ));
        }
        // Poll without a pause, because the console itself waits before it responds.
        export = service.get(&path).await?;
    }
}

/// Writes a verified export to `out`, and returns its length.
async fn download(service: &Service, shard: Option<u16>, out: &mut File) -> anyhow::Result<u64> {
    let (path, len) = prepare(service, shard).await?;
    let mut response = service.console.download(&path).await?;

    let mut received = Received::default();
    let mut reported = Instant::now();
    // Whatever ends the response early, `verify` reports the missing bytes.
    while let Ok(Ok(Some(chunk))) = timeout(STALL_TIMEOUT, response.chunk()).await {
        out.write_all(&chunk)?;
        received.add(&chunk);
        if reported.elapsed() >= PROGRESS_INTERVAL {
            let text = format!(
                "downloaded {} of {}",
                HumanBytes(received.len),
                HumanBytes(len)
            );
            service.console.progress(&text);
            reported = Instant::now();
        }
    }

    received.verify(len)?;
    Ok(len)
}

/// The length and checksum of the bytes received so far.
#[derive(Default)]
struct Received {
    len: u64,
    checksum: u64,
}

impl Received {
    fn add(&mut self, chunk: &[u8]) {
        self.len += chunk.len() as u64;
        self.checksum = crc64::extend(self.checksum, chunk);
    }

    fn verify(&self, len: u64) -> anyhow::Result<()> {
        ensure!(
            self.len == len,
            "the download was cut off after {} of {} bytes; see the service's events, and retry",
            grouped(self.len),
            grouped(len)
        );
        // An RDB file ends with the CRC of its contents, which makes the CRC of the whole file 0.
        ensure!(
            self.checksum == 0,
            "the download has a wrong checksum; try again"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_or_corrupt_file_is_refused() {
        let mut file = b"REDIS0011\xff".to_vec();
        file.extend(crc64::extend(0, &file).to_le_bytes());
        let len = file.len() as u64;
        let verify = |bytes: &[u8]| {
            let mut received = Received::default();
            bytes.chunks(5).for_each(|chunk| received.add(chunk));
            received.verify(len)
        };

        verify(&file).unwrap();
        assert!(
            verify(&file[..12])
                .unwrap_err()
                .to_string()
                .contains("cut off")
        );
        file[7] ^= 1;
        assert!(verify(&file).unwrap_err().to_string().contains("checksum"));
    }
}
