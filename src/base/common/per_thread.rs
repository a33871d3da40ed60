//! A value for each thread, which other threads can collect.
//!
//! Invariant: no two values share a cache line, so a thread's use of its own delays no other.

use thread_local::ThreadLocal;

/// Processors fetch cache lines in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Padded<T>(T);

/// The value of a thread that has exited stays, and passes to the next new thread.
#[derive(Default)]
pub struct PerThread<T: Send>(ThreadLocal<Padded<T>>);

impl<T: Default + Send + Sync> PerThread<T> {
    /// Returns the calling thread's value.
    #[inline]
    pub fn own(&self) -> &T {
        &self.0.get_or_default().0
    }

    /// Iterates over the values of all threads that have called [`PerThread::own`].
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|padded| &padded.0)
    }
}
