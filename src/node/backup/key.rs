//! Encryption keys: each service has one data key, which is stored wrapped (encrypted) by the
//! administrator's master key.
//!
//! A wrapped key can be decrypted only with the master key and for the service that it was created
//! for. Keys are never printed.

use aes_gcm::aead::{Aead, Payload};
use aes_gcm::{Aes256Gcm, KeyInit};
use sha2::{Digest, Sha256};

use pontoon_common::input;

use super::Error;

/// The length of a master key or data key, in bytes.
const KEY_LEN: usize = 32;
/// The length in bytes of the nonce that is stored in front of a wrapped (encrypted) data key.
const NONCE_LEN: usize = 12;

/// The administrator's key-encryption key. It encrypts data keys, and yields the [`DatabaseKey`].
pub struct MasterKey([u8; KEY_LEN]);

impl MasterKey {
    /// Parses a key file: 64 hexadecimal digits, with optional white space around them.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let mut key = [0; KEY_LEN];
        hex::decode_to_slice(input::trim(text), &mut key).map_err(|_| Error::KeyText)?;
        Ok(Self(key))
    }

    /// Generates a random master key, and returns it in hexadecimal, as a key file stores it.
    pub fn generate() -> String {
        hex::encode(rand::random::<[u8; KEY_LEN]>())
    }

    /// Encrypts the data key of `service`, for storage next to its backups.
    pub fn wrap(&self, key: &DataKey, service: &str) -> Result<Vec<u8>, Error> {
        encrypt(&self.0, &key.0, service).ok_or_else(|| Error::WrongKey(service.into()))
    }

    /// Decrypts the data key of `service`. Fails if it was wrapped by another master key or for
    /// another service.
    pub fn unwrap(&self, wrapped: &[u8], service: &str) -> Result<DataKey, Error> {
        let key = decrypt(&self.0, wrapped, service).and_then(|key| key.try_into().ok());
        key.map(DataKey)
            .ok_or_else(|| Error::WrongKey(service.into()))
    }
}

/// Returns a random nonce, followed by `secret` encrypted for `owner`.
fn encrypt(key: &[u8; KEY_LEN], secret: &[u8], owner: &str) -> Option<Vec<u8>> {
    let nonce: [u8; NONCE_LEN] = rand::random();
    let payload = Payload {
        msg: secret,
        aad: owner.as_bytes(),
    };
    let encrypted = Aes256Gcm::new(&(*key).into()).encrypt(&nonce.into(), payload);
    Some([&nonce[..], &encrypted.ok()?].concat())
}

fn decrypt(key: &[u8; KEY_LEN], stored: &[u8], owner: &str) -> Option<Vec<u8>> {
    let (nonce, encrypted) = stored.split_first_chunk::<NONCE_LEN>()?;
    let payload = Payload {
        msg: encrypted,
        aad: owner.as_bytes(),
    };
    let cipher = Aes256Gcm::new(&(*key).into());
    cipher.decrypt(&(*nonce).into(), payload).ok()
}

/// The key of the private keys in the console's database, which is derived from the master key. A
/// rotation does not encrypt those again, so it suits only keys that the console can replace.
pub struct DatabaseKey([u8; KEY_LEN]);

impl DatabaseKey {
    pub fn of(master: &MasterKey) -> DatabaseKey {
        let purpose = Sha256::digest("the private keys in the console's database");
        DatabaseKey(DataKey(master.0).derive(&purpose.into()))
    }

    /// Encrypts a secret of `owner`. Returns `None` if it is too long for AES-GCM.
    pub fn encrypt(&self, secret: &[u8], owner: &str) -> Option<Vec<u8>> {
        encrypt(&self.0, secret, owner)
    }

    /// Returns `None` if the secret was encrypted under another master key or for another owner.
    pub fn decrypt(&self, encrypted: &[u8], owner: &str) -> Option<Vec<u8>> {
        decrypt(&self.0, encrypted, owner)
    }
}

/// The encryption key of one service's archive.
#[derive(Clone)]
pub struct DataKey([u8; KEY_LEN]);

impl DataKey {
    /// Generates a random key.
    pub fn fresh() -> Self {
        Self(rand::random())
    }

    /// Derives the key of one object. No two objects share a key, so their nonces can count from
    /// zero.
    pub(crate) fn derive(&self, salt: &[u8; 32]) -> [u8; KEY_LEN] {
        // A plain hash is a safe key derivation here: the inputs have a fixed length and the output
        // is secret.
        Sha256::new()
            .chain_update(self.0)
            .chain_update(salt)
            .finalize()
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_master_key_and_service_open() {
        let master = MasterKey([1; 32]);
        let other = MasterKey([2; 32]);
        let key = DataKey::fresh();
        let wrapped = master.wrap(&key, "a").unwrap();

        assert_eq!(master.unwrap(&wrapped, "a").unwrap().0, key.0);
        assert!(matches!(
            other.unwrap(&wrapped, "a"),
            Err(Error::WrongKey(_))
        ));
        assert!(matches!(
            master.unwrap(&wrapped, "b"),
            Err(Error::WrongKey(_))
        ));
        assert!(matches!(
            master.unwrap(&wrapped[..5], "a"),
            Err(Error::WrongKey(_))
        ));
    }

    #[test]
    fn a_key_file_is_64_digits() {
        assert!(MasterKey::parse(&format!(" {}\n", "0f".repeat(32))).is_ok());
        assert!(matches!(MasterKey::parse("0f"), Err(Error::KeyText)));
    }
}
