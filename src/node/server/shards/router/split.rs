//! Divides the keys of a command such as MGET or MSET among their owners.

use std::ops::Range;

use bytes::Bytes;

use pontoon_engine::command::table::{Merge, Routing, Spec};
use pontoon_keyspace::shard::SlotMap;
use pontoon_resp::slot;

/// Where a command has its keys: after its name, with `step` words each, and before `trailing`
/// words.
#[derive(Clone, Copy)]
pub(crate) struct Split {
    step: usize,
    trailing: usize,
    pub merge: Merge,
}

impl Split {
    /// Returns `None` unless a request of `len` words can be divided. If its last key lacks a
    /// value, only one part would fail.
    pub(crate) fn of(spec: &Spec, len: usize) -> Option<Split> {
        let Routing::Split(merge) = spec.routing else {
            return None;
        };

        let keys = spec.key_range();
        let step = usize::from(keys.step.unsigned_abs());
        let trailing = usize::from(keys.last.unsigned_abs()) - 1;
        let is_complete = (len - 1 - trailing).is_multiple_of(step);
        is_complete.then_some(Split {
            step,
            trailing,
            merge,
        })
    }

    /// The numbers of a request's keys.
    pub(crate) fn keys(self, args: &[Bytes]) -> Range<usize> {
        0..(args.len() - 1 - self.trailing) / self.step
    }

    /// Returns each shard that owns some of the `keys`, with those.
    pub(crate) fn by_shard(
        self,
        args: &[Bytes],
        keys: impl IntoIterator<Item = usize>,
        map: &SlotMap,
    ) -> Vec<(u16, Vec<usize>)> {
        let mut by_shard: [Vec<usize>; slot::SHARDS_MAX as usize] = Default::default();
        for key in keys {
            by_shard[usize::from(map.owner(slot::of(&args[1 + key * self.step])))].push(key);
        }
        (0..)
            .zip(by_shard)
            .filter(|(_, keys)| !keys.is_empty())
            .collect()
    }

    /// The request for some of the `keys`.
    pub(crate) fn words<'a>(self, args: &'a [Bytes], keys: &[usize]) -> Vec<&'a Bytes> {
        let of_keys = keys
            .iter()
            .flat_map(|key| &args[1 + key * self.step..][..self.step]);
        let trailing = &args[args.len() - self.trailing..];
        args[..1].iter().chain(of_keys).chain(trailing).collect()
    }
}
