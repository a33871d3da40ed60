//! The state of one VM that its native functions share.

use std::cell::{Cell, OnceCell, RefCell};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::Registered;
use crate::interrupt::Watchdog;

/// The largest capacity, in bytes, of a scratch buffer that is kept for reuse.
const BUFFER_KEPT_MAX: usize = 64 * 1024;

pub(crate) struct Context {
    pub watchdog: Watchdog,
    /// Whether the script has called `redis.setresp(3)`.
    pub resp3: Cell<bool>,
    /// The functions registered so far by the running FUNCTION LOAD; `None` at other times.
    pub loading: RefCell<Option<Vec<Registered>>>,
    /// The state of `math.random`.
    pub random: Cell<u64>,
    /// See [`crate::report_unused_replies`].
    pub is_reply_unused: OnceCell<Arc<AtomicBool>>,
    /// A script may use the node's free memory divided by this number.
    pub memory_divisor: Cell<usize>,
    buffer: Cell<Vec<u8>>,
}

impl Context {
    pub(crate) fn new(kill: Arc<AtomicBool>) -> Context {
        Context {
            watchdog: Watchdog::new(kill),
            resp3: Cell::new(false),
            loading: RefCell::new(None),
            random: Cell::new(0x1234_ABCD_330E),
            is_reply_unused: OnceCell::new(),
            memory_divisor: Cell::new(1),
            buffer: Cell::default(),
        }
    }

    /// Calls `f` with an empty scratch buffer, which usually has capacity from an earlier use.
    #[inline]
    pub(crate) fn with_buffer<T>(&self, f: impl FnOnce(&mut Vec<u8>) -> T) -> T {
        let mut buffer = self.buffer.take();
        let result = f(&mut buffer);
        if buffer.capacity() <= BUFFER_KEPT_MAX {
            buffer.clear();
            self.buffer.set(buffer);
        }
        result
    }
}
