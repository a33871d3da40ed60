//! FT.AGGREGATE: passes the matches of a query through a pipeline of steps.
//!
//! Rows enter in insertion order, or nearest first after KNN. They flow one at a time, so only
//! GROUPBY, SORTBY and the reply hold memory.

mod group;
mod plan;
mod reducer;
mod request;
mod stage;

use pontoon_module::{Args, Error, command};
use pontoon_resp::ReplyBuffer;

use crate::commands::Command;
use crate::commands::{split, with_index, write_properties, write_results};
use crate::query::{Query, Scoring};
use crate::{Catalog, Host};
use plan::Plan;
use request::Request;
use stage::Pipeline;

pub(crate) const FT_AGGREGATE: Command = command! {
    name: "ft.aggregate",
    summary: "Groups, computes and sorts the results of a query.",
    arguments: "index:string query [step...]",
    arity: -3,
    since: "8.0.0",
    flags: READONLY,
    run: aggregate,
};

pub(crate) fn aggregate(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let ([name, text], options) = split("ft.aggregate", args)?;
    let request = Request::parse(options)?;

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
        let pipeline = Pipeline {
            query: &query,
            scoring,
            context,
            output: Vec::new(),
            total: matches.len() as usize,
        };
        let (total, rows) = pipeline.run(&mut plan.stages, &ids)?;

        write_results(out, total, &rows, 1, |row, out| {
            let names = plan.columns.iter().map(Vec::as_slice);
            let values: Vec<_> = names.zip(row.values.iter().cloned()).collect();
            write_properties(
                out,
                &values,
                row.document.filter(|_| plan.loads_all),
                context,
            )
        })
    })
}
