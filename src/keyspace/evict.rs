//! Chooses the key to evict: by sampled LRU or LFU as in Redis, by S3-FIFO, by TTL, or at random.
//!
//! Access words are local to each node. A standby does not evict, but it records writes and learns
//! of reads through `hints`. `estimator` predicts the hit ratio with another amount of memory.
//!
//! LRU stores seconds in 24 bits. LFU stores minutes in 16 bits and a logarithmic counter in 8, as
//! Redis's documentation of eviction describes: the counter grows with probability 1/(c·factor+1)
//! and loses one every `decay` minutes.

mod estimator;
pub mod hints;
mod miniature;
mod s3fifo;
mod usage;
#[cfg(test)]
mod workload_tests;

use rand::Rng;

use crate::limits::{EVICT_REMEMBERED_MAX, EVICT_SAMPLES_MAX};
use crate::types::Small;

use self::s3fifo::S3Fifo;
use super::{Db, Entry, Keyspace, Layout};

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
}

impl Policy {
    /// All policies by the names that CONFIG uses.
    pub const NAMES: [(&'static str, Policy); 8] = [
        ("noeviction", Policy::NoEviction),
        ("allkeys-lru", Policy::AllKeysLru),
        ("allkeys-lfu", Policy::AllKeysLfu),
        ("allkeys-random", Policy::AllKeysRandom),
        ("volatile-lru", Policy::VolatileLru),
        ("volatile-lfu", Policy::VolatileLfu),
        ("volatile-random", Policy::VolatileRandom),
        ("volatile-ttl", Policy::VolatileTtl),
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

    /// Whether it goes by how much, or how lately, keys were used.
    pub fn goes_by_use(self) -> bool {
        matches!(self, Policy::AllKeysLru | Policy::VolatileLru) || self.is_lfu()
    }

    pub(crate) fn volatile(self) -> bool {
        matches!(
            self,
            Policy::VolatileLru
                | Policy::VolatileLfu
                | Policy::VolatileRandom
                | Policy::VolatileTtl
        )
    }
}

/// How accesses are counted.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub policy: Policy,
    /// maxmemory-samples.
    pub samples: usize,
    /// lfu-log-factor.
    pub lfu_log_factor: u32,
    /// lfu-decay-time, minutes; 0: no decay.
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
/// How far the index of expiries is walked, at most, to a key by chance.
const WALK_MAX: usize = 1024;

/// Keys with their databases.
pub(super) type Keys = Vec<(u32, Small)>;

/// The counter of an LFU access word after decay.
pub fn lfu_counter(access: u32, now_ms: u64, s: &Settings) -> u32 {
    let counter = access & 0xff;
    let then = access >> 8;
    if s.lfu_decay_minutes == 0 {
        return counter;
    }
    let minutes = ((now_ms / 60_000) as u32 & 0xffff).wrapping_sub(then) & 0xffff;
    counter.saturating_sub(minutes / s.lfu_decay_minutes)
}

/// Seconds since an LRU access word was set.
pub fn idle_seconds(access: u32, now_ms: u64) -> u64 {
    u64::from(((now_ms / 1000) as u32).wrapping_sub(access) & 0x00ff_ffff)
}

/// The order of keys under the current policy.
pub(crate) struct Ranking<'a> {
    pub settings: &'a Settings,
    s3fifo: Option<&'a S3Fifo>,
    now_ms: u64,
}

impl Ranking<'_> {
    /// How little a key is used. The key with the highest value is evicted first.
    #[inline]
    pub fn idleness(&self, access: u32) -> u32 {
        if let Some(s3fifo) = self.s3fifo {
            s3fifo.idleness(access)
        } else if self.settings.policy.is_lfu() {
            255 - lfu_counter(access, self.now_ms, self.settings)
        } else {
            idle_seconds(access, self.now_ms) as u32
        }
    }
}

/// The access word of a key that is made now.
pub fn fresh(now_ms: u64, s: &Settings) -> u32 {
    if s.policy.is_lfu() {
        (((now_ms / 60_000) as u32 & 0xffff) << 8) | LFU_INIT
    } else {
        lru_clock(now_ms)
    }
}

/// The access word of LRU for a time.
pub fn lru_clock(now_ms: u64) -> u32 {
    (now_ms / 1000) as u32 & 0x00ff_ffff
}

/// Notes an access.
pub fn touch(access: &mut u32, now_ms: u64, s: &Settings, rng: &mut impl Rng) {
    if !s.policy.is_lfu() {
        *access = lru_clock(now_ms);
        return;
    }
    let mut counter = lfu_counter(*access, now_ms, s);
    if counter < 255 {
        let base = f64::from(counter.saturating_sub(LFU_INIT));
        if rng.random::<f64>() < 1.0 / (base * f64::from(s.lfu_log_factor) + 1.0) {
            counter += 1;
        }
    }
    *access = (((now_ms / 60_000) as u32 & 0xffff) << 8) | counter;
}

impl Keyspace {
    /// The key to evict next under a policy: its database and name; `None` where none may go.
    pub fn victim(
        &mut self,
        s: &Settings,
        now_ms: u64,
        rng: &mut impl Rng,
    ) -> Option<(u32, Vec<u8>)> {
        let victim = match self.layout {
            Layout::Classic => self.classic_victim(s, now_ms, rng)?,
            Layout::Compact => {
                let ranking = self.usage.ranking(s, now_ms);
                self.compact.victim(&ranking, &self.seed, rng)?
            }
        };
        self.observe_victim(s.policy);
        Some(victim)
    }

    fn classic_victim(
        &mut self,
        s: &Settings,
        now_ms: u64,
        rng: &mut impl Rng,
    ) -> Option<(u32, Vec<u8>)> {
        let victim = match s.policy {
            Policy::NoEviction => None,
            Policy::VolatileTtl => {
                let soonest = self
                    .dbs
                    .iter()
                    .enumerate()
                    .filter_map(|(i, db)| Some((i, db.expires.first()?)));
                soonest
                    .min_by_key(|(_, (at, _))| *at)
                    .map(|(i, (_, key))| (i as u32, key.clone()))
            }
            Policy::AllKeysRandom | Policy::VolatileRandom => {
                self.some(1, s.policy.volatile(), rng).pop()
            }
            _ => self.least_used(s, now_ms, rng),
        };
        victim.map(|(db, key)| (db, key.as_bytes().to_vec()))
    }

    /// The least used of a few keys by chance and of those that were nearly evicted before: with them it comes much closer to the
    /// true order, as in Redis.
    fn least_used(
        &mut self,
        s: &Settings,
        now_ms: u64,
        rng: &mut impl Rng,
    ) -> Option<(u32, Small)> {
        let volatile = s.policy.volatile();
        let mut keys = std::mem::take(&mut self.nearly_evicted);
        for key in self.some(s.samples.clamp(1, EVICT_SAMPLES_MAX), volatile, rng) {
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
        // Each as it is now: since it was remembered it may have been used, or be gone.
        let idle = |(db, key): &(u32, Small)| {
            let entry = self.entry(*db, key.as_bytes())?;
            let idle = self.usage.ranking(s, now_ms).idleness(entry.access);
            (!volatile || entry.expire_at != 0).then_some(idle)
        };
        let mut keys: Vec<(u32, (u32, Small))> = keys
            .into_iter()
            .filter_map(|key| Some((idle(&key)?, key)))
            .collect();
        keys.sort_by_key(|(idle, _)| *idle);
        let (_, victim) = keys.pop()?;
        let forgotten = keys.len().saturating_sub(EVICT_REMEMBERED_MAX);
        self.nearly_evicted = keys.drain(forgotten..).map(|(_, key)| key).collect();
        Some(victim)
    }

    /// Keys by chance, some perhaps twice; all, where there are no more than `count`.
    fn some(&self, count: usize, volatile: bool, rng: &mut impl Rng) -> Keys {
        let len = |db: &Db| if volatile { db.expires.len() } else { db.len() };
        let total: usize = self.dbs.iter().map(len).sum();
        let mut keys = Keys::new();
        if total <= count {
            for (i, db) in self.dbs.iter().enumerate() {
                if volatile {
                    keys.extend(db.expires.iter().map(|(_, key)| (i as u32, key.clone())))
                } else {
                    keys.extend(db.table.iter().map(|e| (i as u32, e.key.clone())))
                }
            }
            return keys;
        }
        for _ in 0..count {
            // A database in proportion to its candidates, then one of them.
            let mut nth = rng.random_range(0..total);
            let db = self.dbs.iter().position(|db| {
                let here = nth < len(db);
                if !here {
                    nth -= len(db);
                }
                here
            });
            let db = db.unwrap_or_default() as u32;
            let entry = self.sample(db, volatile, rng);
            keys.extend(entry.map(|e| (db, e.key.clone())));
        }
        keys
    }

    /// A random key of a database; one that expires where `volatile`.
    fn sample(&self, db: u32, volatile: bool, rng: &mut impl Rng) -> Option<&Entry> {
        let db = self.classic(db);
        if !volatile {
            return db.table.random(rng).map(|e| &**e);
        }
        // Keys that expire may be few among many: try some at random, then take one from the expiry index, which always
        // has one.
        for _ in 0..16 {
            if let Some(entry) = db.table.random(rng).filter(|e| e.expire_at != 0) {
                return Some(entry);
            }
        }
        let first = db.expires.first()?.0;
        let last = db.expires.last()?.0;
        let at = rng.random_range(first..=last);
        // Not the next one after that time: it would nearly always be the one behind the longest time in which none expires.
        let further = rng.random_range(0..db.expires.len().min(WALK_MAX));
        let (_, key) = db
            .expires
            .range((at, Small::new(b""))..)
            .chain(&db.expires)
            .nth(further)?;
        db.table
            .find(self.seed.hash(key.as_bytes()), key.as_bytes())
            .map(|e| &**e)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;
    use crate::mutation::Mutation;
    use crate::types::Seed;
    use crate::{Effects, Keys as _};

    const NOW: u64 = 1_000_000_000_000;

    fn put(ks: &mut Keyspace, db: u32, key: &str, expire_at: u64, access: u32) {
        let mut fx = Effects {
            access,
            ..Effects::default()
        };
        let set = Mutation::StrSet {
            db,
            key: key.as_bytes(),
            value: b"v",
            expire_at,
        };
        ks.apply(&set, &mut fx).expect("it fits");
    }

    /// Evicts so many keys, or all that may go, and names them in their order.
    fn evict(ks: &mut Keyspace, policy: Policy, count: usize) -> Vec<String> {
        let s = Settings {
            policy,
            ..Settings::default()
        };
        let mut rng = SmallRng::seed_from_u64(7);
        let mut gone = Vec::new();
        while gone.len() < count
            && let Some((db, key)) = ks.victim(&s, NOW, &mut rng)
        {
            let del = Mutation::Del { db, key: &key };
            ks.apply(&del, &mut Effects::default())
                .expect("it is there");
            gone.push(String::from_utf8(key).expect("text"));
        }
        gone
    }

    /// No more keys than are looked at for each: the order is the true one.
    #[test]
    fn each_policy_has_its_order() {
        for layout in [Layout::Classic, Layout::Compact] {
            // Seconds since the last use, how often it was used, seconds until it expires.
            let keys = [
                ("a", 0, 10, 9, 0),
                ("b", 1, 50, 7, 100),
                ("c", 0, 30, 1, 200),
                ("d", 1, 20, 3, 0),
                ("e", 0, 40, 5, 300),
            ];
            for (name, policy) in Policy::NAMES {
                let s = Settings {
                    policy,
                    ..Settings::default()
                };
                let mut ks = layout.keyspace(2, Seed::new(1, 2));
                for (key, db, idle, used, ttl) in keys {
                    let access = if policy.is_lfu() {
                        fresh(NOW, &s) & !0xff | used
                    } else {
                        lru_clock(NOW - 1000 * idle)
                    };
                    let expire_at = if ttl == 0 { 0 } else { NOW + 1000 * ttl };
                    put(&mut ks, db, key, expire_at, access);
                }
                let mut gone = evict(&mut ks, policy, usize::MAX);
                if name.ends_with("random") {
                    gone.sort();
                }
                let order = match policy {
                    Policy::NoEviction => "",
                    Policy::AllKeysLru => "becda",
                    Policy::AllKeysLfu => "cdeba",
                    Policy::AllKeysRandom => "abcde",
                    Policy::VolatileLru => "bec",
                    Policy::VolatileLfu => "ceb",
                    Policy::VolatileRandom => "bce",
                    Policy::VolatileTtl => "bce",
                };
                assert_eq!(gone.concat(), order, "{name}");
            }
        }
    }

    /// Of a thousand keys five are looked at for each that goes. By those alone some twenty of the half that was used last would
    /// go, too.
    #[test]
    fn of_many_keys_those_go_that_were_not_used_for_long() {
        for layout in [Layout::Classic, Layout::Compact] {
            let mut ks = layout.keyspace(1, Seed::new(1, 2));
            for idle in 0..1000 {
                let access = lru_clock(NOW - 1000 * idle);
                put(&mut ks, 0, &idle.to_string(), 0, access);
            }
            let gone = evict(&mut ks, Policy::AllKeysLru, 300);
            let lately = |key: &&String| key.parse::<u64>().expect("a number") < 500;
            let wrong = gone.iter().filter(lately).count();
            assert!(wrong <= 5, "{wrong} of {gone:?}");
        }
    }

    #[test]
    fn what_was_used_since_it_was_nearly_evicted_stays() {
        for layout in [Layout::Classic, Layout::Compact] {
            let mut ks = layout.keyspace(1, Seed::new(1, 2));
            for (key, idle) in [("a", 30), ("b", 20), ("c", 10)] {
                put(&mut ks, 0, key, 0, lru_clock(NOW - 1000 * idle));
            }
            assert_eq!(evict(&mut ks, Policy::AllKeysLru, 1), ["a"]);
            ks.update_access(0, b"b", |access| *access = lru_clock(NOW));
            assert_eq!(evict(&mut ks, Policy::AllKeysLru, 2), ["c", "b"]);
        }
    }

    /// They are found by the index of expiries, in which one stands far behind the others.
    #[test]
    fn of_few_keys_that_expire_the_last_to_do_so_is_no_likelier_to_go() {
        for layout in [Layout::Classic, Layout::Compact] {
            let mut ks = layout.keyspace(1, Seed::new(1, 2));
            for i in 0..4000 {
                put(&mut ks, 0, &format!("stays:{i}"), 0, 0);
            }
            for i in 0..40 {
                let access = lru_clock(NOW - 60_000);
                put(&mut ks, 0, &format!("goes:{i}"), NOW + 1000 + i, access);
            }
            let far = NOW + 1_000_000_000_000;
            put(&mut ks, 0, "used", far, lru_clock(NOW));
            let gone = evict(&mut ks, Policy::VolatileLru, 30);
            assert!(gone.iter().all(|key| key.starts_with("goes:")), "{gone:?}");
        }
    }
}
