//! Makes RocksDB encrypt all its files in an encrypted directory, through `encryption.cc`.
//!
//! Invariants: the files have the format of `pontoon_disk_key::file`, so they can be read and
//! written without RocksDB. The key is checked first, because RocksDB reports a wrong one as
//! corruption.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::path::Path;

use librocksdb_sys::rocksdb_env_t;
use rocksdb::{Env, Options};

use pontoon_disk_key::file::{self, Cipher, HEADER_LEN, Header};
use pontoon_disk_key::{DataKey, key_for};

use crate::Error;

/// Must match `PontoonCallbacks` in `encryption.cc`. That code passes only the key that it was
/// given, ciphers from `new_cipher` and buffers of `header_len` bytes, and frees each box once,
/// after its last use. A panic in a callback aborts the process.
#[repr(C)]
struct Callbacks {
    header_len: usize,
    new_header: unsafe extern "C" fn(&DataKey, *mut Header),
    new_cipher: extern "C" fn(&DataKey, &Header) -> Box<Cipher>,
    apply: unsafe extern "C" fn(&Cipher, u64, *mut u8, usize),
    free_cipher: extern "C" fn(Box<Cipher>),
    free_key: extern "C" fn(Box<DataKey>),
}

const CALLBACKS: Callbacks = Callbacks {
    header_len: HEADER_LEN,
    new_header,
    new_cipher,
    apply,
    free_cipher: free,
    free_key: free,
};

unsafe extern "C" {
    fn pontoon_encrypted_env(callbacks: *const c_void, key: *mut c_void) -> *mut rocksdb_env_t;
}

unsafe extern "C" fn new_header(key: &DataKey, header: *mut Header) {
    // SAFETY: the caller has checked that the buffer has `header_len` bytes.
    unsafe { header.write(file::new_header(key)) };
}

extern "C" fn new_cipher(key: &DataKey, header: &Header) -> Box<Cipher> {
    Box::new(Cipher::new(key, header))
}

unsafe extern "C" fn apply(cipher: &Cipher, offset: u64, data: *mut u8, len: usize) {
    // SAFETY: RocksDB passes a buffer of `len` bytes that it has just filled, and that no other
    // thread uses. The encrypted Env refuses memory-mapped files.
    let bytes = unsafe { std::slice::from_raw_parts_mut(data, len) };
    cipher.apply(offset, bytes);
}

extern "C" fn free<T>(_: Box<T>) {}

fn encrypted_env(key: DataKey) -> Env {
    let callbacks = CALLBACKS;
    let key = Box::into_raw(Box::new(key));
    // SAFETY: the callbacks are copied, and the key is owned by the new Env, which is owned by the
    // result. Keys and ciphers are immutable, so RocksDB's threads may share them.
    unsafe {
        Env::from_raw(pontoon_encrypted_env(
            (&raw const callbacks).cast(),
            key.cast(),
        ))
    }
}

/// Prepares `options` for the database in `dir`, which need not exist yet.
pub(super) fn configure(options: &mut Options, dir: &Path) -> Result<(), Error> {
    let key = key_for(dir).map_err(|e| Error::io(dir, "open it", &e))?;
    let current = std::fs::read(dir.join("CURRENT")).unwrap_or_default();

    // Any other content is corrupt, which RocksDB reports.
    let is_recognized =
        current.starts_with(b"MANIFEST-") || file::check_value_in(&current).is_some();
    if is_recognized {
        pontoon_disk_key::check_key(key.as_ref(), file::check_value_in(&current))
            .map_err(|e| Error::io(dir, "open it", &e))?;
    }

    if let Some(key) = key {
        options.set_env(&encrypted_env(key));
    }
    Ok(())
}
