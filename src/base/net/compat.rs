//! Items that exist only because a past release exported them. Product code must not use them.

use crate::allowlist::{Allow, ParseError};

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Allow {
    pub fn parse(text: &str) -> Result<Allow, String> {
        text.parse().map_err(|error: ParseError| error.to_string())
    }
}
