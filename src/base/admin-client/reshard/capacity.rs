//! Refuses a change of the number of shards that the data would not fit.
//!
//! This only saves a futile change. The shards themselves stop a move that would evict keys.

use std::io;

use pontoon_net::shard_status::{FILL_PERCENT_MAX, Size, Status};
use pontoon_resp::slot;

use super::{newest_map, sizes};
use crate::resp_client::AdminSession;

/// The advice in a refusal, which a controller replaces with the name of its own option.
pub const ALLOW_EVICTION: &str = "allow the eviction of keys";
/// The share of its limit from which a cache counts as evicting, in percent.
const FULL_PERCENT: u64 = 98;

/// Checks that the shards with these `sessions` and `statuses` can become `wanted` shards. With
/// `may_evict`, a cache may lose keys that do not fit. This measures every key of the service.
///
/// # Errors
/// Returns a reason to show to the user.
pub async fn check(
    sessions: &mut [Option<AdminSession>],
    statuses: &[Status],
    wanted: u16,
    may_evict: bool,
) -> Result<(), String> {
    let map = newest_map(statuses);
    let is_change = map.map_or(1, |map| map.goal) != wanted;
    let mut obstacles = statuses.iter().enumerate().filter_map(|(number, status)| {
        // A shard that is being added reports the obstacles of an empty service.
        status
            .obstacles
            .first()
            .filter(|_| number == 0 || status.map.is_some())
    });
    if let Some(obstacle) = obstacles.next().filter(|_| is_change) {
        return Err(obstacle.clone());
    }

    let Some(map) = map else {
        return Ok(());
    };
    if statuses[0].maxmemory == 0 || may_evict && statuses[0].evicts_all_keys {
        return Ok(());
    }

    let mut parts = Vec::new();
    for ((number, session), status) in (0..).zip(sessions).zip(statuses) {
        parts.push(match session.as_mut().filter(|_| status.usage.is_some()) {
            Some(session) => measure(session, wanted)
                .await
                .map_err(|error| format!("cannot measure shard {number}: {error}"))?,
            None => unmeasured(number, status, wanted),
        });
    }

    // A full cache must be able to grow, and to go back.
    let starts_shrink = wanted < map.goal && slot::misplaced(&map.owners(), map.goal) == 0;
    let percent = if starts_shrink { FILL_PERCENT_MAX } else { 100 };
    check_parts(statuses, &parts, percent)
}

/// Returns the part of a shard's keys that each of `wanted` shards would own.
async fn measure(session: &mut AdminSession, wanted: u16) -> io::Result<Vec<Size>> {
    let mut parts = vec![Size::default(); wanted.into()];
    let mut cursor = 0;
    loop {
        let page = sizes(session, wanted, cursor).await?;
        for (part, size) in parts.iter_mut().zip(page.by_owner) {
            *part += size;
        }
        cursor = page.cursor;
        if cursor == 0 {
            return Ok(parts);
        }
    }
}

/// Stands in for [`measure`] on release 0.4.0. All keys of a removed shard may go to any other.
fn unmeasured(number: u16, status: &Status, wanted: u16) -> Vec<Size> {
    let part = |owner: u16| {
        if owner == number || number >= wanted {
            status.known_usage().stored
        } else {
            Size::default()
        }
    };
    (0..wanted).map(part).collect()
}

/// Checks each shard that would receive keys. `parts` has the result of [`measure`] for each shard.
fn check_parts(statuses: &[Status], parts: &[Vec<Size>], percent: u64) -> Result<(), String> {
    for number in 0..parts[0].len() {
        let total: Size = parts.iter().map(|of_shard| of_shard[number]).sum();
        let kept_keys = parts.get(number).map_or(0, |own| own[number].keys);
        // A new shard will have the limits of shard 0.
        let target = statuses.get(number).filter(|status| status.map.is_some());
        let target = target.unwrap_or(&statuses[0]);

        if total.keys > kept_keys
            && let Err(shortage) = target.check_room(total, percent)
        {
            let is_old = |status: &Status| status.map.is_some() && status.usage.is_none();
            let fix = if statuses.iter().any(is_old) {
                "this is the worst case; upgrade all nodes, so that they measure their slots".into()
            } else {
                advice(target)
            };
            return Err(format!(
                "the data would not fit: shard {number} {shortage}; {fix}"
            ));
        }
    }
    Ok(())
}

/// Whether `wanted` shards add room to a cache that evicts keys already. Its clients may fill a new
/// shard before the last slots arrive, and stopping then would only cost more keys.
pub(super) fn grows_full_cache(statuses: &[Option<Status>], wanted: u16) -> bool {
    let is_growth = newest_map(statuses.iter().flatten()).map_or(wanted > 1, |map| {
        wanted > map.goal && slot::misplaced(&map.owners(), map.goal) == 0
    });
    let is_evicting = |status: &Status| {
        let full_bytes = status.maxmemory / 100 * FULL_PERCENT;
        status.evicts_all_keys && full_bytes > 0 && status.used_bytes >= full_bytes
    };
    is_growth && statuses.iter().flatten().any(is_evicting)
}

/// What a user can do about data that does not fit.
pub(super) fn advice(status: &Status) -> String {
    if status.evicts_all_keys {
        format!("delete keys, choose a larger plan, or {ALLOW_EVICTION}")
    } else {
        "delete keys or choose a larger plan (eviction needs an allkeys policy)".into()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_net::shard_status::Usage;

    use super::*;

    /// Checks a shrink from three shards to two. Each part is its data and resident data in MiB.
    fn shrink(usage: Usage, parts: [[(u64, u64); 2]; 3]) -> Result<(), String> {
        let status = Status {
            maxmemory: 100 << 20,
            usage: Some(usage),
            ..Status::default()
        };
        let size = |(data, resident): (u64, u64)| Size {
            keys: data,
            bytes: data << 20,
            resident_bytes: resident << 20,
        };
        let parts = parts.map(|of_shard| of_shard.map(size).to_vec());
        check_parts(&vec![status; 3], &parts, FILL_PERCENT_MAX)
    }

    #[test]
    fn only_the_shards_that_receive_keys_must_have_room() {
        let check = |parts: [[u64; 2]; 3]| {
            shrink(
                Usage::default(),
                parts.map(|part| part.map(|mib| (mib, mib))),
            )
        };
        assert_eq!(check([[58, 0], [0, 58], [29, 29]]), Ok(()));
        assert_eq!(check([[100, 0], [0, 10], [0, 58]]), Ok(()));

        let refusal = check([[58, 0], [0, 58], [0, 58]]).unwrap_err();
        assert!(
            refusal.contains("shard 1 would need about 116 MiB"),
            "{refusal}"
        );
    }

    #[test]
    fn a_tiered_shard_has_two_limits() {
        let usage = Usage {
            maxdata: 1000 << 20,
            ..Usage::default()
        };
        let none = (0, 0);
        let receive = |part| shrink(usage, [[(500, 40), none], [none; 2], [part, none]]);

        assert_eq!(receive((400, 50)), Ok(()));
        assert!(receive((500, 10)).unwrap_err().contains("maxdata"));
        assert!(receive((60, 60)).unwrap_err().contains("maxmemory"));
    }
}
