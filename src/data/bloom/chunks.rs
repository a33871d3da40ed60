//! BF.SCANDUMP and BF.LOADCHUNK, which copy a filter in Redis's chunk format.
//!
//! The first chunk describes the filter and its layers in packed little-endian fields. Every other
//! chunk is a range of one bitmap. A chunk's iterator is 1 plus the number of bitmap bytes up to
//! its end.
//!
//! Invariant: a bitmap chunk never overwrites a header, so the value is valid after every chunk.

use std::ops::Range;

use pontoon_module::{Args, Command, Error, Host, ValueType, command};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::parse_i64;

use crate::format::{Layout, NOT_FOUND, StoredLayer};
use crate::interchange::{DumpHeader, DumpLayer, bad_data};
use crate::layer::Layer;
use crate::limits::CHUNK_LEN_MAX;
use crate::update;

const HEADER_ITERATOR: usize = 1;
const DUMP_LAYER_LEN: usize = 53;

pub(crate) const BF_SCANDUMP: Command = command! {
    name: "bf.scandump",
    summary: "Returns the next part of a Bloom filter, for BF.LOADCHUNK.",
    arguments: "key cursor",
    arity: 3,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: scandump,
};

/// `BF.SCANDUMP key iterator`
pub(crate) fn scandump(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, iterator] = args else {
        return Err(Error::arity("bf.scandump"));
    };

    let value = host.read(key, ValueType::Bloom)?.ok_or(NOT_FOUND)?;
    let layout = Layout::parse(value)?;
    let iterator = parse_iterator(iterator)?;

    out.array(2);
    if iterator == 0 {
        out.len_int(HEADER_ITERATOR);
        out.bulk(&encode_layout(&layout));
    } else if let Some(range) = rest_of_bitmap(&layout, iterator - HEADER_ITERATOR) {
        let len = range.len().min(CHUNK_LEN_MAX);
        out.len_int(iterator + len);
        out.bulk(&value[range][..len]);
    } else {
        out.int(0);
        out.bulk(b"");
    }
    Ok(())
}

pub(crate) const BF_LOADCHUNK: Command = command! {
    name: "bf.loadchunk",
    summary: "Restores a part of a Bloom filter from BF.SCANDUMP.",
    arguments: "key cursor data",
    arity: 4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: loadchunk,
};

/// `BF.LOADCHUNK key iterator data`
pub(crate) fn loadchunk(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, iterator, chunk] = args else {
        return Err(Error::arity("bf.loadchunk"));
    };

    let iterator = parse_iterator(iterator)?;
    let value = host.read_for_write(key, ValueType::Bloom)?;
    if iterator == HEADER_ITERATOR {
        update::create(host, key, &decode_layout(chunk)?)?;
    } else {
        let layout = Layout::parse(value.ok_or(NOT_FOUND)?)?;
        let range = iterator
            .checked_sub(HEADER_ITERATOR + chunk.len())
            .and_then(|position| rest_of_bitmap(&layout, position))
            .filter(|range| (1..=range.len()).contains(&chunk.len()))
            .ok_or_else(|| bad_data("the chunk does not match its iterator"))?;
        host.write(key, range.start, chunk)?;
    }

    host.notify("bloom.load", key);
    out.ok();
    Ok(())
}

fn parse_iterator(text: &[u8]) -> Result<usize, Error> {
    parse_i64(text)
        .and_then(|iterator| usize::try_from(iterator).ok())
        .ok_or(Error::new("ERR iterator must be a non-negative integer"))
}

/// Returns the range of the value from a position in the joined bitmaps to the end of its layer.
fn rest_of_bitmap(layout: &Layout, mut position: usize) -> Option<Range<usize>> {
    for stored in &layout.layers {
        if position < stored.layer.bitmap_len() {
            return Some(stored.bitmap_start() + position..stored.end());
        }
        position -= stored.layer.bitmap_len();
    }
    None
}

fn encode_layout(layout: &Layout) -> Vec<u8> {
    let header = DumpHeader::of(layout);
    let mut chunk = header.items.to_le_bytes().to_vec();
    for field in [header.layers, header.options, header.expansion] {
        chunk.extend((field as u32).to_le_bytes());
    }

    for StoredLayer { layer, .. } in &layout.layers {
        chunk.extend((layer.bitmap_len() as u64).to_le_bytes());
        chunk.extend(layer.bits.to_le_bytes());
        chunk.extend(layer.items.to_le_bytes());
        chunk.extend(layer.error_rate.to_le_bytes());
        chunk.extend(layer.bits_per_item.to_le_bytes());
        chunk.extend((layer.hashes as u32).to_le_bytes());
        chunk.extend(layer.capacity.to_le_bytes());
        chunk.push(0);
    }
    chunk
}

fn decode_layout(mut chunk: &[u8]) -> Result<Layout, Error> {
    let header = decode_header(&mut chunk).ok_or_else(|| bad_data("the header is truncated"))?;
    header.into_layout(chunk.chunks(DUMP_LAYER_LEN).map(decode_layer))
}

fn decode_header(input: &mut &[u8]) -> Option<DumpHeader> {
    Some(DumpHeader {
        items: u64::from_le_bytes(take(input)?),
        layers: u32::from_le_bytes(take(input)?).into(),
        options: u32::from_le_bytes(take(input)?).into(),
        expansion: u32::from_le_bytes(take(input)?).into(),
    })
}

fn decode_layer(mut input: &[u8]) -> Option<DumpLayer> {
    Some(DumpLayer {
        bitmap_len: u64::from_le_bytes(take(&mut input)?),
        layer: Layer {
            bits: u64::from_le_bytes(take(&mut input)?),
            items: u64::from_le_bytes(take(&mut input)?),
            error_rate: f64::from_le_bytes(take(&mut input)?),
            bits_per_item: f64::from_le_bytes(take(&mut input)?),
            hashes: u32::from_le_bytes(take(&mut input)?).into(),
            capacity: u64::from_le_bytes(take(&mut input)?),
        },
        power_of_two: u8::from_le_bytes(take(&mut input)?).into(),
    })
}

fn take<const LEN: usize>(input: &mut &[u8]) -> Option<[u8; LEN]> {
    input.split_off(..LEN)?.try_into().ok()
}
