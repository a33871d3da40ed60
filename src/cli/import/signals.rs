//! Receives the operator's requests to a running import: cut over, or stop.
//!
//! **Invariant**: the signal handlers are installed before the prompt that invites a signal.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// What the person at the terminal, or a signal, asked for.
#[derive(Clone)]
pub struct Asked {
    pub stop: Arc<AtomicBool>,
    pub cut_over: Arc<AtomicBool>,
}

impl Asked {
    pub fn listen(follow: bool) -> anyhow::Result<Asked> {
        use tokio::signal::unix::{SignalKind, signal};
        let asked = Asked {
            stop: Arc::default(),
            cut_over: Arc::default(),
        };
        let flags = asked.clone();
        let runtime = pontoon_term::runtime(1)?;
        // Before a word is said: whoever hears it may send the signal, which would end this.
        let mut usr1 = {
            let _within = runtime.enter();
            signal(SignalKind::user_defined1())?
        };
        std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = pontoon_term::shutdown_signal() => flags.stop.store(true, Relaxed),
                    _ = usr1.recv() => flags.cut_over.store(true, Relaxed),
                }
                // After the cut-over was asked for, a stop is still heard.
                if pontoon_term::shutdown_signal().await.is_ok() {
                    flags.stop.store(true, Relaxed);
                }
            });
        });
        if follow && io::IsTerminal::is_terminal(&io::stdin()) {
            let cut_over = asked.cut_over.clone();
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
        Ok(asked)
    }
}
