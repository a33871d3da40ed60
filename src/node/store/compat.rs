//! Items that exist only because a past release exported them. Product code must not use them.

use crate::Position;

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Position {
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        Position::try_from(bytes).map_err(|error| error.to_string())
    }
}
