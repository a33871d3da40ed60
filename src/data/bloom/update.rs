//! Creates filters and adds items, through the host's writes.
//!
//! Invariant: an empty bitmap is the host's zero padding, so it is neither built here nor logged.

use pontoon_module::{Args, Error, Host, ValueType};

use crate::format::{Layout, NOT_FOUND, StoredLayer};
use crate::hash::ItemHash;
use crate::patch::Patch;

/// Whether an item was new, or why the filter has no room for it.
pub(crate) type Outcome = Result<bool, Error>;

/// Stores a filter with empty bitmaps.
pub(crate) fn create(host: &mut dyn Host, key: &[u8], layout: &Layout) -> Result<(), Error> {
    host.set(key, &layout.header())?;
    append_layers(host, key, &layout.layers)
}

fn append_layers(host: &mut dyn Host, key: &[u8], layers: &[StoredLayer]) -> Result<(), Error> {
    // The last byte goes first, so that the host allocates once, or refuses before any header.
    if let Some(last) = layers.last() {
        host.write(key, last.end() - 1, &[0])?;
    }

    for stored in layers {
        host.write(key, stored.offset, &stored.header())?;
    }
    Ok(())
}

/// Adds items to an existing filter, and reports the outcome for each in order. As in Redis, the
/// first item that does not fit is the last one reported.
pub(crate) fn add_items(
    host: &mut dyn Host,
    key: &[u8],
    mut items: Args<'_>,
    mut report: impl FnMut(Outcome),
) -> Result<(), Error> {
    let mut changed = false;
    while !items.is_empty() {
        let value = host
            .read_for_write(key, ValueType::Bloom)?
            .ok_or(NOT_FOUND)?;
        let (patch, new_layer) = plan_batch(value, &mut items, &mut report)?;

        for (offset, bytes) in patch.into_writes(value) {
            host.write(key, offset, &bytes)?;
            changed = true;
        }
        append_layers(host, key, new_layer.as_slice())?;
    }

    if changed {
        host.notify("bloom.add", key);
    }
    Ok(())
}

/// Consumes items until the patch is full, or until the next item needs the returned new layer.
fn plan_batch(
    value: &[u8],
    items: &mut Args<'_>,
    report: &mut impl FnMut(Outcome),
) -> Result<(Patch, Option<StoredLayer>), Error> {
    let mut layout = Layout::parse(value)?;
    let mut last = layout.last();
    let mut patch = Patch::default();
    let mut new_layer = None;

    while let Some((item, rest)) = items.split_first()
        && !patch.is_full()
    {
        let hash = ItemHash::of(item);
        let present = layout.contains(value, hash)
            || last
                .probes(hash)
                .all(|(offset, mask)| patch.get(value, offset) & mask != 0);

        if present {
            report(Ok(false));
        } else if last.layer.items < last.layer.capacity {
            for (offset, mask) in last.probes(hash) {
                patch.set_bit(value, offset, mask);
            }
            last.layer.items += 1;
            report(Ok(true));
        } else {
            match layout.grow() {
                Ok(stored) => {
                    new_layer = Some(stored);
                    break;
                }
                Err(error) => {
                    report(Err(error));
                    *items = &[];
                    break;
                }
            }
        }
        *items = rest;
    }

    patch.overwrite(value, last.offset, &last.header());
    Ok((patch, new_layer))
}
