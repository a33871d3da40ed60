//! The released names under `pontoon::store`.

pub use pontoon_store::{
    Backend, Backend as Base, Cursor, Error, FatalHook, Options, Position, RESERVED, Reader, Rocks,
    RowOp, Store, WriteBatch as Rows, WriteBatch, WriteBuffer as Window, WriteBuffer,
};
pub mod backend {
    pub use pontoon_store::backend::{Backend, Directory, OnRow};
}
pub mod base {
    pub use pontoon_store::backend::{Backend, Backend as Base, Directory, OnRow};
}
pub mod limits {
    pub use pontoon_store::limits::{
        READER_OPEN_FILES_MAX, STORE_CACHE_BYTES, STORE_OPEN_FILES_MAX, STORE_RUNS_MAX,
    };
}
