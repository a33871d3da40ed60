//! The released names under `pontoon::rdb`.

pub use pontoon_keyspace::compat::rdb::{Item, Reader, Record, Value, ValueRef};
pub use pontoon_keyspace::rdb::{
    Dialect, Error, KEY_METADATA, PRODUCER_STATE, Unsupported, VERSION, Writer, is_rdb,
};
pub mod crc64 {
    pub use pontoon_keyspace::rdb::crc64::extend;
}
pub mod decode {
    pub use pontoon_keyspace::compat::rdb::value;
    pub use pontoon_keyspace::rdb::decode::{module, module_aux};
}
pub mod encode {
    pub use pontoon_keyspace::compat::rdb::{body, body_as, kind, kind_as};
    pub use pontoon_keyspace::rdb::encode::put_list_nodes;
}
pub mod file {
    pub use pontoon_keyspace::compat::rdb::{Item, Key, Reader, Record};
    pub use pontoon_keyspace::rdb::file::{Unsupported, Writer, is_rdb};
}
pub mod hash {
    pub use pontoon_keyspace::rdb::hash::ExpiringForm;
}
pub mod input {
    pub use pontoon_keyspace::rdb::input::Input;
}
pub mod kind {
    pub use pontoon_keyspace::rdb::kind::{
        ARRAY, AUX, ENTERPRISE_RAM_LRU, EOF, EXPIRE_MS, EXPIRE_S, FREQ, FUNCTION, FUNCTION_OLD,
        HASH, HASH_EXPIRING, HASH_EXPIRING_OLD, HASH_LISTPACK, HASH_LISTPACK_EXPIRING,
        HASH_LISTPACK_EXPIRING_OLD, HASH_ZIPLIST, HASH_ZIPMAP, IDLE, KEY_METADATA, LIST,
        LIST_QUICKLIST, LIST_QUICKLIST_2, LIST_ZIPLIST, MODULE, MODULE_AUX, MODULE_OLD, RESIZE_DB,
        SELECT_DB, SET, SET_INTSET, SET_LISTPACK, SLOT_INFO, STREAM, STREAM_2, STREAM_3, STREAM_4,
        STREAM_5, STRING, VALKEY_HASH_EXPIRING, VALKEY_SLOT_IMPORT, ZSET, ZSET_2, ZSET_LISTPACK,
        ZSET_ZIPLIST,
    };
}
pub mod legacy {
    pub use pontoon_keyspace::rdb::legacy::{intset, put_intset, ziplist, zipmap};
}
pub mod listpack {
    pub use pontoon_keyspace::rdb::listpack::{Builder, Entries, entries};
}
pub mod lzf {
    pub use pontoon_keyspace::rdb::lzf::{compress, decompress};
}
pub mod output {
    pub use pontoon_keyspace::rdb::output::{put_int, put_len, put_plain, put_string};
}
pub mod payload {
    pub use pontoon_keyspace::compat::rdb::{
        Decoded, decode, encode, encode_as, read, read_opened,
    };
    pub use pontoon_keyspace::rdb::payload::{
        add_footer as seal, add_footer_as as seal_as, is_known, strip_footer as open_any,
        strip_known_footer as open,
    };
}
pub mod stream {
    pub use pontoon_keyspace::compat::rdb::{decode_stream as decode, encode_stream as encode};
    pub use pontoon_keyspace::rdb::stream::{encode_as, items, kind_as, put_nodes, put_tail};
}
