//! The fuzz target for this crate's parsers.

use std::path::Path;

use crate::data_key::Wrapped;
use crate::record::Opener;
use crate::{DataKey, Keys, file};

/// Reads `data` as a key file, a data key file, a file header and a sealed record.
pub fn formats(data: &[u8]) {
    let text = pontoon_common::input::decode(data).unwrap_or_default();
    if let Ok(keys) = Keys::parse(&text) {
        assert_eq!(keys.ids()[0], keys.current().id());
    }

    let keys = Keys::parse(&"00".repeat(32)).expect("a valid key");
    if let Some(mut wrapped) = Wrapped::parse(&String::from_utf8_lossy(data)) {
        wrapped.key_id = keys.current().id();
        assert!(wrapped.open(Path::new(""), &keys).is_err());
    }

    let _ = file::check_value_in(data);
    assert_eq!(
        Opener::new(&DataKey([0; 32])).open(b"", &mut data.to_vec()),
        None
    );
}
