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

/// The administrator's key-encryption key. It encrypts data keys and nothing else.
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
        let nonce: [u8; NONCE_LEN] = rand::random();
        let payload = Payload {
            msg: &key.0,
            aad: service.as_bytes(),
        };
        let sealed = Aes256Gcm::new(&self.0.into())
            .encrypt(&nonce.into(), payload)
            .map_err(|_| Error::WrongKey(service.into()))?;
        Ok([&nonce[..], &sealed].concat())
    }

    /// Decrypts the data key of `service`. Fails if it was wrapped by another master key or for
    /// another service.
    pub fn unwrap(&self, wrapped: &[u8], service: &str) -> Result<DataKey, Error> {
        let wrong = || Error::WrongKey(service.into());
        let (nonce, sealed) = wrapped.split_first_chunk::<NONCE_LEN>().ok_or_else(wrong)?;
        let payload = Payload {
            msg: sealed,
            aad: service.as_bytes(),
        };
        let key = Aes256Gcm::new(&self.0.into())
            .decrypt(&(*nonce).into(), payload)
            .map_err(|_| wrong())?;
        Ok(DataKey(key.try_into().map_err(|_| wrong())?))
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
