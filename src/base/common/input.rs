//! Lenient parsers for user input. They accept any letter case, units, stray spaces, and the text
//! encodings that editors on Windows write.
//!
//! - A number without a unit is taken to be in the setting's own unit.
//! - Ambiguous input is refused. An error names the value and the fix, and never quotes the
//!   contents of a file.
//! - Redis commands do not use this module; their syntax and errors are Redis's.

mod quantity;
mod text;
mod timestamp;
mod words;

pub use quantity::{
    BYTE, MIB, MILLISECOND, MINUTE, SECOND, days, duration, mebibytes, milliseconds, number,
    seconds, size,
};
pub use text::{decode, line_at, read_password, read_text, read_token, trim, trim_path};
pub use timestamp::{Moment, Zone, hour, time};
pub use words::{WEEKDAYS, choice, find, list, same, switch, weekday};
