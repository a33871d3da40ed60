//! The thread that frees deleted and overwritten values, so that no request waits for that.

use std::sync::mpsc;

use pontoon_keyspace::Garbage;

use crate::EngineState;

/// Starts the thread, which runs until every sender is dropped. A sender must first add the
/// objects to `core.freed`.
///
/// # Errors
/// Fails if the thread cannot be started.
pub fn spawn(core: &EngineState) -> std::io::Result<mpsc::Sender<Garbage>> {
    let (sender, receiver) = mpsc::channel::<Garbage>();
    let freed = core.freed.clone();
    std::thread::Builder::new()
        .name("garbage".into())
        .spawn(move || {
            for garbage in receiver {
                let objects = garbage.objects();
                drop(garbage);
                freed.done(objects);
            }
        })?;
    Ok(sender)
}
