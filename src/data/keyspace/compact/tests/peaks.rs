//! Compares the counted bytes with jemalloc's after every command of random transactions that
//! create and remove large values, on a primary and on a standby.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Element, SHAPES, Shape, allocated, apply, empty};
use crate::mutation::Mutation;
use crate::undo::retained::{free_temporaries, retained_bytes};
use crate::{Effects, Keyspace, lazyfree};

const KEYS: [&[u8]; 3] = [b"a", b"b", b"c"];
/// The largest value that a transaction creates.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// Covers the tables of a database, which are allocated in whole pages.
const SLACK_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Node {
    /// Runs each command as a request of its own, so that every old value stays until the commit.
    Pipeline,
    /// Runs all commands as one transaction or script.
    Transaction,
    Standby,
}

fn fill(shape: Shape, key: &[u8], mut apply: impl FnMut(Mutation<'_>)) {
    let (count, len) = match shape {
        Shape::String => (1, 100_000),
        _ => (20, 5000),
    };
    for number in 0..count {
        let element = Element {
            shape,
            key,
            number,
            len,
        };
        element.add(&mut apply);
    }
}

/// Runs a random command that creates, replaces or removes a large value.
fn run_command(rng: &mut SmallRng, shape: Shape, keyspace: &mut Keyspace, effects: &mut Effects) {
    let db = 0;
    let index = rng.random_range(0..KEYS.len());
    let key = KEYS[index];
    let to = KEYS[(index + 1) % KEYS.len()];
    let exists = keyspace.key(db, key).is_some();
    let mut run = |mutation: Mutation<'_>| keyspace.mutate(&mutation, effects).expect("applies");

    match (exists, rng.random_range(0..9)) {
        (false, 0..3) => fill(shape, key, run),
        (false, _) => run(Mutation::StrRange {
            db,
            key,
            offset: rng.random_range(100_000..VALUE_BYTES_MAX as u64),
            bytes: b"x",
        }),
        (true, 0..3) => run(Mutation::Del { db, key }),
        (true, 3..5) => run(Mutation::Copy {
            db,
            key,
            to_db: db,
            to,
        }),
        (true, 5..7) => run(Mutation::Rename {
            db,
            key,
            to_db: db,
            to,
        }),
        (true, 7) => run(Mutation::FlushDb { db }),
        (true, _) => run(Mutation::StrSet {
            db,
            key,
            value: b"short",
            expire_at: 0,
        }),
    }
}

/// Returns the most bytes that were allocated at once, apart from rows and undo steps.
fn peak_of(node: Node, seed: u64, shape: Shape) -> usize {
    let mut rng = SmallRng::seed_from_u64(seed);
    let before = allocated();
    let mut keyspace = empty();
    fill(shape, KEYS[0], |mutation| apply(&mut keyspace, mutation));

    let first_generation = keyspace.next_gen();
    let mut effects = Effects::undoable();
    if node == Node::Standby {
        effects.undo = None;
        effects.garbage = lazyfree::for_replay(first_generation);
    }

    let mut peak = 0;
    for command in 0..150 {
        let start = effects.undo.as_ref().map_or(0, |undos| undos.len());
        run_command(&mut rng, shape, &mut keyspace, &mut effects);
        if let (Node::Transaction, Some(undos)) = (node, &mut effects.undo) {
            free_temporaries(undos, start, first_generation);
        }

        // A vector's capacity can be twice its length. Only the rows are large enough for that to
        // hide an error, so drop their spare capacity.
        effects.rows = effects.rows.clone();
        let steps = effects.weight() - effects.rows.len();
        let buffers = effects.rows.weight() * 5 / 4 + 2 * steps;
        let values = usize::try_from(allocated() - before).unwrap_or(0);
        let values = values.saturating_sub(buffers);

        let old = retained_bytes(&effects) + lazyfree::bytes(&effects.garbage);
        let counted = keyspace.bytes() as usize + old;
        assert!(
            values <= counted * 115 / 100 + SLACK_BYTES,
            "seed {seed}, {node:?}, command {command}: {values} bytes, {counted} counted"
        );
        peak = peak.max(values);
    }
    peak
}

#[test]
fn a_batch_counts_its_old_values_and_a_transaction_keeps_no_temporaries() {
    let live_bytes_max = KEYS.len() * VALUE_BYTES_MAX + 4 * SLACK_BYTES;

    for (seed, shape) in (0..).zip(SHAPES) {
        let peak = |node| peak_of(node, seed, shape);
        assert!(peak(Node::Pipeline) > live_bytes_max, "seed {seed}");
        for node in [Node::Transaction, Node::Standby] {
            let peak = peak(node);
            assert!(peak <= live_bytes_max, "seed {seed}, {node:?}: {peak}");
        }
    }
}
