//! Clients that block on keys: BLPOP and related commands, and XREAD BLOCK.
//!
//! A command that finds nothing declares what it waits for ([`Ctx::block`](super::Ctx::block)), and
//! its session is queued here. A change to such a key marks the key as ready. After the command or
//! transaction that made the change, the queued clients rerun their commands in arrival order,
//! under the same hold of the engine lock. As in Redis, no other client can run in between.
//! XREADGROUP CLAIM also waits for time to pass: [`Blocking::touch_claimable`] marks its keys.
//!
//! Invariants: a waiter is in `waiters` exactly while it is queued on each of its keys. The code
//! that dequeues it fills its reply slot, exactly once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Waker;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;

use pontoon_keyspace::{Keyspace, Value};
use pontoon_resp::number::{self, LongDouble};
use pontoon_resp::{Proto, ReplyBuffer, put_request};

use super::acl::Denied;
use super::ctx::as_stream;
use super::table::CommandId;
use super::{Args, CommandError, stream};

/// The type of value that a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    List,
    ZSet,
    Stream,
}

impl Kind {
    /// Whether a value is of this type.
    pub fn is(self, value: &Value) -> bool {
        let name = match self {
            Kind::List => "list",
            Kind::ZSet => "zset",
            Kind::Stream => "stream",
        };
        value.type_name() == name
    }
}

/// What a command that found nothing waits for.
#[derive(Debug, Clone)]
pub struct Block {
    pub keys: Vec<Box<[u8]>>,
    pub kind: Kind,
    /// From now, milliseconds; 0: for ever.
    pub timeout_ms: u64,
    /// Which of the arguments says so.
    pub timeout_at: usize,
    /// Also to be run anew when a key is gone or of another type (XREADGROUP).
    pub on_gone: bool,
    /// The reply where nothing may be waited for (in a transaction or a script) is a null array, not a null.
    pub null_array: bool,
    /// The arguments to be run with then, where they are not those given (XREAD's `$`).
    pub args: Option<Vec<Bytes>>,
}

impl Block {
    /// The reply where nothing may be waited for.
    pub fn write_empty(&self, out: &mut ReplyBuffer) {
        if self.null_array {
            out.null_array();
        } else {
            out.null();
        }
    }
}

/// A reply for a client that waited.
#[derive(Debug)]
pub struct BlockedReply {
    pub reply: BytesMut,
    /// The era and the batch that the reply waits for.
    pub era: u64,
    pub wait: u64,
    /// The command; none where the wait ended with the lead, or with the data.
    pub ran: Option<Ran>,
    /// The request, where it can wait on at the next leader instead of having this reply.
    pub unserved: Option<UnservedRequest>,
}

/// A command that waited, and was run or told that its time is over: for the slow log and the counters.
#[derive(Debug)]
pub struct Ran {
    pub args: Vec<Bytes>,
    pub took: Duration,
    /// Its user's rules did not allow it any more: it was refused instead.
    pub denied: Option<Denied>,
}

/// A request that waited and that nobody served: nothing that it asked for is in any batch.
#[derive(Debug)]
pub struct UnservedRequest {
    args: Vec<Bytes>,
    timeout_at: usize,
    /// Its timeout is in milliseconds, not in seconds.
    in_ms: bool,
}

impl UnservedRequest {
    /// The request as a client would make it that waits for what is left of its time; `None`: for ever.
    pub fn request(&self, left: Option<Duration>) -> Vec<u8> {
        let mut args = self.args.clone();
        if let Some(left) = left {
            // Nothing would mean for ever.
            let ms = left.as_millis().max(1);
            args[self.timeout_at] = if self.in_ms {
                ms.to_string().into()
            } else {
                format!("{}.{:03}", ms / 1000, ms % 1000).into()
            };
        }
        let mut request = Vec::new();
        put_request(&mut request, &args);
        request
    }
}

/// Where a waiting session finds its reply.
#[derive(Debug, Default)]
pub struct ReplySlot(Mutex<(Option<BlockedReply>, Option<Waker>)>);

impl ReplySlot {
    /// Puts the reply there and wakes the session.
    pub fn deliver(&self, delivery: BlockedReply) {
        let mut slot = self.0.lock();
        slot.0 = Some(delivery);
        if let Some(waker) = slot.1.take() {
            waker.wake();
        }
    }

    /// Takes the reply; otherwise the session is woken when there is one.
    pub fn take(&self, waker: &Waker) -> Option<BlockedReply> {
        let mut slot = self.0.lock();
        let delivery = slot.0.take();
        if delivery.is_none() {
            slot.1 = Some(waker.clone());
        }
        delivery
    }
}

/// A session that stands in line.
pub struct Waiter {
    /// The client's id.
    pub client: u64,
    pub command: CommandId,
    pub args: Vec<Bytes>,
    pub db: u32,
    pub proto: Proto,
    pub no_touch: bool,
    /// CLIENT CACHING was given for it.
    pub caching: bool,
    /// The name of its user, whose rules are looked at again when it is served.
    pub user: Bytes,
    pub block: Block,
    /// The batch that arguments of it, other than those given, come from; 0: none does.
    pub wait: u64,
    /// The client was disconnected: nothing is taken for it any more, whether its task has noticed or not.
    pub gone: Arc<AtomicBool>,
    pub parcel: Arc<ReplySlot>,
}

impl Waiter {
    /// The request, where it waits for a key. Who waits for standbys waits for those of this leader.
    pub fn unserved(self) -> Option<UnservedRequest> {
        (!self.block.keys.is_empty()).then(|| UnservedRequest {
            args: self.args,
            timeout_at: self.block.timeout_at,
            in_ms: self.block.kind == Kind::Stream,
        })
    }

    /// What the waiter could claim, for each of its keys; empty unless it is an XREADGROUP CLAIM.
    fn claims(&self) -> Vec<Claim> {
        if self.command != CommandId::Xreadgroup {
            return Vec::new();
        }
        let args: Vec<&[u8]> = self.args.iter().map(|arg| &arg[..]).collect();
        let Some((group, min_idle)) = stream::claim_of(&args) else {
            return Vec::new();
        };
        let claims = self.block.keys.iter().map(|key| Claim {
            db: self.db,
            key: key.clone(),
            group: group.into(),
            min_idle,
        });
        claims.collect()
    }
}

/// A group's pending entries that have been idle for `min_idle` milliseconds.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    db: u32,
    key: Box<[u8]>,
    group: Box<[u8]>,
    min_idle: u64,
}

type Line = BTreeMap<u64, u64>;

/// Everybody who waits.
#[derive(Default)]
pub struct Blocking {
    waiters: HashMap<u64, (u64, Waiter)>,
    /// Per key, place in line -> client.
    lines: HashMap<(u32, Box<[u8]>), Line>,
    /// Keys that changed and that somebody waits for, each once: those of `marked`.
    ready: VecDeque<(u32, Box<[u8]>)>,
    marked: HashSet<(u32, Box<[u8]>)>,
    /// The number of waiters for each claim. The consumers of a group usually share one.
    claims: BTreeMap<Claim, usize>,
    places: u64,
}

impl Blocking {
    /// Clients that wait.
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Clients that do not wait for ever.
    pub fn timed(&self) -> usize {
        let timed = |(_, w): &&(u64, Waiter)| w.block.timeout_ms > 0;
        self.waiters.values().filter(timed).count()
    }

    /// Keys that somebody waits for.
    pub fn keys(&self) -> usize {
        self.lines.len()
    }

    /// Keys that somebody waits for who is also to learn that they are gone.
    pub fn keys_on_gone(&self) -> usize {
        let on_gone = |line: &&Line| {
            line.values()
                .any(|c| self.waiters.get(c).is_some_and(|(_, w)| w.block.on_gone))
        };
        self.lines.values().filter(on_gone).count()
    }

    pub fn contains(&self, client: u64) -> bool {
        self.waiters.contains_key(&client)
    }

    /// Lets a session stand at the end of each line.
    pub fn add(&mut self, waiter: Waiter) {
        self.places += 1;
        for key in &waiter.block.keys {
            self.lines
                .entry((waiter.db, key.clone()))
                .or_default()
                .insert(self.places, waiter.client);
        }
        for claim in waiter.claims() {
            *self.claims.entry(claim).or_default() += 1;
        }
        self.waiters.insert(waiter.client, (self.places, waiter));
    }

    /// Takes a client out of line; `None` where it stands in none.
    pub fn remove(&mut self, client: u64) -> Option<Waiter> {
        let (place, waiter) = self.waiters.remove(&client)?;
        for key in &waiter.block.keys {
            let id = (waiter.db, key.clone());
            if let Some(line) = self.lines.get_mut(&id) {
                line.remove(&place);
                if line.is_empty() {
                    self.lines.remove(&id);
                }
            }
        }
        for claim in waiter.claims() {
            if let Some(count @ 2..) = self.claims.remove(&claim) {
                self.claims.insert(claim, count - 1);
            }
        }
        Some(waiter)
    }

    /// Takes everybody out of line, in the order in which they came.
    pub fn drain(&mut self) -> Vec<Waiter> {
        self.lines.clear();
        self.claims.clear();
        self.ready.clear();
        self.marked.clear();
        let mut all: Vec<_> = self.waiters.drain().map(|(_, w)| w).collect();
        all.sort_by_key(|(place, _)| *place);
        all.into_iter().map(|(_, w)| w).collect()
    }

    /// A key changed.
    pub fn touch(&mut self, db: u32, key: &[u8]) {
        if self.lines.is_empty() {
            return;
        }
        let id = (db, Box::from(key));
        if self.lines.contains_key(&id) && self.marked.insert(id.clone()) {
            self.ready.push_back(id);
        }
    }

    /// Marks the streams as ready in which a waiting XREADGROUP CLAIM finds an entry at `now`.
    pub fn touch_claimable(&mut self, ks: &Keyspace, now: u64) {
        let due = self.claims.keys().filter(|claim| {
            let entry = ks.entry(claim.db, &claim.key);
            entry
                .and_then(|e| as_stream(&e.value))
                .is_some_and(|stream| {
                    let mut claimable = stream.claimable(&claim.group, now, claim.min_idle);
                    claimable.next().is_some()
                })
        });
        let due: Vec<_> = due.map(|claim| (claim.db, claim.key.clone())).collect();
        for (db, key) in due {
            self.touch(db, &key);
        }
    }

    /// A database changed as a whole.
    pub fn touch_db(&mut self, db: u32) {
        let mut touched: Vec<_> = self
            .lines
            .iter()
            .filter(|((d, _), _)| *d == db)
            .map(|(id, line)| (line.first_key_value().map(|(place, _)| *place), id.clone()))
            .collect();
        touched.sort_unstable();
        for (_, (db, key)) in touched {
            self.touch(db, &key);
        }
    }

    /// The next key that changed, and who waits for it, first come first.
    pub fn next_ready(&mut self) -> Option<(u32, Box<[u8]>, Vec<u64>)> {
        let id = self.ready.pop_front()?;
        self.marked.remove(&id);
        let clients = self
            .lines
            .get(&id)
            .map_or_else(Vec::new, |line| line.values().copied().collect());
        Some((id.0, id.1, clients))
    }

    /// A waiter by its client.
    pub fn get(&self, client: u64) -> Option<&Waiter> {
        self.waiters.get(&client).map(|(_, w)| w)
    }
}

/// The longest wait, milliseconds: with the time of day added, which is below 2^41 until 2039, it still fits i64.
const TIMEOUT_MS_MAX: i64 = i64::MAX - (1 << 41);

/// Reads a timeout in seconds, as BLPOP takes it; milliseconds, 0 for none. A part of a millisecond counts as a whole.
pub fn timeout_seconds(arg: &[u8]) -> Result<u64, CommandError> {
    let seconds = LongDouble::parse(arg).ok_or(CommandError::new(
        "ERR timeout is not a float or out of range",
    ))?;
    timeout(seconds.thousandths())
}

/// Reads a timeout in milliseconds, as XREAD BLOCK takes it.
pub fn timeout_ms(arg: &[u8]) -> Result<u64, CommandError> {
    let ms = number::parse_i64(arg).ok_or(CommandError::new(
        "ERR timeout is not an integer or out of range",
    ))?;
    timeout(ms)
}

fn timeout(ms: i64) -> Result<u64, CommandError> {
    if ms > TIMEOUT_MS_MAX {
        return Err(CommandError::new("ERR timeout is out of range"));
    }
    u64::try_from(ms).map_err(|_| CommandError::new("ERR timeout is negative"))
}

/// The arguments of a request, owned.
pub fn own(args: Args<'_>) -> Vec<Bytes> {
    args.iter().map(|a| Bytes::copy_from_slice(a)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(client: u64, keys: &[&str]) -> Waiter {
        Waiter {
            client,
            command: super::super::table::resolve(&[b"blpop", b"k", b"0"])
                .unwrap()
                .id,
            args: Vec::new(),
            db: 0,
            proto: Proto::Resp2,
            no_touch: false,
            caching: false,
            user: Bytes::from_static(b"default"),
            block: Block {
                keys: keys.iter().map(|k| k.as_bytes().into()).collect(),
                kind: Kind::List,
                timeout_ms: 0,
                timeout_at: 2,
                on_gone: false,
                null_array: true,
                args: None,
            },
            wait: 0,
            gone: Arc::default(),
            parcel: Arc::default(),
        }
    }

    #[test]
    fn first_come_first_served_and_out_of_every_line_at_once() {
        let mut b = Blocking::default();
        b.add(waiter(7, &["x", "y"]));
        b.add(waiter(5, &["y", "y"]));
        b.touch(0, b"y");
        b.touch(0, b"y");
        b.touch(1, b"x");
        assert_eq!(b.next_ready(), Some((0, b"y"[..].into(), vec![7, 5])));
        assert_eq!(b.next_ready(), None);
        assert_eq!(b.remove(7).map(|w| w.client), Some(7));
        assert_eq!((b.keys(), b.len()), (1, 1));
        b.touch_db(0);
        assert_eq!(b.next_ready(), Some((0, b"y"[..].into(), vec![5])));
        assert!(b.remove(7).is_none());
        assert_eq!(b.drain().len(), 1);
        assert!(b.is_empty() && b.keys() == 0);
    }

    #[test]
    fn a_stream_is_ready_while_a_waiter_can_claim_an_entry() {
        let mut s = crate::command::testing::Shell::new();
        s.run("xadd s 1 a b");
        s.run("xgroup create s g 0");
        s.run("xreadgroup group g c streams s >");
        let mut b = Blocking::default();
        for client in [1, 2] {
            let line = "xreadgroup group g d block 0 claim 100 streams s >";
            b.add(Waiter {
                command: CommandId::Xreadgroup,
                args: line.split(' ').map(Bytes::from).collect(),
                ..waiter(client, &["s"])
            });
        }
        let ready = |b: &mut Blocking, after| {
            b.touch_claimable(&s.ks, s.now + after);
            b.next_ready().map(|(_, _, clients)| clients)
        };
        assert_eq!(ready(&mut b, 99), None);
        assert_eq!(ready(&mut b, 100), Some(vec![1, 2]));
        b.remove(1);
        assert_eq!(ready(&mut b, 100), Some(vec![2]));
        b.remove(2);
        assert!(b.claims.is_empty());
    }

    #[test]
    fn timeouts_are_read_as_redis_reads_them() {
        let text = |r: Result<u64, CommandError>| r.map_err(|e| e.as_str().to_owned());
        assert_eq!(text(timeout_seconds(b"0")), Ok(0));
        assert_eq!(text(timeout_seconds(b"0.0001")), Ok(1));
        assert_eq!(text(timeout_seconds(b"1.5")), Ok(1500));
        for (arg, error) in [
            ("x", "ERR timeout is not a float or out of range"),
            ("-1", "ERR timeout is negative"),
            ("-inf", "ERR timeout is negative"),
            ("1e100", "ERR timeout is out of range"),
            // Beyond a double, and a number all the same.
            ("1e400", "ERR timeout is out of range"),
        ] {
            assert_eq!(text(timeout_seconds(arg.as_bytes())), Err(error.into()));
        }
        assert_eq!(text(timeout_seconds(b"-0.0001")), Ok(0));
        assert_eq!(text(timeout_seconds(b"1e-400")), Ok(1));
        // Some 290 million years: what a driver may take for ever to be.
        let long: u64 = 9_220_000_000_000_000_000;
        assert_eq!(text(timeout_seconds(b"9220000000000000")), Ok(long));
        assert_eq!(text(timeout_ms(long.to_string().as_bytes())), Ok(long));
        assert_eq!(
            text(timeout_ms(b"9223372036854775807")),
            Err("ERR timeout is out of range".into())
        );
        assert_eq!(
            text(timeout_ms(b"-1")),
            Err("ERR timeout is negative".into())
        );
        assert_eq!(text(timeout_ms(b"15")), Ok(15));
    }
}
