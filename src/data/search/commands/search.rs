//! FT.SEARCH: orders the matches of a query, and returns one page of them. FT.EXPLAIN takes
//! the same arguments.
//!
//! Without SORTBY, matches are ordered by score and then by KNN distance. Insertion order breaks
//! the remaining ties.

mod excerpts;
pub(crate) mod hits;

use std::cmp::Reverse;

use pontoon_module::{Args, Error, command};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::format_significant;
use roaring::RoaringBitmap;

use super::{label, split, with_index, write_frame, write_properties, write_row};
use crate::arguments::{Aliased, Arguments, about};
use crate::commands::Command;
use crate::index::number_key;
use crate::language::lowercase;
use crate::limits::{self, CLUSTER_VERSION_OF_ADDITIONS, FIELDS_MAX, RESULTS_MAX};
use crate::property::Property;
use crate::query::{Context, Options, Query, Scoring};
use crate::ranking::{Ranking, SortKey};
use crate::shards::{Decoder, PartKind, Round};
use crate::value::Value;
use crate::{Catalog, Host};
use excerpts::Excerpts;

const DEFAULT_PAGE_LEN: usize = 10;
/// The number of returned keys that the host looks up together.
const USES_PER_CALL: usize = 16;

#[derive(Default)]
struct Request<'a> {
    options: Options<'a>,
    offset: usize,
    count: usize,
    sort_by: Option<&'a [u8]>,
    descending: bool,
    returned: Option<Vec<Aliased<'a>>>,
    excerpts: Excerpts<'a>,
    no_content: bool,
    with_scores: bool,
    with_payloads: bool,
    with_sort_keys: bool,
}

impl<'a> Request<'a> {
    fn parse(query: &[u8], mut args: Arguments<'a>) -> Result<Request<'a>, Error> {
        let mut request = Request {
            count: DEFAULT_PAGE_LEN,
            ..Request::default()
        };
        while let Some(option) = args.keyword().as_deref() {
            match option {
                "LIMIT" => (request.offset, request.count) = args.limit(RESULTS_MAX)?,
                "SORTBY" if request.sort_by.is_some() => {
                    return Err(Error::new("Multiple SORTBY steps are not allowed"));
                }
                "SORTBY" => {
                    let name = args.value(option)?;
                    request.sort_by = Some(name.strip_prefix(b"@").unwrap_or(name));
                    request.descending = args.descending();
                }
                "RETURN" => request
                    .returned
                    .get_or_insert_default()
                    .extend(args.aliased_list(option)?),
                "HIGHLIGHT" => request.excerpts.parse_highlight(&mut args)?,
                "SUMMARIZE" => request.excerpts.parse_summary(&mut args)?,
                "NOCONTENT" => request.no_content = true,
                "WITHSCORES" => request.with_scores = true,
                "WITHPAYLOADS" => request.with_payloads = true,
                "WITHSORTKEYS" => request.with_sort_keys = true,
                "FILTER" => request.options.numeric_filters.push(args.take(option, 3)?),
                "GEOFILTER" => request.options.geo_filters.push(args.take(option, 5)?),
                _ => request.options.parse(option, &mut args)?,
            }
        }

        request.no_content |= request.returned.as_ref().is_some_and(Vec::is_empty);
        request.options.infer_dialect(query);
        Ok(request)
    }

    /// Whether scores decide the order, or appear in the reply.
    fn needs_scores(&self) -> bool {
        self.count > 0 && (self.sort_by.is_none() || self.with_scores)
    }

    fn parts_per_result(&self) -> usize {
        let extras = [
            self.with_scores,
            self.with_payloads,
            self.with_sort_keys,
            !self.no_content,
        ];
        1 + extras.into_iter().map(usize::from).sum::<usize>()
    }

    fn sort_property(
        &self,
        query: &Query,
        context: &Context<'_>,
    ) -> Result<Option<Property>, Error> {
        let resolve = |name| match query.resolve(&context.index.schema, name)? {
            Property::Other(_) | Property::Absent => {
                Err(about("Property", name, "not loaded nor in schema"))
            }
            property => Ok(property),
        };
        self.sort_by.map(resolve).transpose()
    }
}

pub(super) const FT_SEARCH: Command = command! {
    name: "ft.search",
    summary: "Returns the documents that match a query.",
    arguments: "index:string query [NOCONTENT] [WITHSCORES] [RETURN (count field...)] \
        [SUMMARIZE] [HIGHLIGHT] [SORTBY (field [ASC | DESC])] [LIMIT (offset count)] \
        [PARAMS (count parameter...)] [TIMEOUT milliseconds] [DIALECT version]",
    arity: -3,
    since: "8.0.0",
    flags: READONLY,
    properties: QUERY,
    run: search,
};

pub(super) fn search(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    search_in(catalog, host, args, None, out)
}

pub(crate) fn search_in(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    round: Option<&Round<'_>>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let ([name, text], options) = split("ft.search", args)?;
    let mut request = Request::parse(text, options)?;
    request.options.round = round;

    let page = with_index(catalog, host, name, &request.options, |context| {
        let mut query = Query::parse(text, &request.options, context)?;
        request.excerpts.check(&context.index.schema)?;
        let sort_by = request.sort_property(&query, context)?;
        let matches =
            query.run_or_report(request.needs_scores(), &request.options, context, out)?;
        let Some(matches) = matches else {
            return Ok(Vec::new());
        };

        let scoring = Scoring::new(&query, &matches, &request.options, context)?;
        let search = Search {
            request: &request,
            query: &query,
            context,
            is_scored: sort_by.is_none() && !scoring.is_uniform(),
            scoring,
            sort_by,
        };
        if let Some(round) = round {
            return search.write_hits(round, &matches, out);
        }

        let mut page = search.rank(&matches, request.offset + request.count)?;
        page.drain(..request.offset.min(page.len()));
        search.write(out, matches.len() as usize, &page)?;
        Ok(page)
    })?;

    if let Some(index) = catalog.find(name)?.contents() {
        for ids in page.chunks(USES_PER_CALL) {
            let keys: Vec<_> = ids.iter().map(|&id| index.documents.key(id)).collect();
            host.record_uses(&keys);
        }
    }
    Ok(())
}

pub(super) const FT_EXPLAIN: Command = command! {
    name: "ft.explain",
    summary: "Returns the tree of clauses that a query stands for.",
    arguments: "index:string query [DIALECT version]",
    arity: -3,
    since: "8.0.0",
    cluster_version: CLUSTER_VERSION_OF_ADDITIONS,
    flags: READONLY,
    properties: QUERY,
    run: explain,
};

fn explain(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    explain_in(catalog, host, args, None, out)
}

pub(super) const FT_EXPLAINCLI: Command = command! {
    name: "ft.explaincli",
    summary: "Returns the lines of FT.EXPLAIN as an array.",
    arguments: "index:string query [DIALECT version]",
    arity: -3,
    since: "8.0.0",
    cluster_version: CLUSTER_VERSION_OF_ADDITIONS,
    flags: READONLY,
    properties: QUERY,
    run: explain,
};

pub(crate) fn explain_in(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    round: Option<&Round<'_>>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let is_list = args[0].eq_ignore_ascii_case(b"ft.explaincli");
    let command = if is_list {
        "ft.explaincli"
    } else {
        "ft.explain"
    };
    let ([name, text], options) = split(command, args)?;
    let mut options = Request::parse(text, options)?.options;
    options.explains = true;
    options.round = round;

    // The tree is the same on all shards, but each has only some of the terms that it lists.
    let parts = round.and_then(Round::parts).unwrap_or_default();
    let mut parts: Vec<_> = parts.iter().map(|part| Decoder(part)).collect();
    let mut own_part = PartKind::Contribution.start();
    let mut choose_terms = |terms: Vec<String>| {
        if !parts.is_empty() {
            return next_terms(&mut parts);
        }
        own_part.count(terms.len());
        for term in &terms {
            own_part.bytes(term.as_bytes());
        }
        Ok(terms)
    };
    let lines = with_index(catalog, host, name, &options, |context| {
        Query::parse(text, &options, context)?.explain(context, &mut choose_terms)
    })?;

    if round.is_some() && parts.is_empty() {
        out.bulk(&own_part.0);
    } else if is_list {
        out.array(lines.len());
        lines.iter().for_each(|line| out.bulk(line.as_bytes()));
    } else {
        out.verbatim(*b"txt", (lines.join("\n") + "\n").as_bytes());
    }
    Ok(())
}

/// Reads the terms that the shards have for the next word of FT.EXPLAIN.
fn next_terms(parts: &mut [Decoder<'_>]) -> Result<Vec<String>, Error> {
    let mut terms = Vec::new();
    for part in parts {
        for _ in 0..part.count()? {
            let term = part.text()?;
            if !terms.contains(&term) {
                terms.push(term);
            }
        }
    }
    Ok(terms)
}

struct Search<'a> {
    request: &'a Request<'a>,
    query: &'a Query,
    context: &'a Context<'a>,
    scoring: Scoring<'a>,
    /// Whether scores decide the order.
    is_scored: bool,
    sort_by: Option<Property>,
}

impl<'a> Search<'a> {
    /// The first `count` matches, in order.
    fn rank(&self, matches: &RoaringBitmap, count: usize) -> Result<Vec<u32>, Error> {
        let context = self.context;
        if count == 0 || (!self.is_scored && self.sort_by.is_none() && self.query.nearest.is_none())
        {
            return context.oldest(matches, count);
        }

        let leading = match self.sort_by {
            Some(Property::Field(field)) => {
                context.leading(field, self.request.descending, matches, count)?
            }
            _ => None,
        };
        let mut ranking = Ranking::new(count);
        let candidates = leading.as_ref().unwrap_or(matches).iter();
        for id in context.read_ahead(candidates, |&id| Some(id)) {
            let score = self.ranking_score(id)?;
            let value = self.sort_value(id)?;
            let bytes = value.bytes();
            let key = SortKey::new(value, self.request.descending);
            let rank = (
                Reverse(number_key(score)),
                key,
                context.index.documents.sequence(id),
            );
            ranking.offer((rank, id), bytes, context.budget)?;
        }
        Ok(ranking
            .finish(context.budget)?
            .into_iter()
            .map(|(_, id)| id)
            .collect())
    }

    fn ranking_score(&self, id: u32) -> Result<f64, Error> {
        if self.is_scored {
            self.scoring.score(id)
        } else {
            Ok(0.0)
        }
    }

    fn sort_value(&self, id: u32) -> Result<Value, Error> {
        let Some(property) = &self.sort_by else {
            return Ok(self
                .query
                .nearest
                .map_or(Value::Missing, |search| self.query.distance(search, id)));
        };

        let fields = &self.context.index.schema.fields;
        Ok(
            match (self.query.value(property, id, self.context)?, property) {
                (Value::Text(text), Property::Field(field))
                    if fields[*field].sorts_in_lowercase() =>
                {
                    Value::text(&lowercase(&text))
                }
                (value, _) => value,
            },
        )
    }

    /// The named properties of each result. As in Redis, distances and the sort key come first.
    fn columns(&self) -> Result<Vec<(&'a [u8], Property)>, Error> {
        let leading = || {
            self.query
                .distances()
                .map(|(name, _)| name)
                .chain(self.request.sort_by)
        };
        let mut wanted = match &self.request.returned {
            Some(returned) => returned.clone(),
            None => leading().map(|name| (name, None)).collect(),
        };
        limits::check(wanted.len(), FIELDS_MAX, "properties in a result")?;
        wanted
            .sort_by_cached_key(|(source, _)| leading().take_while(|name| name != source).count());

        let schema = &self.context.index.schema;
        let mut columns = Vec::new();
        for (source, alias) in wanted {
            let name = alias.unwrap_or(source);
            if columns.iter().all(|(other, _)| *other != name) {
                columns.push((name, self.query.resolve(schema, source)?));
            }
        }

        // Without RETURN, an excerpt takes the place of a hash's field, or joins a JSON document.
        for (number, field) in schema.fields.iter().enumerate() {
            let name = if schema.on_json {
                &field.name
            } else {
                &field.location.identifier
            };
            let is_wanted =
                self.request.returned.is_none() && self.request.excerpts.applies_to(field);
            if is_wanted && columns.iter().all(|(other, _)| other != name) {
                columns.push((name, Property::Field(number)));
            }
        }
        Ok(columns)
    }

    fn write(&self, out: &mut ReplyBuffer, total: usize, page: &[u32]) -> Result<(), Error> {
        let columns = self.columns()?;
        let parts = self.request.parts_per_result();
        write_frame(out, total, page.len(), parts, |out| {
            let mut ids = self
                .context
                .read_ahead(page.iter().copied(), |&id| Some(id));
            ids.try_for_each(|id| self.write_result(out, &columns, id))
        })
    }

    fn write_result(
        &self,
        out: &mut ReplyBuffer,
        columns: &[(&'a [u8], Property)],
        id: u32,
    ) -> Result<(), Error> {
        let request = self.request;
        let context = self.context;

        write_row(out, request.parts_per_result(), |out| {
            let key = context.index.documents.key(id);
            context.budget.spend_bytes(key.len())?;
            label(out, "id").bulk(key);
            if request.with_scores {
                label(out, "score").double(self.scoring.score(id)?);
            }
            if request.with_payloads {
                context.payload(id)?.write(label(out, "payload"));
            }
            if request.with_sort_keys {
                label(out, "sortkey").bulk_or_null(self.sort_key_text(id)?.as_deref());
            }
            if request.no_content {
                return Ok(());
            }

            let values = context
                .budget
                .scoped(|| self.load_with_excerpts(columns, id))?;
            let document = request.returned.is_none().then_some(id);
            write_properties(label(out, "extra_attributes"), &values, document, context)
        })
    }

    fn load_with_excerpts(
        &self,
        columns: &[(&'a [u8], Property)],
        id: u32,
    ) -> Result<Vec<(&'a [u8], Value)>, Error> {
        let excerpts = &self.request.excerpts;
        let mut values = self.load(columns, id)?;
        if !excerpts.is_wanted() {
            return Ok(values);
        }

        let context = self.context;
        let matching = self.query.matching_words(id, context)?;
        for ((_, property), (_, value)) in columns.iter().zip(&mut values) {
            let fields = &context.index.schema.fields;
            let field = match property {
                Property::Field(number) => fields.get(*number),
                Property::Other(location) => fields
                    .iter()
                    .find(|field| field.location.identifier == location.identifier),
                _ => None,
            };
            if let Some(field) = field.filter(|field| excerpts.applies_to(field))
                && let Some(text) = value.as_text()
            {
                *value = Value::text(&excerpts.apply(field, text, &matching, context.budget)?);
            }
        }
        Ok(values)
    }

    fn sort_key_text(&self, id: u32) -> Result<Option<Vec<u8>>, Error> {
        let value = self.sort_value(id)?;
        self.context.budget.spend_bytes(value.bytes())?;
        Ok(match value {
            _ if self.sort_by.is_none() => None,
            Value::Number(number) => {
                Some(format!("#{}", format_significant(number).as_str()).into_bytes())
            }
            _ => value.as_text().map(|text| [b"$", text].concat()),
        })
    }

    fn load(
        &self,
        columns: &[(&'a [u8], Property)],
        id: u32,
    ) -> Result<Vec<(&'a [u8], Value)>, Error> {
        // Distances alone need no document.
        let distances = columns.iter().map(|(name, property)| match property {
            Property::Distance(search) => Some((*name, self.query.distance(*search, id))),
            _ => None,
        });
        if let Some(values) = distances.collect::<Option<Vec<_>>>() {
            return Ok(values);
        }

        self.context.read(id, |reader| {
            let mut values = Vec::with_capacity(columns.len());
            for (name, property) in columns {
                let value = match property {
                    Property::Distance(search) => self.query.distance(*search, id),
                    _ => reader.text(property)?,
                };
                self.context.budget.reserve(value.bytes())?;
                values.push((*name, value));
            }
            Ok(values)
        })
    }
}
