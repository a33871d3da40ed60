//! The released names under `pontoon::mutation`.

pub use pontoon_keyspace::compat::mutation::Mutation;
pub use pontoon_keyspace::mutation::{Entry, Header};
pub mod codec {
    pub use pontoon_keyspace::compat::mutation::Reader;
    pub use pontoon_keyspace::mutation::codec::{
        Error, PIECE_LEN_MAX, Piece, Writer, get_bytes, get_id, get_option, get_u64, put_bytes,
        put_id, put_option, put_u64,
    };
}
pub mod entry {
    pub use pontoon_keyspace::mutation::entry::{
        Entry, Error, Header, decode, encode_batch, encode_open, encode_shift, time_in,
    };
}
pub mod version {
    pub use pontoon_keyspace::mutation::version::{
        FIELD_EXPIRY, NAME, TooOld, UNOWNED_PENDING, check, entry, of_entry, supported as known,
    };
}
