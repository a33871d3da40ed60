//! RDB exports, streamed from a service's primaries to an HTTP client.
//!
//! A primary can take minutes to prepare a large file, which is longer than a proxy waits for a
//! response. A client therefore starts an export, polls it, and then downloads it.
//!
//! Invariants:
//! - The console holds a few chunks of a file in memory, and writes none of it to disk.
//! - An export exists only while it is polled or downloaded. Dropping it closes its connection,
//!   which makes the primary discard the snapshot.

mod file;
mod snapshot;

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use serde::Serialize;
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::timeout;
use utoipa::ToSchema;

use pontoon_common::secret;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::Services;
use pontoon_control::shards;

use file::ExportFile;

/// Maximum number of exports at once, of all services.
const EXPORTS_MAX: usize = 8;
/// Maximum number of exports at once, of one service.
const SERVICE_EXPORTS_MAX: usize = 2;
/// How long a request waits for the file to be ready.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// An export that is neither polled nor downloaded for this long is discarded.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of chunks that wait for the client.
const QUEUED_CHUNKS_MAX: usize = 4;

/// An export that has not been downloaded yet.
#[derive(Debug, Serialize, ToSchema)]
pub struct ExportStatus {
    /// The export's ID.
    pub id: String,
    /// The size of the file, or null while it is being prepared.
    pub bytes: Option<u64>,
}

/// A file that is being sent.
pub struct Download {
    pub len: u64,
    /// Yields exactly `len` bytes, or an error.
    pub chunks: BoxStream<'static, io::Result<Bytes>>,
}

struct Export {
    id: String,
    service: String,
    /// `None` after the download has started, or the preparation has failed.
    file: Mutex<Option<ExportFile>>,
    used: Notify,
}

/// The exports of all services.
#[derive(Default)]
pub struct Exports(parking_lot::Mutex<Vec<Weak<Export>>>);

impl Exports {
    /// Asks for a snapshot of a whole service, or of its `shard`.
    pub async fn start(
        &self,
        services: &Services,
        service: &str,
        shard: Option<u16>,
    ) -> Result<ExportStatus, Error> {
        let ids = services.store.shard_ids(service)?;
        let (_, own) = shards::split(service);
        if own > 0 && shard.is_some_and(|number| number != own) {
            return Err(Error::Invalid(format!(
                "{service} is shard {own}; omit the shard"
            )));
        }

        let chosen = shard.or((own > 0).then_some(own)).map(usize::from);
        let sources = chosen.map_or(Some(&ids[..]), |number| ids.get(number..=number));
        let Some(sources) = sources else {
            return Err(Error::Invalid(match ids.len() {
                1 => "the service has no shards; omit the shard".into(),
                count => format!("no such shard; choose one from 0 to {}", count - 1),
            }));
        };

        let mut primaries = Vec::new();
        for source in sources {
            primaries.push(services.primary(source)?);
        }

        let export = self.add(service)?;
        let file = ExportFile::request(&primaries).await;
        let file = file.map_err(|error| failed(&error))?;
        *export.file.lock().await = Some(file);

        tokio::spawn(keep_while_polled(export.clone()));
        self.poll(service, &export.id).await
    }

    fn add(&self, service: &str) -> Result<Arc<Export>, Error> {
        let mut all = self.0.lock();
        all.retain(|export| export.strong_count() > 0);
        let others = all.iter().filter_map(Weak::upgrade);
        let of_service = others.filter(|other| other.service == service).count();
        if all.len() >= EXPORTS_MAX || of_service >= SERVICE_EXPORTS_MAX {
            return Err(Error::Conflict(format!(
                "too many exports are running (the limit is {SERVICE_EXPORTS_MAX} per service and \
                 {EXPORTS_MAX} in total); try again later"
            )));
        }

        let export = Arc::new(Export {
            id: secret::make(),
            service: service.into(),
            file: Mutex::new(None),
            used: Notify::new(),
        });
        all.push(Arc::downgrade(&export));
        Ok(export)
    }

    fn find(&self, service: &str, id: &str) -> Result<Arc<Export>, Error> {
        let all = self.0.lock();
        let mut live = all.iter().filter_map(Weak::upgrade);
        live.find(|export| export.service == service && export.id == id)
            .ok_or_else(not_found)
    }

    /// Waits briefly for the file to be ready, and keeps the export from being discarded.
    pub async fn poll(&self, service: &str, id: &str) -> Result<ExportStatus, Error> {
        let export = self.find(service, id)?;
        let mut slot = export.file.lock().await;
        export.used.notify_one();

        let file = slot.as_mut().ok_or_else(not_found)?;
        let read = timeout(POLL_TIMEOUT, file.read_len()).await;
        if let Ok(Err(error)) = read {
            *slot = None;
            return Err(failed(&error));
        }
        Ok(ExportStatus {
            id: id.into(),
            bytes: file.len,
        })
    }

    /// Starts sending a file that is ready. Calls `on_start` with its length before any of it is
    /// sent, and `on_end` when all of it is sent or it is cut off.
    pub async fn download(
        &self,
        service: &str,
        id: &str,
        on_start: impl FnOnce(u64),
        on_end: impl FnOnce(anyhow::Result<()>) + Send + 'static,
    ) -> Result<Download, Error> {
        let len = self.poll(service, id).await?.bytes.ok_or_else(|| {
            Error::Conflict("the export is still being prepared; try again in a moment".into())
        })?;
        let export = self.find(service, id)?;
        let file = export.file.lock().await.take().ok_or_else(not_found)?;
        export.used.notify_one();
        on_start(len);

        // The HTTP server does not poll a body while its client is stalled, so only a separate task
        // can time out.
        let (client, queue) = mpsc::channel(QUEUED_CHUNKS_MAX);
        tokio::spawn(async move {
            let sent = file.send(&client).await;
            // The export has counted toward the limits until now.
            drop(export);
            on_end(sent);
        });

        let chunks = stream::try_unfold((queue, len), |(mut queue, remaining)| async move {
            if remaining == 0 {
                return Ok::<_, io::Error>(None);
            }
            let chunk: Bytes = queue.recv().await.ok_or(io::ErrorKind::UnexpectedEof)?;
            let remaining = remaining - chunk.len() as u64;
            Ok(Some((chunk, (queue, remaining))))
        });
        Ok(Download {
            len,
            chunks: chunks.boxed(),
        })
    }
}

/// Owns an export between requests, until it is downloaded, fails or is abandoned.
async fn keep_while_polled(export: Arc<Export>) {
    while timeout(IDLE_TIMEOUT, export.used.notified()).await.is_ok() {
        if export.file.lock().await.is_none() {
            return;
        }
    }
}

fn not_found() -> Error {
    Error::Missing("this export was already downloaded, or has expired; start a new one".into())
}

fn failed(error: &anyhow::Error) -> Error {
    Error::Conflict(format!("cannot export the data: {error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_are_limited_until_they_are_dropped() {
        let exports = Exports::default();
        let mut held: Vec<_> = std::iter::from_fn(|| exports.add("s-own").ok()).collect();
        assert_eq!(held.len(), SERVICE_EXPORTS_MAX);
        held.extend((0..EXPORTS_MAX).filter_map(|n| exports.add(&format!("s-{n}")).ok()));
        assert_eq!(held.len(), EXPORTS_MAX);

        held.clear();
        assert!(exports.add("s-own").is_ok());
    }

    #[test]
    fn an_export_is_found_only_through_its_own_service() {
        let exports = Exports::default();
        let export = exports.add("s-1").unwrap();
        assert!(exports.find("s-1", &export.id).is_ok());
        assert!(exports.find("s-2", &export.id).is_err());
    }
}
