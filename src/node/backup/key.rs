//! Encryption keys: each archive has a data key, which is stored wrapped (encrypted) by the
//! administrator's master key. A rotation of the master key also starts a new data key.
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
        let wrapped = encrypt(&self.0, key.0.as_flattened(), service);
        wrapped.ok_or_else(|| Error::WrongKey(service.into()))
    }

    /// Decrypts the data key of `service`. Fails if it was wrapped by another master key or for
    /// another service.
    pub fn unwrap(&self, wrapped: &[u8], service: &str) -> Result<DataKey, Error> {
        let keys = decrypt(&self.0, wrapped, service).unwrap_or_default();
        match keys.as_chunks() {
            (keys @ [_, ..], []) => Ok(DataKey(keys.to_vec())),
            _ => Err(Error::WrongKey(service.into())),
        }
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

/// The key of the secrets in the console's database, which is derived from the master key.
pub struct DatabaseKey([u8; KEY_LEN]);

impl DatabaseKey {
    pub fn of(master: &MasterKey) -> DatabaseKey {
        let purpose = Sha256::digest("the private keys in the console's database");
        DatabaseKey(derive(&master.0, &purpose.into()))
    }

    /// The key in hexadecimal, so that it can be stored in an archive and outlast a rotation.
    pub fn to_secret_text(&self) -> String {
        hex::encode(self.0)
    }

    /// Reads the result of [`DatabaseKey::to_secret_text`].
    pub fn parse(text: &str) -> Result<DatabaseKey, Error> {
        MasterKey::parse(text).map(|key| DatabaseKey(key.0))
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

/// The encryption key of one service's archive, followed by the keys that it has replaced, newest
/// first. Only the first encrypts. The others open the objects from before a rotation.
#[derive(Clone)]
pub struct DataKey(Vec<[u8; KEY_LEN]>);

impl DataKey {
    /// Generates a random key.
    pub fn fresh() -> Self {
        Self(vec![rand::random()])
    }

    /// Replaces the key with a random one, which a holder of the previous master key cannot know.
    pub(crate) fn rotated(mut self) -> Self {
        self.0.insert(0, rand::random());
        self
    }

    /// Derives the key of a new object. No two objects share a key, so their nonces can count from
    /// zero.
    pub(crate) fn derive(&self, salt: &[u8; 32]) -> [u8; KEY_LEN] {
        derive(&self.0[0], salt)
    }

    /// Derives the keys that an object has if it is from before a rotation.
    pub(crate) fn derive_previous(&self, salt: &[u8; 32]) -> Vec<[u8; KEY_LEN]> {
        self.0[1..].iter().map(|key| derive(key, salt)).collect()
    }

    /// A public name that rotations do not change. An archive that is created again has another.
    pub fn archive_id(&self) -> String {
        let purpose = Sha256::digest("the public name of an archive");
        let oldest = &self.0[self.0.len() - 1];
        hex::encode(&derive(oldest, &purpose.into())[..8])
    }
}

fn derive(key: &[u8; KEY_LEN], salt: &[u8; 32]) -> [u8; KEY_LEN] {
    // A plain hash is a safe key derivation here: the inputs have a fixed length, and no output
    // helps to find another.
    Sha256::new()
        .chain_update(key)
        .chain_update(salt)
        .finalize()
        .into()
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
