//! Receives the operator's requests to a running import: cut over, or stop.
//!
//! **Invariant**: the signal handlers are installed before the prompt that invites a signal.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_migrate::import::Signals;

/// Sets the flags in `signals` when a signal arrives or the operator presses Enter.
pub fn listen(signals: &Signals, follow: bool) -> anyhow::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let flags = signals.clone();
    let runtime = pontoon_term::runtime(1)?;
    // Install the handler before the prompt, because an unhandled SIGUSR1 kills the process.
    let mut usr1 = {
        let _guard = runtime.enter();
        signal(SignalKind::user_defined1())?
    };

    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = pontoon_term::shutdown_signal() => flags.stop.store(true, Relaxed),
                _ = usr1.recv() => flags.cut_over.store(true, Relaxed),
            }
            // The import can still be stopped after a cut-over was requested.
            if pontoon_term::shutdown_signal().await.is_ok() {
                flags.stop.store(true, Relaxed);
            }
        });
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
pub fn exit_with_parent() {
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        // An import can be killed at any point: the lease and the pause run out by themselves.
        std::process::exit(1);
    });
}
