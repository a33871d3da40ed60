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

/// Trims and checks the name of a member, or of a service's user.
pub fn member_name(name: &str) -> Result<String, Error> {
    let name = name.trim();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "@._+-".contains(c);
    if (1..=64).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(name.to_string());
    }
    Err(Error::Invalid(format!(
        "invalid name {name:?}: use 1 to 64 letters, digits and @ . _ + -"
    )))
}

/// Hashes a random secret for storage, with SHA-256.
pub fn hashed(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_members_need_no_escaping() {
        assert_eq!(
            member_name(" ada@example.com ").ok().as_deref(),
            Some("ada@example.com")
        );
        for wrong in ["", "a b", "a/b", "a<b", &"a".repeat(65)] {
            assert!(member_name(wrong).is_err(), "{wrong}");
        }
    }
}
