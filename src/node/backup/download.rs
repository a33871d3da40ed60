//! Reads a backup file while it is being downloaded and decrypted, without a local copy.
//!
//! Invariants: the caller's `read` callback receives only authenticated bytes. The callback's
//! result is returned only if the whole file is authentic. Decryption also authenticates the file's
//! unique name, so its hash is needed only to explain a failure. If the file is damaged, its copy
//! continues the stream, and the callback notices nothing.

use std::io::{self, Read, Write};

use tokio::task::spawn_blocking;

use super::manifest::{Manifest, Part};
use super::repository::copies::Side;
use super::{Error, Repository, findings, object, pipe};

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
    let (plain_out, mut plain) = pipe::new(PLAIN_BUFFERS);
    let reading = spawn_blocking(move || read(&mut plain));

    let out = Output {
        pipe: plain_out.blocking(),
        written: 0,
        skip: 0,
    };
    let decrypted = decrypt_either(repository, part, chain, out).await;
    let result = reading.await.map_err(|e| failed(e.into()))?;

    match decrypted {
        Ok(()) => result.map_err(failed),
        Err(error) if is_broken_pipe(&error) => result.map_err(failed).and(Err(error)),
        Err(error) => Err(error),
    }
}

/// When one stage of the pipeline (download, decrypt, read) fails, the stages before it fail with a
/// broken pipe. That is reported only if there is no other error.
fn is_broken_pipe(error: &Error) -> bool {
    matches!(error, Error::Io(_, cause) if cause.kind() == io::ErrorKind::BrokenPipe)
}

/// The decrypted stream, which may be written twice from its start.
struct Output {
    pipe: pipe::Writer,
    written: usize,
    /// The number of bytes to discard, because the first attempt has delivered them.
    skip: usize,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (repeated, new) = bytes.split_at(self.skip.min(bytes.len()));
        self.pipe.write_all(new)?;
        self.skip -= repeated.len();
        self.written += new.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pipe.flush()
    }
}

async fn decrypt_either(
    repository: &Repository,
    part: &Part,
    chain: &[Manifest],
    out: Output,
) -> Result<(), Error> {
    let (mut out, original) = decrypt(repository, part, Side::Original, out).await?;
    let damage = match original {
        Err(error) if findings::damaged_object(&error).is_some() => error,
        read => return read,
    };

    out.skip = out.written;
    let (_, copy) = decrypt(repository, part, Side::Copy, out).await?;
    let result = repository.fall_back(&part.name, damage, copy).await;
    if matches!(result, Err(Error::Tampered(_) | Error::Truncated(_))) {
        // The hash shows whether the file was modified, cut or swapped with another one.
        repository.intact_side(part, chain).await?;
    }
    result
}

/// Decrypts one side of `part` into `out`, and returns `out` with the result.
async fn decrypt(
    repository: &Repository,
    part: &Part,
    side: Side,
    mut out: Output,
) -> Result<(Output, Result<(), Error>), Error> {
    let (sealed_out, sealed) = pipe::new(1);
    let key = repository.key.clone();
    let name = part.name.clone();
    let decrypting = spawn_blocking(move || {
        let result = object::open(&key, &name, sealed, &mut out);
        (out, result)
    });

    let downloaded = repository.stream(part, side, sealed_out).await;
    let joined = decrypting.await;
    let (out, decrypted) = joined.map_err(|e| Error::Io(part.name.clone(), e.into()))?;
    Ok((out, root_cause(downloaded, decrypted)))
}

/// Checks that one side of `part` is intact. That is several times faster than computing its hash
/// on a processor without instructions for SHA-256.
pub(crate) async fn authenticate(
    repository: &Repository,
    part: &Part,
    side: Side,
) -> Result<(), Error> {
    let (sealed_out, sealed) = pipe::new(1);
    let key = repository.key.clone();
    let name = part.name.clone();
    let checking = spawn_blocking(move || object::authenticate(&key, &name, sealed));

    let downloaded = repository.stream(part, side, sealed_out).await;
    let joined = checking.await;
    let checked = joined.map_err(|e| Error::Io(part.name.clone(), e.into()))?;
    root_cause(downloaded, checked)
}

/// Returns the error of the stage that failed first. A failed download also looks like a truncated
/// file to the decryption.
fn root_cause(downloaded: Result<(), Error>, decrypted: Result<(), Error>) -> Result<(), Error> {
    if downloaded.as_ref().is_err_and(is_broken_pipe) {
        return decrypted.and(downloaded);
    }
    downloaded.and(decrypted)
}
