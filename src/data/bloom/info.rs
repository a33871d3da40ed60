//! The commands that describe a filter.

use pontoon_module::{Args, Command, Error, Host, command};
use pontoon_resp::ReplyBuffer;

use crate::format::{Layout, NOT_FOUND, StoredLayer};

pub(crate) const BF_CARD: Command = command! {
    name: "bf.card",
    summary: "Returns the number of items that were added to a Bloom filter.",
    arguments: "key",
    arity: 2,
    since: "8.0.0",
    flags: READONLY | FAST,
    keys: [one(1, RO | ACCESS)],
    run: card,
};

/// `BF.CARD key`
pub(crate) fn card(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key] = args else {
        return Err(Error::arity("bf.card"));
    };

    let items = Layout::read(host, key)?.map_or(0, |layout| layout.items());
    out.int(items as i64);
    Ok(())
}

pub(crate) const BF_INFO: Command = command! {
    name: "bf.info",
    summary: "Returns the capacity and size of a Bloom filter.",
    arguments: "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY | FAST,
    keys: [one(1, RO | ACCESS)],
    run: info,
};

/// `BF.INFO key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]`
pub(crate) fn info(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let ([_, key] | [_, key, _]) = args else {
        return Err(Error::arity("bf.info"));
    };

    let layout = Layout::read(host, key)?.ok_or(NOT_FOUND)?;
    let capacities = layout.layers.iter().map(|stored| stored.layer.capacity);
    let layers = layout.layers.len() as u64;
    let expansion = layout.scales.then_some(layout.expansion.into());
    let mut fields = vec![
        ("CAPACITY", "Capacity", Some(capacities.sum::<u64>())),
        ("SIZE", "Size", Some(layout.value_len() as u64)),
        ("FILTERS", "Number of filters", Some(layers)),
        ("ITEMS", "Number of items inserted", Some(layout.items())),
        ("EXPANSION", "Expansion rate", expansion),
    ];

    if let Some(selected) = args.get(2) {
        fields.retain(|(name, ..)| selected.eq_ignore_ascii_case(name.as_bytes()));
        if fields.is_empty() {
            return Err(Error::new("ERR invalid information value"));
        }
    }

    // RESP2 returns a selected field without its label.
    let labeled = out.is_resp3() || fields.len() > 1;
    if labeled {
        out.map(fields.len());
    } else {
        out.array(1);
    }

    for (_, label, number) in fields {
        if labeled {
            out.simple(label);
        }
        match number {
            Some(number) => out.int(number as i64),
            None => out.null(),
        }
    }
    Ok(())
}

pub(crate) const BF_DEBUG: Command = command! {
    name: "bf.debug",
    summary: "Describes the layers of a Bloom filter.",
    arguments: "key",
    arity: 2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: debug,
};

/// `BF.DEBUG key`
pub(crate) fn debug(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key] = args else {
        return Err(Error::arity("bf.debug"));
    };

    let layout = Layout::read(host, key)?.ok_or(NOT_FOUND)?;
    out.array(1 + layout.layers.len());
    out.bulk_display(format_args!("size:{}", layout.items()));

    for StoredLayer { layer, .. } in &layout.layers {
        out.bulk_display(format_args!(
            "bytes:{} bits:{} hashes:{} hashwidth:64 capacity:{} size:{} ratio:{}",
            layer.bitmap_len(),
            layer.bits,
            layer.hashes,
            layer.capacity,
            layer.items,
            format_rate(layer.error_rate)
        ));
    }
    Ok(())
}

/// Formats a number between 0 and 1 as C's `%g` does.
fn format_rate(rate: f64) -> String {
    let rounded: f64 = format!("{rate:.5e}").parse().unwrap_or(rate);
    match format!("{rounded:e}").split_once("e-") {
        Some((digits, exponent)) if rounded < 1e-4 => format!("{digits}e-{exponent:0>2}"),
        _ => rounded.to_string(),
    }
}
