//! The memory budget of a node process: the memory size of the service's plan, plus
//! [`OVERHEAD_MIB`].
//!
//! Code that is about to allocate a megabyte or more for a client checks the budget first. The
//! check uses the process's measured resident memory, so it includes fragmentation, RocksDB and
//! Lua. The kernel's buffers for connections reduce the budget ([`sockets`]). The budget is global
//! because these measurements and the allocator are. It is unlimited until [`set_plan`] is called,
//! so unit tests and the simulation never depend on a measurement.
//!
//! Invariant: a reservation is granted only if resident memory plus all reservations stays `MARGIN`
//! below the process's memory limit (the *ceiling*). Small allocations do not check the budget: the
//! margin absorbs them, and [`pressure`] monitors it. Commands that free memory may exceed the plan
//! ([`Freeing`]), and a drop-in server may load its data into the margin ([`Loading`]).

mod cgroup;
mod jemalloc;
pub mod loan;
mod machine;
pub mod pressure;
pub mod sockets;

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;

use super::limits::TURN_LEN_MAX;

pub use jemalloc::{purge, thread_totals};

const MIB: usize = 1 << 20;

/// The memory that a node may use in addition to its plan's memory size, in MiB. The memory limit
/// of the node's container is the sum of the two.
pub const OVERHEAD_MIB: u64 = 128;
/// A request, transaction or reply may grow by this many bytes between two checks of the budget.
pub const STEP: usize = MIB;
/// The safety margin below the process's memory limit, in bytes. It is never granted to a
/// reservation, so that it can absorb small allocations that do not check the budget.
const MARGIN: usize = 32 * MIB;
/// Number of extra bytes that must stay free for a reservation to be granted while other
/// reservations exist. This memory is kept for transactions and replies, which cannot wait for
/// memory.
const UNRESERVED: usize = 32 * MIB;
/// With fewer free bytes than this, [`relieve`] returns the allocator's unused pages to the system.
const PURGE_THRESHOLD: usize = 64 * MIB;
/// The lower bound of [`pending_bytes_max`] on small plans, in bytes.
const TURN_LEN_MIN: usize = 4 * MIB;
/// jemalloc serves allocations of this size and above from an arena of their own.
const HUGE_ALLOCATION: usize = 8 * MIB;

struct Plan {
    bytes: usize,
    ceiling: usize,
    statm: File,
}

static PLAN: OnceLock<Plan> = OnceLock::new();
/// Whether the budget is disabled, because `maxmemory` is set to 0 or to more than the plan's
/// memory.
static LIFTED: AtomicBool = AtomicBool::new(false);
/// See [`set_host_limit`].
static IS_HOST_LIMIT: AtomicBool = AtomicBool::new(false);
/// The resident size of this process, in bytes, at which its cgroup would reach its memory limit
/// and the kernel would throttle or kill a process.
static CGROUP_CEILING: AtomicUsize = AtomicUsize::new(usize::MAX);
/// The total number of bytes in all [`Reservation`]s.
static RESERVED: AtomicUsize = AtomicUsize::new(0);
/// The number of bytes in `RESERVED` that belong to [`StoreReservation`]s.
static STORE_RESERVED: AtomicUsize = AtomicUsize::new(0);
/// The free bytes measured by the last [`relieve`].
static LAST_FREE: AtomicUsize = AtomicUsize::new(usize::MAX);

thread_local! {
    /// The part of `RESERVED` that belongs to the request that this thread is executing.
    static CREDIT: Cell<usize> = const { Cell::new(0) };
    /// The number of bytes in `CREDIT` that the running request has not yet used through [`draw`].
    static UNDRAWN: Cell<usize> = const { Cell::new(0) };
    /// Whether this thread is executing a command that frees memory.
    static FREEING: Cell<bool> = const { Cell::new(false) };
    /// See [`Loading`].
    static LOADING: Cell<bool> = const { Cell::new(false) };
}

/// Enables the memory budget, and sets it to `memory_mib` plus [`OVERHEAD_MIB`]. Only the first
/// call has an effect.
pub fn set_plan(memory_mib: u64) {
    let statm = match File::open("/proc/self/statm") {
        Ok(file) => file,
        Err(error) => {
            tracing::warn!(%error, "cannot open /proc/self/statm; large requests are not limited");
            return;
        }
    };

    let in_bytes = |mib: u64| usize::try_from(mib << 20).unwrap_or(usize::MAX);
    let bytes = in_bytes(memory_mib);
    let ceiling = in_bytes(memory_mib + OVERHEAD_MIB);
    let _ = PLAN.set(Plan {
        bytes,
        ceiling,
        statm,
    });

    pressure::read_cgroups();
    jemalloc::release_huge_allocations_at_once();
}

/// Like [`set_plan`], for a process whose size is that of its cgroup or its machine. No `maxmemory`
/// disables this budget, and the memory that other processes use on the machine reduces it.
pub fn set_host_limit(memory_mib: u64) {
    IS_HOST_LIMIT.store(true, Relaxed);
    set_plan(memory_mib);
}

/// Disables the budget if `maxmemory` is 0 or exceeds the plan's memory, and enables it otherwise.
pub fn follow_maxmemory(maxmemory: u64) {
    if let Some(plan) = PLAN.get().filter(|_| !IS_HOST_LIMIT.load(Relaxed)) {
        LIFTED.store(maxmemory == 0 || maxmemory > plan.bytes as u64, Relaxed);
    }
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in bytes.
pub fn cgroup_limit() -> Option<u64> {
    let cgroups = cgroup::Cgroup::of_this_process();
    cgroups.iter().map(|cgroup| cgroup.limit as u64).min()
}

/// Whether [`set_plan`] was called.
pub fn is_planned() -> bool {
    PLAN.get().is_some()
}

#[inline]
fn plan() -> Option<&'static Plan> {
    PLAN.get().filter(|_| !LIFTED.load(Relaxed))
}

/// Returns a quarter of the plan's memory in bytes, or `None` if no budget applies. It limits the
/// size of one request, and the total size of all subscriptions and watched keys.
pub fn quarter_of_plan() -> Option<usize> {
    share_of_plan(4)
}

/// Returns the plan's memory in bytes divided by `divisor`, or `None` if no budget applies.
pub fn share_of_plan(divisor: usize) -> Option<usize> {
    plan().map(|plan| plan.bytes / divisor)
}

/// Returns the maximum bytes of changes that may be executed but not yet proposed to the log. Above
/// it, requests wait. It is 1/32 of the plan's memory, within fixed bounds.
pub fn pending_bytes_max() -> usize {
    let limit_for = |plan: &Plan| (plan.bytes / 32).clamp(TURN_LEN_MIN, TURN_LEN_MAX);
    PLAN.get().map_or(TURN_LEN_MAX, limit_for)
}

impl Plan {
    /// Measures the resident bytes of this process, excluding mapped files, which the kernel can
    /// reclaim.
    fn resident(&self) -> usize {
        let mut text = [0; 128];
        let len = self.statm.read_at(&mut text, 0).unwrap_or(0);
        let bytes = anonymous_pages(&text[..len]).unwrap_or(0) * rustix::param::page_size();
        pressure::RESIDENT.store(bytes, Relaxed);
        bytes
    }

    /// Returns the limit on this process's resident bytes: what its sockets leave of the plan's
    /// limit, or the memory available to the process in its cgroup if that is less.
    fn ceiling(&self) -> usize {
        let sockets = sockets::queued().saturating_sub(sockets::ALLOWANCE);
        let ceiling = self.ceiling.saturating_sub(sockets);
        ceiling.min(CGROUP_CEILING.load(Relaxed))
    }

    /// Returns the number of bytes that can still be granted. The caller's own reservation of `own`
    /// bytes counts as free.
    fn free(&self, own: usize) -> usize {
        self.free_below(self.ceiling().saturating_sub(MARGIN), own)
    }

    fn free_below(&self, limit: usize, own: usize) -> usize {
        let others = RESERVED.load(Relaxed).saturating_sub(own);
        limit.saturating_sub(self.resident() + others)
    }

    fn fits(&self, bytes: usize, own: usize) -> bool {
        let limit = if LOADING.get() {
            self.ceiling().saturating_sub(STEP)
        } else if FREEING.get() {
            // A command that frees memory may use nearly all of the cgroup's memory, but at most
            // four times the plan's limit. That cap stops a script that sets expiry times in an
            // endless loop.
            let survivable = CGROUP_CEILING
                .load(Relaxed)
                .saturating_sub(pressure::CRITICAL);
            survivable.min(self.ceiling.saturating_mul(4))
        } else {
            self.ceiling().saturating_sub(MARGIN)
        };

        let fits = bytes <= self.free_below(limit, own) || {
            let _ = purge();
            bytes <= self.free_below(limit, own)
        };
        if !fits {
            loan::recall();
        }
        fits
    }
}

/// Resident pages minus shared pages, the second and third fields of `/proc/self/statm`.
fn anonymous_pages(statm: &[u8]) -> Option<usize> {
    let mut fields = str::from_utf8(statm).ok()?.split(' ').skip(1);
    let mut next = || fields.next()?.parse::<usize>().ok();
    next()?.checked_sub(next()?)
}

/// Whether the memory budget allows allocating `bytes` now. The check measures resident memory,
/// which costs a system call.
pub fn fits(bytes: usize) -> bool {
    plan().is_none_or(|plan| plan.fits(bytes, CREDIT.get()))
}

/// Whether `bytes` of data would fit the budget if all of it were resident. The zeros with which a
/// value is padded are not resident until they are used, so [`fits`] does not see them.
pub fn could_hold(bytes: usize) -> bool {
    plan().is_none_or(|plan| bytes <= plan.ceiling().saturating_sub(MARGIN))
}

/// Deducts `bytes` from the running request's reservation, and returns whether the reservation
/// covered them. This keeps a request that has already waited for its memory from being refused
/// because other memory has grown since.
pub fn draw(bytes: usize) -> bool {
    let undrawn = UNDRAWN.get();
    UNDRAWN.set(undrawn.saturating_sub(bytes));
    bytes <= undrawn
}

/// Like [`fits`], for a command's temporary buffers. Fewer than [`STEP`] bytes are always allowed,
/// without a measurement.
pub fn fits_scratch(bytes: usize) -> bool {
    bytes < STEP || fits(bytes)
}

/// Returns whether growth from `before` to `after` bytes crosses a multiple of [`STEP`], in which
/// case the caller must check the budget again.
pub fn crosses_step(before: usize, after: usize) -> bool {
    before / STEP != after / STEP
}

/// Releases the allocator's unused pages if memory is low. Returns the number of bytes that must
/// still be freed to bring the process [`pressure::CRITICAL`] bytes below its memory limit.
pub fn relieve() -> usize {
    let Some(plan) = plan() else {
        LAST_FREE.store(usize::MAX, Relaxed);
        return 0;
    };
    if plan.free(0) < PURGE_THRESHOLD {
        let _ = purge();
    }
    LAST_FREE.store(plan.free(0), Relaxed);
    (plan.resident() + pressure::CRITICAL).saturating_sub(plan.ceiling())
}

/// Returns the free bytes of the budget as measured by the last call of [`relieve`]. Unlike
/// [`fits`], it needs no system call.
pub fn recently_free() -> usize {
    LAST_FREE.load(Relaxed)
}

/// A guard that marks this thread as running a command that frees memory, such as DEL. The
/// command's request, log entry and reply may exceed the memory budget. They may not exceed the
/// cgroup's limit, at which the kernel would kill the node.
pub struct Freeing {
    was_freeing: bool,
}

impl Freeing {
    #[inline]
    pub fn begin() -> Freeing {
        Freeing {
            was_freeing: FREEING.replace(true),
        }
    }
}

impl Drop for Freeing {
    #[inline]
    fn drop(&mut self) {
        FREEING.set(self.was_freeing);
    }
}

/// A guard that lets this thread load data into the margin of a [host's limit](set_host_limit).
/// Small writes can fill half of that margin, and such a server must still be able to restart.
pub struct Loading {
    was_loading: bool,
}

impl Loading {
    pub fn begin() -> Loading {
        Loading {
            was_loading: LOADING.replace(IS_HOST_LIMIT.load(Relaxed)),
        }
    }
}

impl Drop for Loading {
    fn drop(&mut self) {
        LOADING.set(self.was_loading);
    }
}

/// Memory that is reserved for a request but not yet allocated. Dropping it releases the
/// reservation.
#[derive(Debug, Default)]
pub struct Reservation(usize);

impl Reservation {
    /// Resizes the reservation to `bytes` if the budget allows it. Returns whether it did.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        // Hold a lock across the check and the resize, so that two requests cannot both be granted
        // the same free bytes.
        static GRANTING: Mutex<()> = Mutex::new(());
        let _granting = GRANTING.lock();
        let needed = bytes + if self.has_rivals() { UNRESERVED } else { 0 };
        let fits = bytes <= self.0 || plan().is_none_or(|plan| plan.fits(needed, self.0));
        if fits {
            self.resize(bytes);
        }
        fits
    }

    /// Shrinks the reservation by `bytes` that have now been allocated, and therefore count as
    /// resident memory instead.
    pub fn spend(&mut self, bytes: usize) {
        self.resize(self.0.saturating_sub(bytes));
    }

    /// Resizes the reservation to `bytes` without checking the budget.
    pub fn resize(&mut self, bytes: usize) {
        if bytes != self.0 {
            // When the reservation shrinks, the difference wraps around and the addition subtracts
            // it.
            RESERVED.fetch_add(bytes.wrapping_sub(self.0), Relaxed);
            self.0 = bytes;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }

    /// Whether another request or the store also holds a reservation.
    pub fn has_rivals(&self) -> bool {
        RESERVED.load(Relaxed) > self.0
    }

    /// Lets [`fits`] and [`draw`] on this thread use the reserved bytes, until the returned guard
    /// is dropped.
    pub fn credit(&self) -> Credit {
        CREDIT.set(self.0);
        UNDRAWN.set(self.0);
        Credit(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// The store's reservation for large rows that it is about to write or merge.
#[derive(Debug, Default)]
pub struct StoreReservation(Reservation);

impl StoreReservation {
    pub fn resize(&mut self, bytes: usize) {
        if bytes != self.0.0 {
            STORE_RESERVED.fetch_add(bytes.wrapping_sub(self.0.0), Relaxed);
            self.0.resize(bytes);
        }
    }
}

impl Drop for StoreReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Whether the store has a large reservation or borrowed memory, which it will release by itself
/// when it finishes writing or merging.
pub fn store_is_busy() -> bool {
    STORE_RESERVED.load(Relaxed) >= MARGIN / 2 || loan::is_outstanding()
}

/// See [`Reservation::credit`].
pub struct Credit(());

impl Drop for Credit {
    fn drop(&mut self) {
        CREDIT.set(0);
        UNDRAWN.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_files_do_not_count_as_resident() {
        assert_eq!(anonymous_pages(b"9000 700 200 50 0 800 0\n"), Some(500));
        assert_eq!(anonymous_pages(b""), None);
    }

    #[test]
    fn the_margin_and_resident_memory_are_never_granted() {
        let plan = Plan {
            bytes: 1 << 40,
            ceiling: 1 << 40,
            statm: File::open("/proc/self/statm").unwrap(),
        };
        assert!(plan.resident() > 0);
        assert!(plan.fits(1 << 39, 0));
        assert!(!plan.fits(plan.ceiling - MARGIN, usize::MAX));

        let freeing = Freeing::begin();
        assert!(plan.fits(plan.ceiling, 0));
        drop(freeing);
        assert!(!plan.fits(plan.ceiling, 0));
    }
}
