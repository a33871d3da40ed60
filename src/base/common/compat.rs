//! Items that exist only because a past release exported them. Product code must not use them.

use std::net::SocketAddr;
use std::path::Path;

use crate::{preflight, rlimit};

/// Like [`preflight::directory`], with the error as text.
pub fn directory(path: &Path) -> Result<(), String> {
    preflight::directory(path).map_err(|error| error.to_string())
}

/// Like [`preflight::log_file`], with the error as text.
pub fn log_file(path: &Path) -> Result<(), String> {
    preflight::log_file(path).map_err(|error| error.to_string())
}

/// Like [`preflight::listen_address`], with the error as text.
pub fn listen_address(addr: SocketAddr) -> Result<(), String> {
    preflight::listen_address(addr).map_err(|error| error.to_string())
}

/// Like [`rlimit::ensure_open_files`], with the error as text.
pub fn ensure_open_files(needed: u64, purpose: &str) -> Result<(), String> {
    rlimit::ensure_open_files(needed, purpose).map_err(|error| error.to_string())
}

/// Defines the methods of a released wrapper that only call the method of the same name on the
/// value that the wrapper's `current` method returns.
#[macro_export]
macro_rules! forward {
    (async $(fn $name:ident(&self $(, $arg:ident: $type:ty)* $(,)?) $(-> $result:ty)?;)*) => {$(
        pub async fn $name(&self $(, $arg: $type)*) $(-> $result)? {
            self.current().$name($($arg),*).await
        }
    )*};
    ($(fn $name:ident(&self $(, $arg:ident: $type:ty)* $(,)?) $(-> $result:ty)?;)*) => {$(
        pub fn $name(&self $(, $arg: $type)*) $(-> $result)? {
            self.current().$name($($arg),*)
        }
    )*};
}

/// Defines methods under their released names. Each calls the method that is named after its `=`.
#[macro_export]
macro_rules! renamed {
    ($(fn $old:ident($($arg:ident: $type:ty),*) $(-> $result:ty)? = $new:ident;)*) => {$(
        pub fn $old($($arg: $type),*) $(-> $result)? {
            Self::$new($($arg),*)
        }
    )*};
}
