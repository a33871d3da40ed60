//! The IDs, names and hashes by which the console refers to things.

use sha2::{Digest, Sha256};

use crate::error::Error;

/// The ID of the organization that every console starts with.
pub const MAIN: &str = "main";

/// Generates the ID of a new service.
pub fn new_id() -> String {
    format!("s-{:010x}", rand::random::<u64>() >> 24)
}

/// Trims a name that a user chose, and checks its length and characters.
pub fn checked_name(name: &str) -> Result<String, Error> {
    let name = name.trim();
    let length = name.chars().count();
    if !(1..=60).contains(&length) || name.chars().any(char::is_control) {
        return Err(Error::Invalid(format!(
            "invalid name ({length} characters): a name must have 1 to 60 characters and cannot \
             contain line breaks or other control characters"
        )));
    }
    Ok(name.to_string())
}

/// Hashes a random secret for storage, with SHA-256.
pub fn hashed(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}
