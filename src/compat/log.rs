//! The released names under `pontoon::log`.

pub use pontoon_common::disk_space::{DiskSpace as SpaceNow, Space};
pub use pontoon_wal::compat::Log;
pub use pontoon_wal::{
    DiskSpace, Done, Entry, Error, Fatal, Id, KIND_BLANK, KIND_MEMBERSHIP, KIND_NORMAL, Options,
    Stats,
};
pub mod disk {
    pub use pontoon_wal::disk::{Disk, Os, Quota, Quota as Share};
}
pub mod limits {
    pub use pontoon_wal::limits::{
        LOG_CACHE_LEN, LOG_FIRST_SEGMENT_LEN, LOG_QUEUE_LEN, LOG_SPACE_CHECK_LEN as LOG_LOOK_LEN,
        LOG_VOTE_LEN, LOG_WRITE_LEN,
    };
}
pub mod record {
    pub use pontoon_wal::record::{
        ALIGN, Found, HEAD, Head, Kind, SECTOR, apply_mask, body_max, decode_head as head, encode,
        has_valid_checksum as is_whole, header_offset as place, is_torn, is_zero,
        stored_len as total,
    };
}
