//! Reads a service's rules (users and settings) from a node's store and log.
//!
//! Invariant: reading the users and settings does not load the data set into memory.

use openraft::EntryPayload;

use pontoon_keyspace::mutation::codec::Reader;
use pontoon_keyspace::mutation::{Entry, entry};
use pontoon_keyspace::rules::Rules;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Sequence, rows};
use pontoon_store::{Position, Store};

use crate::types::Entry as RaftEntry;

/// Reads the users and settings from a store, as of its log position. Blocks.
pub fn in_store(store: &Store) -> anyhow::Result<Rules> {
    let table = |table: Table| store.rows_with_prefix(&rows::system_row(table as u8, b""));
    Ok(Rules {
        users: table(Table::Users)?,
        settings: table(Table::Settings)?,
        partial: false,
    })
}

/// Applies the changes of users and settings in `entries` to `rules`, and returns the result. The
/// entries follow `position` in the log. Batches are accepted or skipped as in `engine::apply`.
pub(super) fn after(
    mut rules: Rules,
    position: Option<&Position>,
    entries: impl Iterator<Item = anyhow::Result<RaftEntry>>,
) -> anyhow::Result<Rules> {
    let mut sequence = position.map_or_else(Sequence::default, |at| Sequence {
        epoch: at.epoch,
        number: at.sequence,
        time_ms: at.service_time_ms,
    });

    // A batch may span several log entries. `parts` counts the entries of the current batch seen so
    // far, and `batch` accumulates their mutations.
    let mut parts = 0;
    let mut batch = Vec::new();
    for next in entries {
        let EntryPayload::Normal(payload) = next?.payload else {
            continue;
        };
        match entry::decode(&payload.0)? {
            Entry::Open { epoch, time_ms, .. } => sequence.open(epoch, time_ms),
            Entry::Batch(header, _) if !sequence.accepts(&header) => continue,
            Entry::Batch(header, mutations) if header.part == parts => {
                batch.extend_from_slice(mutations);
                parts += 1;
                if header.more {
                    continue;
                }
                sequence.advance(&header);
                for mutation in Reader::new(&batch) {
                    pontoon_keyspace::rules::follow(&mut rules, &mutation?);
                }
            }
            Entry::Batch(..) | Entry::Shift { .. } => {}
        }
        parts = 0;
        batch.clear();
    }
    Ok(rules)
}

#[cfg(test)]
mod tests {
    use pontoon_keyspace::mutation::codec::Writer;
    use pontoon_keyspace::mutation::{Header, Mutation};

    use super::*;
    use crate::types::{LogId, Payload};

    #[test]
    fn only_batches_that_take_effect_change_the_rules() {
        let add_user = |name: &str| {
            let mut writer = Writer::default();
            let put = Mutation::SystemPut {
                table: Table::Users as u8,
                name: name.as_bytes(),
                value: b"on",
            };
            put.append_to(&mut writer);
            writer.bytes().to_vec()
        };
        let batch = |epoch, sequence, part, more, mutations: &[u8]| {
            let header = Header {
                epoch,
                sequence,
                time_ms: 0,
                part,
                more,
                cut: more,
                digest: 0,
            };
            entry::encode_batch(&header, mutations)
        };

        let split = add_user("split");
        let log = [
            entry::encode_open(7, 0, [0, 0]),
            batch(7, 1, 0, false, &add_user("whole")),
            batch(7, 2, 0, true, &split[..4]),
            batch(6, 2, 0, false, &add_user("old epoch")),
            batch(7, 2, 1, false, &split[4..]),
            batch(7, 4, 0, false, &add_user("after a gap")),
            batch(7, 3, 0, true, &add_user("unfinished")),
            entry::encode_open(8, 0, [0, 0]),
            batch(8, 1, 0, false, &add_user("new epoch")),
        ];
        let log = log.into_iter().map(|payload| {
            Ok(RaftEntry {
                log_id: LogId::new_term_index(1, 1),
                payload: EntryPayload::Normal(Payload(payload.into())),
            })
        });

        let after = after(Rules::default(), None, log).unwrap();
        let users = ["whole", "split", "new epoch"].map(|name| (name.into(), "on".into()));
        let expected = Rules {
            users: users.into(),
            ..Rules::default()
        };
        assert!(after == expected);
    }
}
