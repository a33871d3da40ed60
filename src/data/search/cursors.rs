//! The cursors of one node, which hold the unread rows of aggregations, and FT.CURSOR.
//!
//! Invariants: a cursor's rows are computed at once, so they all show one state of the data. A
//! cursor belongs to one index, and reading it needs the same access as a search.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pontoon_module::{Args, Error, command};
use pontoon_resp::number::parse_u64;
use pontoon_resp::slot::SHARDS_MAX;
use pontoon_resp::{Proto, ReplyBuffer};

use crate::arguments::{self, Arguments};
use crate::commands::{Command, check_access, split, write_frame};
use crate::limits::{self, CLUSTER_VERSION_OF_ADDITIONS, CURSOR_IDLE_MAX, CURSORS_MAX};
use crate::{Catalog, Host};

const NOT_FOUND: Error = Error::new(
    "Cursor not found: it was read to its end, was idle for too long, or is on another node",
);
const DEFAULT_COUNT: usize = 1000;
/// Ids fit in the integers of JavaScript and Lua.
const ID_BITS: u32 = 52;
/// An id is odd, and the bits above its lowest one name the shard that has the cursor.
const SHARD_MASK: u64 = (SHARDS_MAX as u64 - 1) << 1;

/// The shard that has the cursor in the arguments of FT.CURSOR.
pub fn shard_of_cursor(args: Args<'_>) -> Option<u16> {
    let id = parse_u64(args.get(3)?)?;
    Some(((id & SHARD_MASK) >> 1) as u16)
}

/// The options of WITHCURSOR.
#[derive(Clone, Copy)]
pub(crate) struct CursorOptions {
    count: usize,
    idle_limit: Duration,
}

impl CursorOptions {
    pub(crate) fn parse(args: &mut Arguments<'_>) -> Result<CursorOptions, Error> {
        let mut options = CursorOptions {
            count: DEFAULT_COUNT,
            idle_limit: CURSOR_IDLE_MAX,
        };
        loop {
            if args.accept("COUNT") {
                options.count = args.integer("COUNT", 1..=u32::MAX as usize)?;
            } else if args.accept("MAXIDLE") {
                let millis = args.integer("MAXIDLE", 1..=usize::MAX)? as u64;
                options.idle_limit = Duration::from_millis(millis).min(CURSOR_IDLE_MAX);
            } else {
                return Ok(options);
            }
        }
    }
}

pub(crate) struct Cursor {
    index_id: u64,
    options: CursorOptions,
    total: usize,
    /// The rows, encoded for a reply.
    proto: Proto,
    rows: Box<[u8]>,
    /// The offset of each row in `rows`, and the end of the last one.
    offsets: Box<[usize]>,
    next_row: usize,
    used_at: Instant,
}

impl Cursor {
    pub(crate) fn new(
        index_id: u64,
        options: CursorOptions,
        total: usize,
        rows: &ReplyBuffer,
        offsets: Vec<usize>,
    ) -> Cursor {
        Cursor {
            index_id,
            options,
            total,
            proto: rows.proto(),
            rows: rows.as_slice().into(),
            offsets: offsets.into(),
            next_row: 0,
            used_at: Instant::now(),
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Cursor>() + self.rows.len() + size_of_val(&*self.offsets)
    }

    fn unread(&self) -> usize {
        self.offsets.len() - 1 - self.next_row
    }

    /// Writes the next rows, and the id with which to read on, or 0 after the last row.
    fn read(&mut self, id: u64, host: &dyn Host, out: &mut ReplyBuffer) -> Result<(), Error> {
        let count = self.options.count.min(self.unread());
        let rows = &self.rows[self.offsets[self.next_row]..self.offsets[self.next_row + count]];
        host.scratch_check()(rows.len())?;

        out.array(2);
        write_frame(out, self.total, count, 1, |out| {
            out.raw(rows);
            Ok(())
        })?;
        self.next_row += count;
        self.used_at = Instant::now();
        out.int(if self.unread() > 0 { id as i64 } else { 0 });
        Ok(())
    }
}

#[derive(Default)]
pub struct Cursors(Mutex<BTreeMap<u64, Cursor>>);

impl Cursors {
    /// The number of cursors and their memory.
    pub fn usage(&self) -> (usize, usize) {
        let cursors = self.0.lock();
        (cursors.len(), cursors.values().map(Cursor::bytes).sum())
    }

    /// Closes the cursors that have been idle for too long.
    pub fn expire(&self, now: Instant) {
        let is_fresh = |cursor: &Cursor| now < cursor.used_at + cursor.options.idle_limit;
        self.0.lock().retain(|_, cursor| is_fresh(cursor));
    }

    /// Closes the cursors of dropped indexes. `catalogs` are those of all databases.
    pub fn close_orphans<'a>(&self, catalogs: impl Iterator<Item = &'a Catalog>) {
        let mut cursors = self.0.lock();
        if !cursors.is_empty() {
            let entries = catalogs.flat_map(|catalog| &catalog.indexes);
            let ids: BTreeSet<u64> = entries.map(|entry| entry.id).collect();
            cursors.retain(|_, cursor| ids.contains(&cursor.index_id));
        }
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }

    /// Writes a cursor's first rows, and keeps it if it has more.
    pub(crate) fn open(
        &self,
        mut cursor: Cursor,
        shard: u16,
        host: &dyn Host,
        out: &mut ReplyBuffer,
    ) -> Result<(), Error> {
        // A random id keeps a client from reading another's cursor after a failover.
        let random = RandomState::new().hash_one(0) >> (u64::BITS - ID_BITS);
        let id = random & !SHARD_MASK | u64::from(shard) << 1 | 1;
        cursor.read(id, host, out)?;
        if cursor.unread() == 0 {
            return Ok(());
        }

        self.expire(Instant::now());
        let mut cursors = self.0.lock();
        let bytes = cursor.bytes() + cursors.values().map(Cursor::bytes).sum::<usize>();
        limits::check(cursors.len() + 1, CURSORS_MAX, "open cursors")
            .and_then(|()| limits::check(bytes, host.cursor_bytes_max(), "bytes in open cursors"))
            .map_err(|error| {
                Error::text(format!(
                    "{error}; load fewer fields, or close cursors with FT.CURSOR DEL"
                ))
            })?;
        cursors.insert(id, cursor);
        Ok(())
    }
}

// A transaction or script can be rolled back and run again, which would skip rows.
pub(crate) const FT_CURSOR: Command = command! {
    name: "ft.cursor",
    summary: "Returns the next rows of an aggregation, or closes its cursor.",
    arguments: "(READ | DEL) index:string cursor:integer [COUNT count]",
    arity: -4,
    since: "8.0.0",
    cluster_version: CLUSTER_VERSION_OF_ADDITIONS,
    flags: READONLY | NOSCRIPT | NO_MULTI,
    run: cursor,
};

fn cursor(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let ([action, name, id], mut options) = split("ft.cursor", args)?;
    let (_, reads) = arguments::choice("FT.CURSOR", action, &[("READ", true), ("DEL", false)])?;
    let id = arguments::integer("the cursor", id, 0..=usize::MAX)? as u64;
    let count = (reads && options.accept("COUNT"))
        .then(|| options.integer("COUNT", 0..=u32::MAX as usize))
        .transpose()?;
    options.finish()?;

    let entry = catalog.find_mut(name)?;
    check_access(host, &entry.schema, false)?;
    entry.mark_used();

    host.cursors().expire(Instant::now());
    let mut cursors = host.cursors().0.lock();
    let cursor = cursors
        .get_mut(&id)
        .filter(|cursor| cursor.index_id == entry.id);
    let cursor = cursor.ok_or(NOT_FOUND)?;
    if !reads {
        cursors.remove(&id);
        out.ok();
        return Ok(());
    }

    if cursor.proto != out.proto() {
        return Err(Error::new(
            "ERR read the cursor with the protocol version that opened it; see HELLO",
        ));
    }
    if let Some(count @ 1..) = count {
        cursor.options.count = count;
    }
    cursor.read(id, host, out)?;
    if cursor.unread() == 0 {
        cursors.remove(&id);
    }
    Ok(())
}
