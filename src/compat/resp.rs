//! The released names under `pontoon::resp`.

pub use pontoon_resp::{
    Deferred, Parser, Partial, Proto, ProtocolError, ReplyBuffer as Out, ReplyBuffer, Request,
    Skip, Span, Value, ValueError, parse_value, put_request, words,
};
pub mod glob {
    pub use pontoon_resp::glob::{is_literal, matches, matches_nocase};
}
pub mod limits {
    pub use pontoon_resp::limits::{
        REPLY_DEPTH_MAX, UNAUTHENTICATED_ARGS_MAX, UNAUTHENTICATED_BULK_LEN_MAX,
    };
}
pub mod number {
    pub use pontoon_resp::number::{
        LongDouble, Text, format_double, format_fixed, format_i64, format_significant, parse_bound,
        parse_f64, parse_i64, parse_u64,
    };
}
pub mod slot {
    pub use pontoon_resp::slot::{COUNT, of};
}
