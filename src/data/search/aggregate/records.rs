//! The part with which a shard answers FT.AGGREGATE or FT.HYBRID.
//!
//! A *record* holds everything that the stages load from one document. The merging shard runs the
//! stages on the records of all shards, in the order in which one node would have read those
//! documents. Even the rounding of a sum is therefore that of one node.

use pontoon_module::{Args, Error};
use pontoon_resp::ReplyBuffer;

use super::plan::Plan;
use super::stage::Pipeline;
use crate::budget::Budget;
use crate::query::Arrival;
use crate::shards::{Decoder, Encoder, PartKind};
use crate::value::Value;

pub(super) struct Record<'a> {
    arrival: Arrival,
    values: &'a [u8],
    /// The names and values of all fields, after `LOAD *`.
    fields: &'a [u8],
}

impl<'a> Record<'a> {
    pub(super) fn value(&self, position: usize, budget: &Budget) -> Result<Value, Error> {
        budget.spend(position)?;
        let mut values = Decoder(self.values);
        for _ in 0..position {
            values.skip_value()?;
        }
        values.value()
    }

    pub(super) fn fields(&self) -> Result<Vec<(&'a [u8], Value)>, Error> {
        let mut decoder = Decoder(self.fields);
        let mut fields = Vec::new();
        while !decoder.is_empty() {
            fields.push((decoder.bytes()?, Value::text(decoder.bytes()?)));
        }
        Ok(fields)
    }
}

/// Writes this shard's total and the records of `ids`. `start` writes a record's first values.
pub(super) fn write(
    plan: &Plan<'_>,
    pipeline: &Pipeline<'_>,
    (total, ids): (usize, &[u32]),
    start: impl Fn(u32, &mut Encoder),
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let context = plan.context;
    let mut part = PartKind::Contribution.start();
    part.count(total);

    let mut values = Encoder::default();
    let mut fields = Encoder::default();
    for id in context.read_ahead(ids.iter().copied(), |&id| Some(id)) {
        values.0.clear();
        start(id, &mut values);
        context.budget.scoped(|| {
            for stage in plan.stages.iter().filter(|stage| stage.reads_document()) {
                let value = pipeline.read(stage, id)?;
                context.budget.reserve(value.bytes())?;
                values.value(&value);
            }
            Ok(())
        })?;

        fields.0.clear();
        if plan.returns_all_fields() {
            context.read(id, |reader| {
                reader.each(&mut |name, value| {
                    fields.bytes(name);
                    fields.bytes(value);
                });
                Ok(())
            })?;
        }

        let len = size_of::<Arrival>() + values.0.len() + fields.0.len();
        context.budget.reserve(len)?;
        plan.query.arrival(id, context).encode(&mut part);
        part.bytes(&values.0);
        part.bytes(&fields.0);
    }

    out.bulk(&part.0);
    Ok(())
}

/// Returns the sum of the shards' totals, and their records in order.
pub(super) fn merge<'a>(
    parts: Args<'a>,
    budget: &Budget,
) -> Result<(usize, Vec<Record<'a>>), Error> {
    let mut total = 0;
    let mut records = Vec::new();
    for part in parts {
        let mut part = Decoder(part);
        total += part.count()?;
        while !part.is_empty() {
            budget.reserve(size_of::<Record<'_>>())?;
            records.push(Record {
                arrival: Arrival::decode(&mut part)?,
                values: part.bytes()?,
                fields: part.bytes()?,
            });
        }
    }

    records.sort_by_key(|record| record.arrival);
    Ok((total, records))
}
