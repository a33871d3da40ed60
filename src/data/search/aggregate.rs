//! FT.AGGREGATE: passes the matches of a query through a pipeline of steps.
//!
//! Rows enter in insertion order, or nearest first after KNN. They flow one at a time, so only
//! GROUPBY, SORTBY and the reply or cursor hold memory.

mod group;
mod hybrid;
mod plan;
mod records;
mod reducer;
mod request;
mod stage;

use pontoon_module::{Args, Error, command};
use pontoon_resp::ReplyBuffer;
use roaring::RoaringBitmap;

pub(crate) use hybrid::{FT_HYBRID, hybrid_in};

use crate::commands::{Command, label, split, with_index, write_frame, write_row};
use crate::cursors::Cursor;
use crate::query::{Context, Query, Scoring};
use crate::shards::Round;
use crate::{Catalog, Host};
use plan::Plan;
use request::Request;
use stage::{Pipeline, Row, Stage};

pub(crate) const FT_AGGREGATE: Command = command! {
    name: "ft.aggregate",
    summary: "Groups, computes and sorts the results of a query.",
    arguments: "index:string query [step...] [WITHCURSOR]",
    arity: -3,
    since: "8.0.0",
    flags: READONLY,
    properties: QUERY,
    run: aggregate,
};

pub(crate) fn aggregate(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    aggregate_in(catalog, host, args, None, out)
}

pub(crate) fn aggregate_in(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    round: Option<&Round<'_>>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let ([name, text], options) = split("ft.aggregate", args)?;
    let mut request = Request::parse(text, options)?;
    request.options.round = round;

    with_index(catalog, host, name, &request.options, |context| {
        let mut query = Query::parse(text, &request.options, context)?;
        if let Some(parts) = round.and_then(Round::parts) {
            return merge(&request, &query, parts, context, out);
        }

        let matches = query.run_or_report(request.adds_scores, &request.options, context, out)?;
        let Some(matches) = matches else {
            return Ok(());
        };
        let mut plan = Plan::new(&request, &query, context)?;

        let count = if query.nearest.is_some() {
            usize::MAX
        } else {
            plan.rows_needed()
        };
        let mut ids = context.oldest(&matches, count)?;
        if let Some(search) = query.nearest {
            ids.sort_by_cached_key(|&id| query.distance(search, id));
        }

        let scoring = Scoring::new(&query, &matches, &request.options, context)?;
        let total = matches.len() as usize;
        let mut pipeline = Pipeline::new(&query, scoring, context, total);
        if round.is_some() {
            let (total, ids) = select(&mut plan, &mut pipeline, (total, ids))?;
            return records::write(&plan, &pipeline, (total, &ids), |_, _| {}, out);
        }

        let result = pipeline.run(&mut plan.stages, &ids)?;
        write_reply(&request, &plan, result, out)
    })
}

/// Narrows a shard's total and matches to those that can affect the result of all shards.
fn select(
    plan: &mut Plan<'_>,
    pipeline: &mut Pipeline<'_>,
    (total, ids): (usize, Vec<u32>),
) -> Result<(usize, Vec<u32>), Error> {
    let count = plan.selecting_stages();
    let stages = &mut plan.stages[..count];
    match stages.last_mut() {
        None => return Ok((total, ids)),
        // The offset applies to the rows of all shards together.
        Some(Stage::Limit { rows, .. }) => rows.start = 0,
        Some(_) => {}
    }

    let (total, rows) = plan.context.budget.scoped(|| pipeline.run(stages, &ids))?;
    Ok((total, rows.iter().filter_map(|row| row.document).collect()))
}

/// Runs the stages on the records of all shards.
fn merge(
    request: &Request<'_>,
    query: &Query,
    parts: Args<'_>,
    context: &Context<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let (total, mut records) = records::merge(parts, context.budget)?;
    let total = total.min(query.neighbors_max());
    records.truncate(query.neighbors_max());

    // The shards have applied these filters, and counted rows that they have not sent.
    let mut plan = Plan::new(request, query, context)?;
    let mut selecting = 0..plan.selecting_stages();
    plan.stages
        .retain(|stage| selecting.next().is_none() || !matches!(stage, Stage::Filter { .. }));
    plan.receive(&records, 0);

    let scoring = Scoring::new(query, &RoaringBitmap::new(), &request.options, context)?;
    let mut pipeline = Pipeline::new(query, scoring, context, total);
    pipeline.records = &records;
    let positions: Vec<u32> = (0..records.len() as u32).collect();
    let result = pipeline.run(&mut plan.stages, &positions)?;
    write_reply(request, &plan, result, out)
}

/// Writes the rows, or opens a cursor on them.
fn write_reply(
    request: &Request<'_>,
    plan: &Plan<'_>,
    (total, rows): (usize, Vec<Row>),
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let context = plan.context;
    let count = rows.len();
    let mut rows = context.read_ahead(rows.into_iter(), |row| row.document);
    let write = |out: &mut ReplyBuffer, row| {
        write_row(out, 1, |out| {
            plan.write_row(label(out, "extra_attributes"), &row)
        })
    };
    let Some(cursor_options) = request.cursor else {
        return write_frame(out, total, count, 1, |out| {
            rows.try_for_each(|row| write(out, row))
        });
    };

    let mut encoded = ReplyBuffer::new(out.proto());
    let mut offsets = vec![0];
    for row in rows {
        let start = encoded.len();
        context.budget.release(row.bytes());
        write(&mut encoded, row)?;
        offsets.push(encoded.len());
        // The cursor takes a copy.
        context
            .budget
            .reserve(2 * (encoded.len() - start + size_of::<usize>()))?;
    }

    context.budget.check_time()?;
    let cursor = Cursor::new(context.index_id, cursor_options, total, &encoded, offsets);
    let shard = request.options.round.map_or(0, |round| round.merging_shard);
    context
        .host
        .cursors()
        .open(cursor, shard, context.host, out)
}
