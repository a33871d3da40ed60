//! Reads a backup file while it is being downloaded and decrypted, without a local copy.
//!
//! Invariants: the caller's `read` callback receives only authenticated bytes. The callback's
//! result is returned only if the whole file matches its manifest.

use std::io::{self, BufReader, Read};

use tokio::task::spawn_blocking;

use super::manifest::{Manifest, Part};
use super::{Error, Repository, object};

const BUFFER_LEN: usize = 64 << 10;

/// Streams the decrypted content of the backup file `part` to `read`, which runs on another thread
/// and must read to the end.
pub async fn read_part<T: Send + 'static>(
    repository: &Repository,
    part: &Part,
    chain: &[Manifest],
    read: impl FnOnce(&mut dyn Read) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let failed = |error| Error::Io(part.name.clone(), error);
    let (mut sealed, sealed_out) = io::pipe().map_err(failed)?;
    let (plain, plain_out) = io::pipe().map_err(failed)?;
    let sealed_out = tokio::net::unix::pipe::Sender::from_owned_fd(sealed_out.into());
    let sealed_out = sealed_out.map_err(failed)?;

    let key = repository.key.clone();
    let name = part.name.clone();
    let decrypting = spawn_blocking(move || {
        let decrypted = object::open(&key, &name, &mut sealed, plain_out);
        if let Err(Error::Tampered(_)) = decrypted {
            // Finish the download anyway. The file's hash then shows whether the file was modified
            // or was swapped with another backup file.
            let _ = io::copy(&mut sealed, &mut io::sink());
        }
        decrypted
    });
    let reading = spawn_blocking(move || read(&mut BufReader::with_capacity(BUFFER_LEN, plain)));

    let downloaded = repository.download(part, chain, sealed_out).await;
    let decrypted = decrypting.await.map_err(|e| failed(e.into()))?;
    let result = reading.await.map_err(|e| failed(e.into()))?;

    // When one stage of the pipeline (download, decrypt, read) fails, the stages before it fail
    // with a broken pipe. Report a broken pipe only if there is no other error.
    let mut consequence = Ok(());
    for step in [downloaded, decrypted] {
        match &step {
            Err(Error::Io(_, e)) if e.kind() == io::ErrorKind::BrokenPipe => consequence = step,
            _ => step?,
        }
    }
    let value = result.map_err(failed)?;
    consequence.map(|()| value)
}
