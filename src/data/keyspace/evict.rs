//! Chooses the key to evict: by sampled LRU, LRM or LFU as in Redis, by S3-FIFO, TTL or chance.
//!
//! Each key has a 32-bit *access word*, which records how recently or how often it was used. Access
//! words are not replicated through the log. A standby does not evict, but it updates the words for
//! the writes that it applies, and learns of the primary's reads through the `hints` module. The
//! `estimator` module predicts the hit ratio at half and at twice maxmemory.
//!
//! Under LRU, the access word is the time of the last access in seconds (24 bits). Under LFU, it is
//! that time in minutes (16 bits) and a logarithmic counter (8 bits), as in Redis's documentation
//! of eviction: an access increments the counter with probability 1/(c·factor+1), and the counter
//! drops by one for every `lfu-decay-time` idle minutes. LRM (least recently modified) is LRU in
//! which only a change of the key counts.

mod estimator;
pub mod hints;
mod miniature;
mod s3fifo;
mod usage;

use rand::RngExt;

use self::s3fifo::S3Fifo;
use super::Keyspace;
use crate::keys::PROTECTED_SKIPS_MAX;
use crate::shard::is_protected;

pub use estimator::Estimate;
pub use usage::*;

/// The values of maxmemory-policy that Redis has. [`select`] also accepts S3-FIFO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    #[default]
    NoEviction,
    AllKeysLru,
    AllKeysLfu,
    AllKeysRandom,
    VolatileLru,
    VolatileLfu,
    VolatileRandom,
    VolatileTtl,
    AllKeysLrm,
    VolatileLrm,
}

impl Policy {
    /// All policies by the names that CONFIG uses.
    pub const NAMES: [(&'static str, Policy); 10] = [
        ("noeviction", Policy::NoEviction),
        ("allkeys-lru", Policy::AllKeysLru),
        ("allkeys-lfu", Policy::AllKeysLfu),
        ("allkeys-random", Policy::AllKeysRandom),
        ("volatile-lru", Policy::VolatileLru),
        ("volatile-lfu", Policy::VolatileLfu),
        ("volatile-random", Policy::VolatileRandom),
        ("volatile-ttl", Policy::VolatileTtl),
        ("allkeys-lrm", Policy::AllKeysLrm),
        ("volatile-lrm", Policy::VolatileLrm),
    ];

    pub fn parse(name: &str) -> Option<Policy> {
        Self::NAMES
            .iter()
            .find(|(n, _)| n.eq_ignore_ascii_case(name))
            .map(|(_, p)| *p)
    }

    pub fn name(self) -> &'static str {
        Self::NAMES
            .iter()
            .find(|(_, p)| *p == self)
            .map_or("noeviction", |(n, _)| n)
    }

    pub fn is_lfu(self) -> bool {
        matches!(self, Policy::AllKeysLfu | Policy::VolatileLfu)
    }

    #[inline]
    pub fn is_lrm(self) -> bool {
        matches!(self, Policy::AllKeysLrm | Policy::VolatileLrm)
    }

    /// Whether only keys with a TTL are evicted.
    pub fn volatile(self) -> bool {
        matches!(
            self,
            Policy::VolatileLru
                | Policy::VolatileLfu
                | Policy::VolatileRandom
                | Policy::VolatileTtl
                | Policy::VolatileLrm
        )
    }
}

/// Whether a policy ranks keys by recency or frequency of use.
pub fn ranks_by_use(policy: Policy) -> bool {
    matches!(policy, Policy::AllKeysLru | Policy::VolatileLru) || policy.is_lfu() || policy.is_lrm()
}

/// The eviction settings.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub policy: Policy,
    /// The number of keys sampled per eviction (`maxmemory-samples`).
    pub samples: usize,
    /// The higher this is, the more slowly the LFU counter grows (`lfu-log-factor`).
    pub lfu_log_factor: u32,
    /// The idle minutes that reduce the LFU counter by one (`lfu-decay-time`). 0 disables decay.
    pub lfu_decay_minutes: u32,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            policy: Policy::NoEviction,
            samples: 5,
            lfu_log_factor: 10,
            lfu_decay_minutes: 1,
        }
    }
}

const LFU_INIT: u32 = 5;

/// Returns the LFU frequency counter in a key's access word, reduced for the time that the key has
/// been idle.
pub fn lfu_counter(access: u32, now_ms: u64, settings: &Settings) -> u32 {
    let counter = access & 0xff;
    let last_minute = access >> 8;
    if settings.lfu_decay_minutes == 0 {
        return counter;
    }
    let minutes = ((now_ms / 60_000) as u32 & 0xffff).wrapping_sub(last_minute) & 0xffff;
    counter.saturating_sub(minutes / settings.lfu_decay_minutes)
}

/// Returns the number of seconds since a key was last used, from its LRU access word.
pub fn idle_seconds(access: u32, now_ms: u64) -> u64 {
    u64::from(((now_ms / 1000) as u32).wrapping_sub(access) & 0x00ff_ffff)
}

/// Ranks keys for eviction under the current policy.
pub(crate) struct Ranking<'a> {
    pub settings: &'a Settings,
    s3fifo: Option<&'a S3Fifo>,
    now_ms: u64,
}

impl Ranking<'_> {
    /// Ranks a key by its access word. The key with the highest value is evicted first.
    #[inline]
    pub(crate) fn idleness(&self, access: u32) -> u32 {
        if let Some(s3fifo) = self.s3fifo {
            s3fifo.idleness(access)
        } else if self.settings.policy.is_lfu() {
            255 - lfu_counter(access, self.now_ms, self.settings)
        } else {
            idle_seconds(access, self.now_ms) as u32
        }
    }
}

/// Returns the initial LRU or LFU state (the access word) of a key that is created at `now_ms`.
pub fn initial_access(now_ms: u64, settings: &Settings) -> u32 {
    if settings.policy.is_lfu() {
        (((now_ms / 60_000) as u32 & 0xffff) << 8) | LFU_INIT
    } else {
        lru_clock(now_ms)
    }
}

/// Returns the LRU access word of a key that is used at `now_ms`: the time in seconds, truncated to
/// 24 bits.
pub fn lru_clock(now_ms: u64) -> u32 {
    (now_ms / 1000) as u32 & 0x00ff_ffff
}

/// Updates a key's LRU time or LFU counter, stored in `access`, for an access at `now_ms`.
fn touch(access: &mut u32, now_ms: u64, settings: &Settings, rng: &mut impl RngExt) {
    if !settings.policy.is_lfu() {
        if !settings.policy.is_lrm() {
            *access = lru_clock(now_ms);
        }
        return;
    }

    let mut counter = lfu_counter(*access, now_ms, settings);
    if counter < 255 {
        let base = f64::from(counter.saturating_sub(LFU_INIT));
        if rng.random::<f64>() < 1.0 / (base * f64::from(settings.lfu_log_factor) + 1.0) {
            counter += 1;
        }
    }
    *access = (((now_ms / 60_000) as u32 & 0xffff) << 8) | counter;
}

impl Keyspace {
    /// Returns the database and name of the next key to evict, or `None` if the policy allows none.
    pub fn victim(
        &mut self,
        settings: &Settings,
        now_ms: u64,
        rng: &mut impl RngExt,
    ) -> Option<(u32, Vec<u8>)> {
        let ranking = self.usage.ranking(settings, now_ms);
        let victim = self.compact.victim(&ranking, &self.seed, rng)?;
        if is_protected(self, &victim.1) {
            return self.unprotected_victim(settings, now_ms, rng);
        }
        self.observe_victim(settings.policy);
        Some(victim)
    }

    /// Draws a random key that is neither locked nor part of a move of slots. Nobody uses such
    /// keys, so a policy would choose them again and again.
    #[cold]
    fn unprotected_victim(
        &mut self,
        settings: &Settings,
        now_ms: u64,
        rng: &mut impl RngExt,
    ) -> Option<(u32, Vec<u8>)> {
        let policy = if settings.policy.volatile() {
            Policy::VolatileRandom
        } else {
            Policy::AllKeysRandom
        };
        let settings = Settings {
            policy,
            ..*settings
        };

        for _ in 0..PROTECTED_SKIPS_MAX {
            let ranking = self.usage.ranking(&settings, now_ms);
            let victim = self.compact.victim(&ranking, &self.seed, rng)?;
            if !is_protected(self, &victim.1) {
                return Some(victim);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests;
