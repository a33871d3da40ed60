//! FT.HYBRID: runs a text query and a vector query, and merges their results into one ranking.
//!
//! The merged documents enter the steps of an aggregation with the best first. Their scores are
//! properties that those steps can load.

mod request;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use pontoon_module::{Args, Error, command};
use pontoon_resp::ReplyBuffer;
use roaring::RoaringBitmap;

use super::plan::Plan;
use super::records::{self, Record};
use super::stage::Pipeline;
use crate::commands::{Command, split, with_index};
use crate::index::number_key;
use crate::limits::CLUSTER_VERSION_OF_ADDITIONS;
use crate::query::{Context, Query, Scoring};
use crate::ranking::Ranking;
use crate::shards::{Encoder, Round};
use crate::value::Value;
use crate::{Catalog, Host};
use request::{COMBINED_SCORE, Fusion, Request};

pub(crate) const FT_HYBRID: Command = command! {
    name: "ft.hybrid",
    summary: "Merges the results of a text query and a vector query.",
    arguments: "index:string SEARCH query VSIM (field vector) [option...]",
    arity: -7,
    since: "8.4.0",
    cluster_version: CLUSTER_VERSION_OF_ADDITIONS,
    flags: READONLY,
    properties: QUERY,
    run: hybrid,
};

/// Documents with their scores, the best first.
type Ranked = Vec<(u32, f64)>;

/// A shard's record starts with the document's score in the text query and in the vector query.
const SCORES_PER_RECORD: usize = 2;

fn hybrid(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    hybrid_in(catalog, host, args, None, out)
}

pub(crate) fn hybrid_in(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    round: Option<&Round<'_>>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let started = Instant::now();
    let ([name], options) = split("ft.hybrid", args)?;
    let mut request = Request::parse(options)?;
    request.aggregation.options.round = round;
    let options = &request.aggregation.options;

    with_index(catalog, host, name, options, |context| {
        let mut query = parse_without_knn(request.text, &request, context)?;
        let parts = round.and_then(Round::parts);
        let (_, records) = records::merge(parts.unwrap_or_default(), context.budget)?;

        let (by_text, by_vector) = if parts.is_some() {
            let neighbors = request.window.min(request.vector.extent.neighbors_max());
            let by_text = best_records(&records, 0, request.window, context)?;
            (by_text, best_records(&records, 1, neighbors, context)?)
        } else {
            let Some(matches) = query.run_or_report(true, options, context, out)? else {
                return Ok(());
            };
            let scoring = Scoring::new(&query, &matches, options, context)?;
            let score = |id| scoring.score(id);
            let by_text = best(matches.iter(), request.window, score, context)?;
            (by_text, similar(&request, context)?)
        };

        // Records are already in insertion order.
        let combined = request.fusion.combine(&by_text, &by_vector);
        let mut ids: Vec<u32> = combined.keys().copied().collect();
        ids.sort_by_cached_key(|id| {
            let sequence = parts
                .is_none()
                .then(|| context.index.documents.sequence(*id));
            (Reverse(number_key(combined[id])), sequence)
        });

        let scores = [by_text, by_vector].map(BTreeMap::from_iter);
        query.add_scores(request.text_alias, scores[0].clone(), context)?;
        query.add_scores(request.vector_alias, scores[1].clone(), context)?;
        query.add_scores(request.combined_alias, combined.clone(), context)?;
        query.add_scores(Some(COMBINED_SCORE), combined, context)?;

        let mut plan = Plan::new(&request.aggregation, &query, context)?;
        let scoring = Scoring::new(&query, &RoaringBitmap::new(), options, context)?;
        let mut pipeline = Pipeline::new(&query, scoring, context, ids.len());
        if parts.is_some() {
            plan.receive(&records, SCORES_PER_RECORD);
            pipeline.records = &records;
        } else if round.is_some() {
            let start = |id, values: &mut Encoder| {
                for score in scores.iter().map(|scores| scores.get(&id)) {
                    values.value(&score.map_or(Value::Missing, |score| Value::Number(*score)));
                }
            };
            return records::write(&plan, &pipeline, (ids.len(), &ids), start, out);
        }
        let (total, rows) = pipeline.run(&mut plan.stages, &ids)?;

        out.map(4);
        out.simple("total_results");
        out.len_int(total);
        out.simple("results");
        out.array(rows.len());
        for row in context.read_ahead(rows.iter(), |row| row.document) {
            plan.write_row(out, row)?;
        }
        out.simple("warnings");
        out.array(0);
        out.simple("execution_time");
        out.double(started.elapsed().as_secs_f64() * 1000.0);
        Ok(())
    })
}

fn parse_without_knn(
    text: &[u8],
    request: &Request<'_>,
    context: &Context<'_>,
) -> Result<Query, Error> {
    let query = Query::parse(text, &request.aggregation.options, context)?;
    if query.has_vectors() {
        return Err(Error::new(
            "ERR in FT.HYBRID, a vector query belongs after VSIM, not in SEARCH or FILTER",
        ));
    }
    Ok(query)
}

/// The results of the vector query, with similarities in place of their distances.
fn similar(request: &Request<'_>, context: &Context<'_>) -> Result<Ranked, Error> {
    let mut query = parse_without_knn(request.filter, request, context)?;
    let search = query.add_vector_search(&request.vector, context)?;
    let matches = query.run(&request.aggregation.options, context)?;

    let similarity = |id| Ok(query.similarity(search, id, context));
    best(matches.iter(), request.window, similarity, context)
}

/// The `count` documents with the highest scores. Insertion order breaks ties.
fn best(
    ids: impl Iterator<Item = u32>,
    count: usize,
    score_of: impl Fn(u32) -> Result<f64, Error>,
    context: &Context<'_>,
) -> Result<Ranked, Error> {
    let mut ranking = Ranking::new(count);
    for id in ids {
        let score = score_of(id)?;
        let rank = (
            Reverse(number_key(score)),
            context.index.documents.sequence(id),
        );
        ranking.offer((rank, id, score.to_bits()), 0, context.budget)?;
    }

    let ranked = ranking.finish(context.budget)?.into_iter();
    Ok(ranked
        .map(|(_, id, bits)| (id, f64::from_bits(bits)))
        .collect())
}

/// Like [`best`], for the score at `position` in the records that have one.
fn best_records(
    records: &[Record<'_>],
    position: usize,
    count: usize,
    context: &Context<'_>,
) -> Result<Ranked, Error> {
    let mut ranked = Vec::new();
    for (id, record) in (0..).zip(records) {
        if let Value::Number(score) = record.value(position, context.budget)? {
            ranked.push((id, score));
        }
    }

    ranked.sort_by_key(|(_, score)| Reverse(number_key(*score)));
    ranked.truncate(count);
    Ok(ranked)
}

impl Fusion {
    fn combine(self, by_text: &Ranked, by_vector: &Ranked) -> BTreeMap<u32, f64> {
        let mut combined = BTreeMap::new();
        for (side, list) in [by_text, by_vector].into_iter().enumerate() {
            for (position, &(id, score)) in list.iter().enumerate() {
                *combined.entry(id).or_default() += match self {
                    Fusion::Reciprocal { constant } => 1.0 / (constant + (position + 1) as f64),
                    Fusion::Linear { weights } => weights[side] * score,
                };
            }
        }
        combined
    }
}
