//! The released names under `pontoon::keyspace`.

pub use pontoon_keyspace::compat::undo::Undo;
pub use pontoon_keyspace::compat::value::{Entry, Value};
pub use pontoon_keyspace::{
    Coll, Db, Diverged, Effects, Freed, Garbage, IMPORT, IMPORT_LEASE, Keyspace, Sequence, System,
    Undos,
};
pub mod apply {
    pub use pontoon_keyspace::apply::Diverged;
}
pub mod digest {
    pub use pontoon_keyspace::compat::value::{digest as key, resum, sum};
    pub use pontoon_keyspace::digest::{chunks, element, field_expiry, list_element, zset_element};
}
pub mod evict {
    pub use pontoon_keyspace::evict::{
        Policy, Settings, idle_seconds, initial_access as fresh, lfu_counter, lru_clock, touch,
    };
}
pub mod garbage {
    pub use pontoon_keyspace::lazyfree::{Freed, Garbage};
}
pub mod lazyfree {
    pub use pontoon_keyspace::lazyfree::{Freed, Garbage};
}
pub mod limits {
    pub use pontoon_keyspace::limits::{
        DUE_COUNT_BUCKETS_MAX, EVICT_REMEMBERED_MAX, EVICT_SAMPLES_MAX,
    };
}
pub mod load {
    pub use pontoon_keyspace::load::{Error, Part, Recorded, build};
}
pub mod mutation {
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
}
pub mod rdb {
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
            LIST_QUICKLIST, LIST_QUICKLIST_2, LIST_ZIPLIST, MODULE, MODULE_AUX, MODULE_OLD,
            RESIZE_DB, SELECT_DB, SET, SET_INTSET, SET_LISTPACK, SLOT_INFO, STREAM, STREAM_2,
            STREAM_3, STREAM_4, STREAM_5, STRING, VALKEY_HASH_EXPIRING, VALKEY_SLOT_IMPORT, ZSET,
            ZSET_2, ZSET_LISTPACK, ZSET_ZIPLIST,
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
}
pub mod rows {
    pub use pontoon_keyspace::compat::rows::{
        Kind, list_row, put_all, put_item, put_key, read_key,
    };
    pub use pontoon_keyspace::rows::{
        ELEMENT, KEY, SLOT, SYSTEM, delete_generations, delete_generations_before, delete_slot,
        element_row, expiry_generation, key_row, list_position, put_chunks, put_element,
        put_field_expiry, put_slot, read_field_expiry, system_row,
    };
}
pub mod rules {
    pub use pontoon_keyspace::rules::{Entries, Installed, Replacement, Rules};
}
pub mod sequence {
    pub use pontoon_keyspace::sequence::Sequence;
}
pub mod streams {
    pub use pontoon_keyspace::streams::{ENTRY, GROUP, Step, load_row};
}
pub mod system {
    pub use pontoon_keyspace::compat::system::Table;
    pub use pontoon_keyspace::system::System;
}
pub mod types {
    pub use pontoon_keyspace::types::{
        Hash, INLINE_MAX, Keyed, Limits, List, Place, Seed, Set, Shift, Small, Str, Stream, Table,
        View, ZSet, alloc_size,
    };
    pub mod bytes {
        pub use pontoon_keyspace::types::bytes::{INLINE_MAX, Small};
    }
    pub mod chunked {
        pub use pontoon_keyspace::types::chunked::Chunked;
    }
    pub mod hash {
        pub use pontoon_keyspace::types::hash::Hash;
    }
    pub mod hash_table {
        pub use pontoon_keyspace::types::hash_table::{
            Keyed, PARTS, Place, Table, below, position,
        };
    }
    pub mod intset {
        pub use pontoon_keyspace::types::intset::IntSet;
    }
    pub mod limits {
        pub use pontoon_keyspace::types::limits::Limits;
    }
    pub mod list {
        pub use pontoon_keyspace::types::list::{Iter, IterBack, List, Shift};
    }
    pub mod seed {
        pub use pontoon_keyspace::types::seed::Seed;
    }
    pub mod set {
        pub use pontoon_keyspace::types::set::Set;
    }
    pub mod size {
        pub use pontoon_keyspace::types::size::{
            alloc_size, reserve_class, shrink_class, vec_bytes,
        };
    }
    pub mod stream {
        pub use pontoon_keyspace::types::stream::{
            Bound, Consumer, Group, Header, Id, Pending, Stream,
        };
    }
    pub mod string {
        pub use pontoon_keyspace::types::string::Str;
    }
    pub mod view {
        pub use pontoon_keyspace::types::view::{IntText, View, parse_int};
    }
    pub mod zset {
        pub use pontoon_keyspace::types::zset::{Range, ZSet, order};
    }
}
pub mod undo {
    pub use pontoon_keyspace::compat::undo::Undo;
    pub use pontoon_keyspace::undo::{Key, Undos};
}
pub mod value {
    pub use pontoon_keyspace::compat::value::{Entry, Value};
    pub use pontoon_keyspace::value::{Coll, STR_ROW_MAX};
}
