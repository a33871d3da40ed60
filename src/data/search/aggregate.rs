//! FT.AGGREGATE: passes the matches of a query through a pipeline of steps.
//!
//! Rows enter in insertion order, or nearest first after KNN. They flow one at a time, so only
//! GROUPBY, SORTBY and the reply or cursor hold memory.

mod group;
mod hybrid;
mod plan;
mod reducer;
mod request;
mod stage;

use pontoon_module::{Args, Error, command};
use pontoon_resp::ReplyBuffer;

pub(crate) use hybrid::FT_HYBRID;

use crate::commands::{Command, label, split, with_index, write_frame, write_row};
use crate::cursors::Cursor;
use crate::query::{Query, Scoring};
use crate::{Catalog, Host};
use plan::Plan;
use request::Request;
use stage::Pipeline;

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
    let ([name, text], options) = split("ft.aggregate", args)?;
    let request = Request::parse(text, options)?;

    with_index(catalog, host, name, &request.options, |context| {
        let mut query = Query::parse(text, &request.options, context)?;
        let matches = query.run(&request.options, context)?;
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
        let pipeline = Pipeline::new(&query, scoring, context, matches.len() as usize);
        let (total, rows) = pipeline.run(&mut plan.stages, &ids)?;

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
        context.host.cursors().open(cursor, context.host, out)
    })
}
