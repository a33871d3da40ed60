//! The released names under `pontoon::store`.

pub use pontoon_store::compat::backend::{Backend, Backend as Base};
pub use pontoon_store::compat::{Options, Store};
pub use pontoon_store::{
    Cursor, Error, FatalHook, Position, RESERVED, Reader, Rocks, RowOp, WriteBatch as Rows,
    WriteBatch, WriteBuffer as Window, WriteBuffer,
};
pub mod backend {
    pub use pontoon_store::backend::OnRow;
    pub use pontoon_store::compat::backend::{Backend, Directory};
}
pub mod base {
    pub use pontoon_store::backend::OnRow;
    pub use pontoon_store::compat::backend::{Backend, Backend as Base, Directory};
}
pub mod limits {
    pub use pontoon_store::limits::{
        READER_OPEN_FILES_MAX, STORE_CACHE_BYTES, STORE_OPEN_FILES_MAX, STORE_RUNS_MAX,
    };
}
