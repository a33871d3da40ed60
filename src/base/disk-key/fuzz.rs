//! The fuzz target for this crate's parsers.

use crate::data_key::Wrapped;
use crate::key_ring::KeyRing;
use crate::record::Opener;
use crate::{DataKey, Keys, file};

/// Reads `data` as a key file, both files of a data key, a file header and a sealed record.
pub fn formats(data: &[u8]) {
    let text = pontoon_common::input::decode(data).unwrap_or_default();
    if let Ok(keys) = Keys::parse(&text) {
        assert_eq!(keys.ids()[0], keys.current().id());
    }

    let keys = Keys::parse(&"00".repeat(32)).expect("a valid key");
    let stored = String::from_utf8_lossy(data);
    if let Some(wrapped) = Wrapped::parse(&stored) {
        assert!(wrapped.open(keys.current()).is_none());
    }

    let key = DataKey([0; 32]);
    let main = Wrapped::new(&key, keys.current());
    let ring = KeyRing::parse(main.clone(), &stored).following(&key, &keys);
    let text = ring.copies_text().unwrap_or_default();
    assert_eq!(
        KeyRing::parse(main, &text).ids().current,
        keys.current().id()
    );

    let _ = file::check_value_in(data);
    assert_eq!(Opener::new(&key).open(b"", &mut data.to_vec()), None);
}
