//! Briefly pauses all sessions. No command runs and no reply is sent, which clients see only as
//! latency.
//!
//! Invariant: every session that had to wait is woken when the pause ends.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// Whether sessions are held up now, and which wait.
#[derive(Default)]
pub struct Pause {
    active: AtomicBool,
    waiting: Mutex<Vec<Waker>>,
}

impl Pause {
    /// Holds sessions up until [`Pause::end`]. Begun under the engine's lock, nothing executes after it. False where
    /// they are held up already.
    pub fn begin(&self) -> bool {
        !self.active.swap(true, Ordering::AcqRel)
    }

    /// Lets them go on.
    pub fn end(&self) {
        let waiting = {
            let mut waiting = self.waiting.lock();
            self.active.store(false, Ordering::Release);
            std::mem::take(&mut *waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Whether sessions are held up.
    pub fn active(&self) -> bool {
        self.active.load(Ordering::Acquire)
    }

    /// Whether sessions are held up; then the task is woken at the end.
    pub fn holds(&self, waker: &Waker) -> bool {
        if !self.active() {
            return false;
        }
        let mut waiting = self.waiting.lock();
        if !self.active() {
            return false;
        }
        if !waiting.iter().any(|w| w.will_wake(waker)) {
            waiting.push(waker.clone());
        }
        true
    }

    /// Resolves once sessions are not held up.
    pub async fn over(&self) {
        poll_fn(|cx| {
            if self.holds(cx.waker()) {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }
}
