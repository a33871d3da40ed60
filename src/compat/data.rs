//! The released names under `pontoon::data`.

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
    pub use pontoon_keyspace::types::hash_table::{Keyed, PARTS, Place, Table, below, position};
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
    pub use pontoon_keyspace::types::size::{alloc_size, reserve_class, shrink_class, vec_bytes};
}
pub mod stream {
    pub use pontoon_keyspace::types::stream::{
        Bound, Consumer, Group, Header, Id, Pending, Stream,
    };
}
pub mod string {
    pub use pontoon_keyspace::types::string::Str;
}
pub mod table {
    pub use pontoon_keyspace::types::hash_table::{Keyed, PARTS, Place, Table, below, position};
}
pub mod view {
    pub use pontoon_keyspace::types::view::{IntText, View, parse_int};
}
pub mod zset {
    pub use pontoon_keyspace::types::zset::{Range, ZSet, order};
}
