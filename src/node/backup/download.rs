//! Reads a backup file while it is being downloaded and decrypted, without a local copy.
//!
//! Invariants: the caller's `read` callback receives only authenticated bytes. The callback's
//! result is returned only if the whole file is authentic. Decryption also authenticates the file's
//! unique name, so its hash is needed only to explain a failure.

use std::io::{self, Read};

use tokio::task::spawn_blocking;

use super::manifest::{Manifest, Part};
use super::{Error, Repository, object, pipe};

/// The number of decrypted buffers that wait for the callback.
const PLAIN_BUFFERS: usize = 4;

/// Streams the decrypted content of the backup file `part` to `read`, which runs on another thread
/// and must read to the end.
pub async fn read_part<T: Send + 'static>(
    repository: &Repository,
    part: &Part,
    chain: &[Manifest],
    read: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let failed = |error| Error::Io(part.name.clone(), error);
    let (sealed_out, sealed) = pipe::new(1);
    let (plain_out, mut plain) = pipe::new(PLAIN_BUFFERS);

    let key = repository.key.clone();
    let name = part.name.clone();
    let decrypting =
        spawn_blocking(move || object::open(&key, &name, sealed, plain_out.blocking()));
    let reading = spawn_blocking(move || read(&mut plain));

    let downloaded = repository.stream(part, sealed_out).await;
    let decrypted = decrypting.await.map_err(|e| failed(e.into()))?;
    let result = reading.await.map_err(|e| failed(e.into()))?;

    // When one stage of the pipeline (download, decrypt, read) fails, the stages before it fail
    // with a broken pipe. Report a broken pipe only if there is no other error.
    let mut consequence = Ok(());
    for step in [downloaded, decrypted] {
        match &step {
            Err(Error::Io(_, e)) if e.kind() == io::ErrorKind::BrokenPipe => consequence = step,
            Err(Error::Tampered(_) | Error::Truncated(_)) => {
                // The hash shows whether the file was modified, cut or swapped with another one.
                repository.download(part, chain, tokio::io::sink()).await?;
                step?;
            }
            _ => step?,
        }
    }
    let value = result.map_err(failed)?;
    consequence.map(|()| value)
}
