//! The workloads with checks other than linearizability: a queue, a stream, transfers by script,
//! and reads at standbys.
//!
//! Every queue element and stream entry is unique, because it consists of a client's ID and a
//! counter.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IteratorRandom;

use pontoon_resp::Value;

use crate::client::{Client, request};
use crate::load::{STANDBY_READERS, Shared, Worker, number_of, value_of};
use crate::model::NEVER;
use crate::order::{self, Id, Queue, StandbyRead, Stream, Timed, VisibilityProbe};

/// The number of stream entries that one request reads.
const PAGE: usize = 1000;
/// The default of `standby_staleness_ms`.
pub(crate) const STALENESS_LIMIT: Duration = Duration::from_secs(1);

/// The histories and counters of the queue, stream, script and standby read workloads.
#[derive(Default)]
pub(crate) struct MultiKeyHistory {
    queue: Mutex<Queue>,
    stream: Mutex<Stream>,
    looks: AtomicUsize,
    values: AtomicUsize,
    scripts: AtomicUsize,
}

/// The number of operations of each kind.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Counts {
    pub popped: usize,
    pub entries: usize,
    /// Number of journal entries (write-once keys) that were read at standbys.
    pub looks: usize,
    /// Number of successful standby reads of the keys that are checked for linearizability.
    pub values: usize,
    pub scripts: usize,
}

impl Counts {
    /// Names a kind of operation that never succeeded, if there is one.
    pub(crate) fn missing(&self) -> Option<&'static str> {
        match () {
            () if self.popped == 0 => Some("element of the queue was popped"),
            () if self.entries == 0 => Some("entry of the stream was added"),
            () if self.looks == 0 => Some("read of a journal at a standby was answered"),
            () if self.values == 0 => Some("read of a history at a standby was answered"),
            () if self.scripts == 0 => Some("transfer by script took place"),
            () => None,
        }
    }
}

impl Shared {
    fn queue_key(&self) -> Vec<u8> {
        format!("{}:queue", self.prefix).into_bytes()
    }

    fn stream_key(&self) -> Vec<u8> {
        format!("{}:stream", self.prefix).into_bytes()
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts {
            popped: self.multi_key.queue.lock().popped.len(),
            entries: self.multi_key.stream.lock().added.len(),
            looks: self.multi_key.looks.load(SeqCst),
            values: self.multi_key.values.load(SeqCst),
            scripts: self.multi_key.scripts.load(SeqCst),
        }
    }

    /// Reads the queue and the stream, and checks them against their histories. Returns the
    /// violations, each prefixed with `when`.
    pub(crate) fn check_queue_and_stream(
        &self,
        client: &mut Client,
        when: &str,
    ) -> anyhow::Result<Vec<String>> {
        let list = client.call(&[request([b"LRANGE", &self.queue_key(), b"0", b"-1"])])?;
        let mut queue = self.multi_key.queue.lock().clone();
        queue.left = texts(&list[0]);

        let mut stream = self.multi_key.stream.lock().clone();
        let mut from = "-".to_string();
        loop {
            let count = PAGE.to_string();
            let range = request([
                b"XRANGE",
                &self.stream_key(),
                from.as_bytes(),
                b"+",
                b"COUNT",
                count.as_bytes(),
            ]);
            let page = client.call(&[range])?;
            let Value::Array(page) = &page[0] else { break };
            let entries = page.iter().map(entry).collect::<Option<Vec<_>>>();
            stream
                .held
                .extend(entries.ok_or_else(|| anyhow::anyhow!("{page:?} is no part of a stream"))?);
            match stream.held.last() {
                Some(((ms, number), _)) if page.len() == PAGE => from = format!("({ms}-{number}"),
                _ => break,
            }
        }

        let found = order::check_queue(&queue)
            .into_iter()
            .chain(order::check_stream(&stream));
        Ok(found.map(|w| format!("{when}: {w}")).collect())
    }
}

fn text(value: &Value) -> Option<String> {
    Some(String::from_utf8_lossy(value.as_bytes()?).into_owned())
}

fn texts(value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.iter().filter_map(text).collect(),
        _ => Vec::new(),
    }
}

fn id(value: &Value) -> Option<Id> {
    let text = text(value)?;
    let (ms, number) = text.split_once('-')?;
    Some((ms.parse().ok()?, number.parse().ok()?))
}

/// Parses a stream entry of the form `[id, ["e", payload]]`.
fn entry(value: &Value) -> Option<(Id, String)> {
    match value {
        Value::Array(parts) if parts.len() == 2 => {
            let fields = texts(&parts[1]);
            Some((id(&parts[0])?, fields.get(1)?.clone()))
        }
        _ => None,
    }
}

impl Worker {
    fn unique_element(&mut self) -> String {
        self.number += 1;
        format!("{}.{}", self.id, self.number)
    }

    /// Pushes an element onto the queue.
    pub(crate) fn produce(&mut self) {
        let item = self.unique_element();
        let push = request([b"RPUSH", &self.shared.queue_key(), item.as_bytes()]);
        let Some((call, end, reply)) = self.command(push, true) else {
            return;
        };

        let end = if reply.is_some() { end } else { NEVER };
        self.shared
            .multi_key
            .queue
            .lock()
            .pushed
            .push(Timed { item, call, end });
    }

    /// Pops the head of the queue, with BLPOP or LPOP.
    pub(crate) fn consume(&mut self) {
        let blocking = self.rng.random_bool(0.5);
        let key = self.shared.queue_key();
        let pop = if blocking {
            request([b"BLPOP", &key, b"0.2"])
        } else {
            request([b"LPOP", &key])
        };
        let Some((call, end, reply)) = self.command(pop, true) else {
            return;
        };

        let mut queue = self.shared.multi_key.queue.lock();
        match reply {
            None => queue.unknown_pops.push(call),
            Some(Value::Null | Value::NullArray) => {}
            Some(value) => match texts(&value).pop().or_else(|| text(&value)) {
                Some(item) => queue.popped.push(Timed { item, call, end }),
                None => self
                    .shared
                    .report_violation(format!("a pop was told {value:?}")),
            },
        }
    }

    /// Appends an entry to the stream.
    pub(crate) fn add_entry(&mut self) {
        let item = self.unique_element();
        let add = request([
            b"XADD",
            &self.shared.stream_key(),
            b"*",
            b"e",
            item.as_bytes(),
        ]);
        let Some((call, end, reply)) = self.command(add, true) else {
            return;
        };

        let entry_id = reply.as_ref().and_then(id);
        if let (Some(reply), None) = (&reply, entry_id) {
            self.shared
                .report_violation(format!("XADD was told {reply:?}"));
        }
        let end = if entry_id.is_some() { end } else { NEVER };
        let item = (item, entry_id);
        self.shared
            .multi_key
            .stream
            .lock()
            .added
            .push(Timed { item, call, end });
    }

    /// Transfers a random amount between two accounts with a Lua script.
    pub(crate) fn transfer_by_script(&mut self) {
        let (from, to, amount) = self.choose_transfer();
        let script =
            "redis.call('DECRBY', KEYS[1], ARGV[1]); return redis.call('INCRBY', KEYS[2], ARGV[1])";
        let eval = request([
            b"EVAL",
            script.as_bytes(),
            b"2",
            &from,
            &to,
            amount.to_string().as_bytes(),
        ]);

        if let Some((_, _, Some(reply))) = self.command(eval, true) {
            if number_of(&reply).is_none() {
                self.shared
                    .report_violation(format!("a transfer by script was told {reply:?}"));
            }
            self.shared.multi_key.scripts.fetch_add(1, SeqCst);
        }
    }

    /// Reads one of the shared keys (`Shared::keys`) at a standby. If standby reads are configured
    /// as linearizable, the read is included in the key's linearizability check. Otherwise it is
    /// only checked against the staleness limit.
    fn read_key_at_standby(&mut self) {
        let keys = &self.shared.keys;
        let answered = if self.shared.staleness_limit == 0 {
            // `Keys::pick` assigns keys by client number. Standby readers take the numbers after
            // those of the regular clients.
            let client_number = self.shared.clients + self.id % STANDBY_READERS;
            let key = keys.pick(client_number, &mut self.rng);
            self.read(&key).is_some()
        } else {
            let Some(key) = keys.live().into_iter().choose(&mut self.rng) else {
                return;
            };
            let Some((call, end, Some(reply))) = self.command(key.get(), false) else {
                return;
            };
            let value = value_of(reply);
            let seen = value.map(|value| key.record_standby_read(StandbyRead { value, call, end }));
            seen.is_some()
        };

        self.shared
            .multi_key
            .values
            .fetch_add(usize::from(answered), SeqCst);
    }

    /// Performs one read at a standby, to check its staleness: either of a write-once key or of one
    /// of the shared keys that other clients keep changing.
    pub(crate) fn read_at_standby(&mut self) {
        if self.client.is_none() {
            // Without READONLY, the standby would forward the reads to the primary.
            match self.command(request([b"READONLY"]), false) {
                Some((_, _, Some(_))) => {}
                _ => return self.client = None,
            }
        }

        if self.rng.random_bool(0.5) {
            return self.read_key_at_standby();
        }

        let bound = self.shared.staleness_limit;
        let now = self.shared.clock.now();
        let Some((key, set_end)) = self.shared.choose_journal_entry(now, bound, &mut self.rng)
        else {
            return;
        };
        let Some((call, _, Some(reply))) = self.command(request([b"GET", &key]), false) else {
            return;
        };

        let found = match &reply {
            Value::Null => false,
            Value::Bulk(held) => *held == key,
            _ => {
                return self
                    .shared
                    .report_violation(format!("a standby's GET was told {reply:?}"));
            }
        };

        let probe = VisibilityProbe {
            found,
            call,
            set_end,
        };
        if let Some(violation) = order::check_visibility(&probe, bound) {
            self.shared.report_violation(violation);
        }
        self.shared.multi_key.looks.fetch_add(1, SeqCst);
    }
}
