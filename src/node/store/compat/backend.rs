//! The released backend traits, and adapters to and from the current ones, which document them.

use std::path::Path;
use std::sync::Arc;

use super::backend as released;
use crate::backend::{self as current, OnRow};
use crate::point_reads::{Tuning, end_of_prefix};
use crate::{Error, Position, Rocks, WriteBuffer};

pub trait Backend: Send + Sync + 'static {
    fn create(&self, dir: &Path) -> Result<(), Error>;
    fn open(&self, dir: &Path) -> Result<(Arc<dyn Directory>, Option<Position>), Error>;
    fn open_for_point_reads(
        &self,
        dir: &Path,
        _tuning: Tuning,
    ) -> Result<(Arc<dyn Directory>, Option<Position>), Error> {
        self.open(dir)
    }
    fn position(&self, dir: &Path) -> Result<Position, Error>;
    fn verify(&self, dir: &Path) -> Result<Position, Error>;
}

pub trait Directory: Send + Sync {
    fn dir(&self) -> &Path;
    fn write(&self, window: &WriteBuffer, at: &Position, rest: &dyn Fn()) -> Result<(), Error>;
    fn checkpoint(&self, to: &Path) -> Result<(), Error>;
    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> Result<(), Error>;
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let mut found = None;
        self.scan(key, Some(&[key, &[0]].concat()), &mut |_, value| {
            found = Some(value.to_vec());
            Ok(true)
        })?;
        Ok(found)
    }
    fn scan_prefixes(
        &self,
        first: &[u8],
        last: &[u8],
        on_row: &mut OnRow<'_>,
    ) -> Result<(), Error> {
        self.scan(first, end_of_prefix(last).as_deref(), on_row)
    }
    fn is_tuned_for_point_reads(&self) -> bool {
        true
    }
    fn cuts(&self) -> Result<Vec<Vec<u8>>, Error>;
    fn cuts_of_prefix(&self, _prefix: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
        self.cuts()
    }
    fn runs(&self) -> u64;
    fn is_behind(&self) -> bool {
        self.runs() >= crate::limits::STORE_RUNS_MAX
    }
    fn disk_bytes(&self) -> u64;
    fn worth_merging(&self, data: u64) -> bool;
    fn merge_all(&self);
    fn hold_merges(&self, _held: bool) {}
    fn lacked_room(&self) -> bool {
        false
    }
    fn health(&self) -> Result<(), Error>;
    fn cancel(&self);
}

struct Adapter<T: ?Sized>(Arc<T>);

type Opened<T> = Result<(Arc<T>, Option<Position>), Error>;

/// Defines the function `$name`, which converts a backend of one module to that of the other.
macro_rules! adapter {
    ($name:ident: $from:ident => $to:ident) => {
        pub fn $name(backend: Arc<dyn $from::Backend>) -> Arc<dyn $to::Backend> {
            Arc::new(Adapter(backend))
        }

        impl $to::Backend for Adapter<dyn $from::Backend> {
            fn create(&self, dir: &Path) -> Result<(), Error> {
                self.0.create(dir)
            }
            fn open(&self, dir: &Path) -> Opened<dyn $to::Directory> {
                let (opened, position) = self.0.open(dir)?;
                Ok((Arc::new(Adapter(opened)), position))
            }
            fn open_for_point_reads(
                &self,
                dir: &Path,
                tuning: Tuning,
            ) -> Opened<dyn $to::Directory> {
                let (opened, position) = self.0.open_for_point_reads(dir, tuning)?;
                Ok((Arc::new(Adapter(opened)), position))
            }
            fn position(&self, dir: &Path) -> Result<Position, Error> {
                self.0.position(dir)
            }
            fn verify(&self, dir: &Path) -> Result<Position, Error> {
                self.0.verify(dir)
            }
        }

        impl $to::Directory for Adapter<dyn $from::Directory> {
            fn dir(&self) -> &Path {
                self.0.dir()
            }
            fn write(
                &self,
                window: &WriteBuffer,
                at: &Position,
                rest: &dyn Fn(),
            ) -> Result<(), Error> {
                self.0.write(window, at, rest)
            }
            fn checkpoint(&self, to: &Path) -> Result<(), Error> {
                self.0.checkpoint(to)
            }
            fn scan(
                &self,
                from: &[u8],
                to: Option<&[u8]>,
                on_row: &mut OnRow<'_>,
            ) -> Result<(), Error> {
                self.0.scan(from, to, on_row)
            }
            fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
                self.0.get(key)
            }
            fn scan_prefixes(
                &self,
                first: &[u8],
                last: &[u8],
                on_row: &mut OnRow<'_>,
            ) -> Result<(), Error> {
                self.0.scan_prefixes(first, last, on_row)
            }
            fn is_tuned_for_point_reads(&self) -> bool {
                self.0.is_tuned_for_point_reads()
            }
            fn cuts(&self) -> Result<Vec<Vec<u8>>, Error> {
                self.0.cuts()
            }
            fn cuts_of_prefix(&self, prefix: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
                self.0.cuts_of_prefix(prefix)
            }
            fn runs(&self) -> u64 {
                self.0.runs()
            }
            fn is_behind(&self) -> bool {
                self.0.is_behind()
            }
            fn disk_bytes(&self) -> u64 {
                self.0.disk_bytes()
            }
            fn worth_merging(&self, data: u64) -> bool {
                self.0.worth_merging(data)
            }
            fn merge_all(&self) {
                self.0.merge_all()
            }
            fn hold_merges(&self, held: bool) {
                self.0.hold_merges(held)
            }
            fn lacked_room(&self) -> bool {
                self.0.lacked_room()
            }
            fn health(&self) -> Result<(), Error> {
                self.0.health()
            }
            fn cancel(&self) {
                self.0.cancel()
            }
        }
    };
}

adapter!(to_current: released => current);
adapter!(to_released: current => released);

impl Backend for Rocks {
    fn create(&self, dir: &Path) -> Result<(), Error> {
        current::Backend::create(self, dir)
    }
    fn open(&self, dir: &Path) -> Opened<dyn Directory> {
        to_released(Arc::new(Rocks)).open(dir)
    }
    fn open_for_point_reads(&self, dir: &Path, tuning: Tuning) -> Opened<dyn Directory> {
        to_released(Arc::new(Rocks)).open_for_point_reads(dir, tuning)
    }
    fn position(&self, dir: &Path) -> Result<Position, Error> {
        current::Backend::position(self, dir)
    }
    fn verify(&self, dir: &Path) -> Result<Position, Error> {
        current::Backend::verify(self, dir)
    }
}
