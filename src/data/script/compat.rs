//! Items that exist only because a past release exported them.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::{Registered, Script, Vm};

/// Has no effect, because every allocation respects `SCRIPT_MEMORY_MAX`.
pub const SCRIPT_UNBOUNDED_MAX: usize = 256 * 1024;

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Vm {
    pub fn new(kill: Arc<AtomicBool>) -> Result<Vm, String> {
        Vm::start(kill).map_err(|error| error.to_string())
    }

    pub fn compile(&self, code: &[u8]) -> Result<Script, String> {
        self.compile_script(code).map_err(|error| error.to_string())
    }

    pub fn load_library(&self, code: &[u8], time: Duration) -> Result<Vec<Registered>, String> {
        self.register_library(code, time)
            .map_err(|error| error.to_string())
    }
}
