//! Handles the signals and key presses with which the user stops an import or starts its cut-over.
//!
//! **Invariant**: the signal handlers are installed before the prompt asks for a signal,
//! because an unhandled SIGUSR1 would kill the process.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use pontoon_migrate::import::{Options, Signals};

/// Calls `handler` in another thread when a shutdown signal arrives. Such signals no longer kill
/// the process once this returns. The returned runtime lasts until the signal arrives.
pub(crate) fn on_shutdown(handler: impl FnOnce() + Send + 'static) -> anyhow::Result<Handle> {
    let runtime = pontoon_term::runtime(1)?;
    let handle = runtime.handle().clone();
    let shutdown = {
        let _guard = runtime.enter();
        pontoon_term::shutdown_signal()
    };

    std::thread::spawn(move || {
        let _ = runtime.block_on(shutdown);
        handler();
    });
    Ok(handle)
}

/// Sets `was_interrupted` and `signals.stop` on a shutdown signal. Sets `signals.cut_over` on
/// SIGUSR1 or, with `follow` on a terminal, when the user presses Enter. SIGUSR2, with which the
/// console cancels an import, is like a shutdown signal but also discards the checkpoint.
pub(super) fn listen(
    signals: &Signals,
    was_interrupted: Arc<AtomicBool>,
    options: &Options,
) -> anyhow::Result<()> {
    let follow = options.follow;
    let stop = signals.stop.clone();
    let interrupt = move || {
        was_interrupted.store(true, Relaxed);
        stop.store(true, Relaxed);
    };
    let runtime = on_shutdown(interrupt.clone())?;

    let register = |kind| {
        let _guard = runtime.enter();
        signal(kind)
    };
    let mut usr2 = register(SignalKind::user_defined2())?;
    let leftovers = options.leftovers.clone();
    runtime.spawn(async move {
        usr2.recv().await;
        leftovers.abandon();
        interrupt();
    });

    let mut usr1 = register(SignalKind::user_defined1())?;
    let cut_over = signals.cut_over.clone();
    runtime.spawn(async move {
        usr1.recv().await;
        cut_over.store(true, Relaxed);
    });

    if follow && io::IsTerminal::is_terminal(&io::stdin()) {
        let cut_over = signals.cut_over.clone();
        std::thread::spawn(move || {
            if io::stdin()
                .read_line(&mut String::new())
                .is_ok_and(|n| n > 0)
            {
                cut_over.store(true, Relaxed);
            }
        });
        eprintln!(
            "following the source; press Enter to cut over, or Ctrl-C to stop (you can \
                 resume later)"
        );
    } else if follow {
        eprintln!("following the source; send SIGUSR1 to cut over, or SIGTERM to stop");
    }
    Ok(())
}

/// Exits the process when standard input closes, which means that the parent has exited.
pub(super) fn exit_with_parent() {
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        // Exiting without cleanup is safe: the import's lease on the service and its CLIENT PAUSE
        // on the source both expire.
        std::process::exit(1);
    });
}
