//! Handles the signals and key presses with which the user stops an import or starts its cut-over.
//!
//! **Invariant**: the signal handlers are installed before the prompt asks for a signal,
//! because an unhandled SIGUSR1 would kill the process.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_migrate::import::Signals;

/// Sets `signals.stop` on a shutdown signal, and `signals.cut_over` on SIGUSR1 or, with `follow` on
/// a terminal, when the user presses Enter.
pub(super) fn listen(signals: &Signals, follow: bool) -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let flags = signals.clone();
    let runtime = pontoon_term::runtime(1)?;
    let (mut usr1, shutdown) = {
        let _guard = runtime.enter();
        let usr1 = signal(SignalKind::user_defined1())?;
        (usr1, pontoon_term::shutdown_signal())
    };

    let cut_over = flags.cut_over.clone();
    runtime.spawn(async move {
        usr1.recv().await;
        cut_over.store(true, Relaxed);
    });
    std::thread::spawn(move || {
        let _ = runtime.block_on(shutdown);
        flags.stop.store(true, Relaxed);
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
