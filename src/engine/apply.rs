//! Applies the entries that Raft has committed, in order, on every node.
//!
//! On the primary the next entry is normally its oldest executed batch, whose effects are then
//! simply released. Any other entry rolls back the uncommitted batches and is then applied.

use bytes::Bytes;
use smallvec::SmallVec;

use pontoon_common::memory;
use pontoon_common::write_batch::WriteBatch;
use pontoon_keyspace::hints::{GROUP_LEN, Hints};
use pontoon_keyspace::mutation::codec::{Error as CodecError, Reader};
use pontoon_keyspace::mutation::entry::{Entry, Error as EntryError, Header, decode};
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Diverged, Effects, Garbage, Keys, Undos, evict};

use super::state::{EngineState, Role};

/// Mutations whose keys are looked for together: a standby spends most of its time waiting for their memory.
const AT_ONCE: usize = GROUP_LEN;

/// What a key or element that is taken away counts for in [`EngineState::is_much`], bytes.
const GONE_BYTES: u64 = 256;

/// What an applied entry leaves for the store.
#[derive(Default)]
pub struct Applied {
    /// Rows to write.
    pub rows: WriteBatch,
    /// False inside a batch of several parts: no position may be recorded here.
    pub complete: bool,
    /// Digest of the committed data after the entry.
    pub digest: u128,
    /// Large values to drop off the apply path.
    pub garbage: Garbage,
}

/// The node must stop: what is committed cannot be applied here.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Entry(#[from] EntryError),
    #[error(transparent)]
    Mutation(#[from] CodecError),
    #[error(transparent)]
    Diverged(#[from] Diverged),
    #[error(transparent)]
    Vocabulary(#[from] version::TooOld),
    #[error(
        "digest mismatch after batch {batch} of epoch {epoch}: this node has {here:032x}, the primary had {leader:032x}"
    )]
    Digest {
        epoch: u64,
        batch: u64,
        here: u128,
        leader: u128,
    },
}

impl EngineState {
    /// Applies a committed entry of ours at a log position.
    pub fn apply(&mut self, index: u64, term: u64, payload: &Bytes) -> Result<Applied, ApplyError> {
        self.applied = (index, term);
        let applied = match decode(payload)? {
            Entry::Open {
                epoch,
                time_ms,
                seed,
            } => {
                self.open(epoch, time_ms, seed);
                self.nothing()
            }
            Entry::Batch(header, mutations) => self.apply_batch(&header, payload, mutations)?,
            Entry::Shift { by_ms, slice, of } => self.apply_shift(by_ms, slice, of)?,
        };
        let boot_us = self.time.boottime_us();
        self.course.lock().saw(self.sequence.time_ms, boot_us);
        self.remember_digest();
        Ok(applied)
    }

    /// An entry of Raft's own (blank or membership) was committed at a log position.
    pub fn apply_other(&mut self, index: u64, term: u64) -> Applied {
        self.applied = (index, term);
        self.remember_digest();
        self.nothing()
    }

    /// Keys expire later, after a restore. What a leader has executed cannot follow it.
    fn apply_shift(&mut self, by_ms: u64, slice: u64, of: u64) -> Result<Applied, ApplyError> {
        if self.leading_role() {
            self.end_epoch();
        }
        self.parts.clear();
        let mut fx = Effects::default();
        self.ks.shift_expiry(by_ms, (slice, of), &mut fx)?;
        self.settle_tracking(true);
        self.committed_digest = self.ks.digest();
        Ok(Applied {
            rows: fx.rows,
            complete: true,
            digest: self.committed_digest,
            garbage: fx.garbage,
        })
    }

    /// An entry that changed nothing.
    fn nothing(&self) -> Applied {
        Applied {
            complete: self.parts.is_empty(),
            digest: self.committed_digest,
            ..Applied::default()
        }
    }

    fn open(&mut self, epoch: u64, time_ms: u64, seed: [u64; 2]) {
        if self.runs_early() && self.role == (Role::Leading { epoch }) {
            self.sequence.open(epoch, time_ms);
            return;
        }
        let mine = self.role == Role::Opening { epoch };
        // A node that is opening has executed nothing: what it applies before its own entry ends nothing.
        if !mine && self.leading_role() {
            self.end_epoch();
        }
        self.parts.clear();
        if self.sequence.epoch == 0 && self.ks.is_empty() {
            self.ks
                .set_seed(pontoon_keyspace::types::Seed::new(seed[0], seed[1]));
        }
        let last_commit_ms = self.sequence.time_ms;
        self.sequence.open(epoch, time_ms);
        if mine {
            self.start_leading(epoch);
            self.detect_async_loss(last_commit_ms);
        }
    }

    fn apply_batch(
        &mut self,
        header: &Header,
        payload: &Bytes,
        mutations: &[u8],
    ) -> Result<Applied, ApplyError> {
        let gap = pontoon_common::fault_injection::is("apply-over-gap")
            && header.sequence > self.sequence.number;
        let twice = pontoon_common::fault_injection::is("apply-twice");
        if !self.sequence.accepts(header) && !gap {
            // Skipped by all nodes alike.
            return Ok(self.nothing());
        }
        if header.part != self.parts.len() as u64 {
            // A part was refused while another was accepted: the batch is skipped as a whole, by all
            // alike, and what its leader executed after it cannot follow either.
            self.parts.clear();
            if self.role
                == (Role::Leading {
                    epoch: header.epoch,
                })
            {
                self.end_epoch();
            }
            return Ok(self.nothing());
        }
        let mine = self.role
            == Role::Leading {
                epoch: header.epoch,
            }
            && self
                .in_flight
                .front()
                .is_some_and(|b| b.batch == header.sequence);
        if header.more {
            // Kept at the leader too: should it lose its role between two parts, it applies them like everyone.
            self.parts.push(payload.clone());
            return Ok(Applied::default());
        }
        let early = self.runs_early();
        self.sequence.advance(header);
        if mine && let Some(batch) = self.in_flight.pop_front() {
            self.parts.clear();
            self.committed_digest = header.digest;
            self.committed_gen = self
                .in_flight
                .front()
                .map_or(self.turn_next_gen(), |b| b.next_gen_before);
            self.record_async_lag(&batch);
            self.commit(header.sequence, batch.size.changes, batch.at_us);
            if let Some(sink) = self.sink.as_ref().filter(|_| !batch.events.is_empty()) {
                sink(batch.events);
            }
            self.wait_for_lease(batch.later);
            // Before-images of large values are freed elsewhere, too.
            let mut garbage = Garbage::default();
            let objects = batch.effects.undo.as_ref().map_or(0, Undos::objects);
            garbage.push(Box::new(batch.effects.undo), objects);
            return Ok(Applied {
                rows: batch.effects.rows,
                complete: true,
                digest: header.digest,
                garbage,
            });
        }
        if self.leading_role() && !early {
            self.end_epoch();
        }
        let mut fx = Effects {
            // Rows are usually a little larger than their mutations.
            rows: WriteBatch::with_capacity((mutations.len() * 5 / 4).min(memory::STEP)),
            access: evict::fresh(header.time_ms, &self.settings.eviction),
            ..Effects::default()
        };
        // A mutation that is larger than a part is put together again.
        let mut begun = Vec::new();
        let mut parts = std::mem::take(&mut self.parts).into_iter();
        while let Some(part) = parts.next() {
            let Entry::Batch(Header { cut, .. }, mutations) = decode(&part)? else {
                continue;
            };
            if cut && begun.is_empty() {
                // Room for all that may follow: a buffer that doubles is copied each time.
                let rest: usize = parts.as_slice().iter().map(Bytes::len).sum();
                begun.reserve_exact(part.len() + rest + payload.len());
            }
            if cut || !begun.is_empty() {
                begun.extend_from_slice(mutations);
                // The allocator would keep the parts that were copied, beside their copy.
                memory::relieve();
            }
            match (cut, begun.is_empty()) {
                (true, _) => {}
                (false, true) => self.apply_mutations(mutations, &mut fx)?,
                (false, false) => self.apply_mutations(&std::mem::take(&mut begun), &mut fx)?,
            }
        }
        let mutations = if begun.is_empty() {
            mutations
        } else {
            begun.extend_from_slice(mutations);
            &begun[..]
        };
        self.apply_mutations(mutations, &mut fx)?;
        if twice {
            let _ = self.apply_mutations(mutations, &mut fx);
        }
        let here = self.ks.digest();
        if here != header.digest && pontoon_common::fault_injection::any() {
            self.differed += 1;
        } else if here != header.digest {
            return Err(ApplyError::Digest {
                epoch: header.epoch,
                batch: header.sequence,
                here,
                leader: header.digest,
            });
        }
        self.settle_tracking(true);
        self.committed_digest = here;
        self.committed_gen = self.ks.next_gen();
        Ok(Applied {
            rows: fx.rows,
            complete: true,
            digest: here,
            garbage: fx.garbage,
        })
    }

    /// Whether parts of a batch were applied whose last is still to come, and brings what they change.
    pub fn within_batch(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Whether a small entry is much work: it begins or ends an epoch, or goes through more than `bytes` of data, as a copy does, or a
    /// string written far behind its end.
    pub fn is_much(&self, bytes: u64, payload: &[u8]) -> bool {
        let Ok(Entry::Batch(header, mutations)) = decode(payload) else {
            return true;
        };
        if let Role::Leading { epoch } = self.role {
            // Its own is done. Another leader's has what was executed here taken back.
            return epoch != header.epoch;
        }
        let of = |db: u32, key: &[u8]| self.ks.key(db, key).map_or(0, |key| key.bytes());
        let work = |m: Mutation<'_>| match m {
            Mutation::Copy { db, key, .. }
            | Mutation::ListInsert { db, key, .. }
            | Mutation::ListRemove { db, key, .. }
            | Mutation::StreamGroupDel { db, key, .. }
            | Mutation::StreamConsumerDel { db, key, .. } => of(db, key),
            Mutation::StrRange {
                db, key, offset, ..
            } => offset.saturating_sub(of(db, key)),
            Mutation::Del { .. } => GONE_BYTES,
            Mutation::ListPop { count, .. } | Mutation::StreamTrim { count, .. } => {
                count.saturating_mul(GONE_BYTES)
            }
            Mutation::FlushDb { db } => self.ks.db_size(db).bytes,
            _ => 0,
        };
        let all = Reader::new(mutations).flatten().map(work);
        all.fold(0, u64::saturating_add) > bytes
    }

    /// Whether it leads and its epoch's open entry was applied.
    pub fn serves(&self) -> bool {
        self.leading_role() && !self.runs_early()
    }

    /// A planted bug: this engine executes, and its epoch's open entry was not applied yet.
    fn runs_early(&self) -> bool {
        pontoon_common::fault_injection::is("early-execution")
            && matches!(self.role, Role::Leading { epoch } if epoch != self.sequence.epoch)
    }

    fn apply_mutations(&mut self, mutations: &[u8], fx: &mut Effects) -> Result<(), ApplyError> {
        let mut reader = Reader::new(mutations);
        let mut hints = Hints::default();
        let mut next = SmallVec::<[Mutation<'_>; AT_ONCE]>::new();
        let notes_use = self.settings.eviction.policy.goes_by_use();
        let mut last: Option<(u32, &[u8])> = None;
        loop {
            next.clear();
            for m in reader.by_ref().take(AT_ONCE) {
                next.push(m?);
            }
            let Some(first) = next.first() else {
                return Ok(());
            };

            let first_db = first.key().map_or(0, |(db, _)| db);
            let keys = next.iter().filter_map(|m| key_in(first_db, m));
            hints.prefetch(&self.ks, first_db, keys);

            for m in &next {
                if let Some(key) = key_in(first_db, m) {
                    hints.use_next(&mut self.ks, key);
                }
                // Steps that follow on each other are one command's, as a rule: one use of the key.
                if notes_use
                    && !matches!(m, Mutation::Del { .. })
                    && let Some((db, key)) = m.key().filter(|key| last != Some(*key))
                {
                    self.note_use(db, key);
                    last = Some((db, key));
                }
                self.apply_mutation(m, fx)?;
            }
        }
    }

    /// Counts a write as an access, because hints may be lost and an older primary sends none.
    fn note_use(&mut self, db: u32, key: &[u8]) {
        let now_ms = self.sequence.time_ms;
        let eviction = &self.settings.eviction;
        evict::record_replicated_use(&mut self.ks, (db, key), now_ms, eviction, &mut self.rng);
    }

    fn apply_mutation(&mut self, m: &Mutation<'_>, fx: &mut Effects) -> Result<(), ApplyError> {
        match *m {
            Mutation::FlushDb { .. } | Mutation::SwapDb { .. } => self.tracking.touch_all(),
            Mutation::Rename { to, .. } | Mutation::Copy { to, .. } => {
                self.tracking.touch(to, 0, 0);
            }
            Mutation::SystemPut { table, value, .. } if table == Table::Vocabulary as u8 => {
                version::check(value)?;
            }
            _ => {}
        }
        if let Some((_, key)) = m.key() {
            self.tracking.touch(key, 0, 0);
        }
        let applied = self.ks.apply(m, fx);
        // A node that stops at a mutation which does not fit hides what the planted bug does to the data.
        if !pontoon_common::fault_injection::any() {
            applied?;
        }
        Ok(())
    }
}

/// The key that a mutation changes, if it is in database `db`.
fn key_in<'a>(db: u32, mutation: &Mutation<'a>) -> Option<&'a [u8]> {
    let (its_db, key) = mutation.key()?;
    (its_db == db).then_some(key)
}
