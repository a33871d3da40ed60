//! The commands that describe indexes: FT.INFO, FT._LIST and FT.TAGVALS.
//!
//! Clients read the start of a field's description by position, so its order must not change.

mod summary;

use std::collections::BTreeSet;

use pontoon_module::{Args, Error, command};
use pontoon_resp::{Deferred, ReplyBuffer};
use roaring::RoaringBitmap;

use super::{check_access, exactly, with_index};
use crate::commands::Command;
use crate::index::{Figures, Store, Token};
use crate::query::{Context, Options};
use crate::schema::{Field, FieldType, Schema};
use crate::shards::{Decoder, PartKind, Round};
use crate::{Catalog, Host};
use summary::Summary;

/// Writes a map whose length is not known in advance.
struct MapWriter<'a> {
    out: &'a mut ReplyBuffer,
    header: Deferred,
    pairs: usize,
}

impl<'a> MapWriter<'a> {
    fn new(out: &'a mut ReplyBuffer) -> MapWriter<'a> {
        MapWriter {
            header: out.deferred(),
            out,
            pairs: 0,
        }
    }

    /// Writes a key. The caller must then write its value.
    fn key(&mut self, name: &str) -> &mut ReplyBuffer {
        self.pairs += 1;
        self.out.simple(name);
        self.out
    }

    fn finish(self) {
        self.out.end_map(self.header, self.pairs);
    }
}

fn write_list(out: &mut ReplyBuffer, items: &[impl AsRef<[u8]>]) {
    out.array(items.len());
    for item in items {
        out.bulk(item.as_ref());
    }
}

fn enabled(flags: &[(&'static str, bool)]) -> Vec<&'static str> {
    flags
        .iter()
        .filter_map(|&(name, is_set)| is_set.then_some(name))
        .collect()
}

pub(super) const FT_LIST: Command = command! {
    name: "ft._list",
    summary: "Lists the indexes of the selected database.",
    arity: 1,
    since: "8.0.0",
    flags: READONLY,
    run: list,
};

pub(super) fn list(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [] = exactly("ft._list", args)?;
    let mut readable: Vec<_> = catalog.indexes.iter().collect();
    readable.retain(|index| check_access(host, &index.schema, false).is_ok());

    out.set(readable.len());
    for index in readable {
        out.bulk(&index.name);
    }
    Ok(())
}

pub(super) const FT_TAGVALS: Command = command! {
    name: "ft.tagvals",
    summary: "Lists the distinct values of a TAG field.",
    arguments: "index:string field",
    arity: 3,
    since: "8.0.0",
    flags: READONLY,
    properties: QUERY,
    run: tag_values,
};

pub(super) fn tag_values(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    tag_values_in(catalog, host, args, None, out)
}

pub(crate) fn tag_values_in(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    round: Option<&Round<'_>>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [name, field] = exactly("ft.tagvals", args)?;
    let options = Options::for_round(round);

    with_index(catalog, host, name, &options, |context| {
        let tags = match round.and_then(Round::parts) {
            Some(parts) => merge_tags(parts, context)?,
            None => own_tags(field, context)?,
        };

        if round.is_some_and(Round::is_first) {
            let mut part = PartKind::Contribution.start();
            for tag in tags {
                context.budget.reserve(tag.len())?;
                part.bytes(tag);
            }
            out.bulk(&part.0);
        } else {
            out.set(tags.len());
            tags.iter().for_each(|tag| out.bulk(tag));
        }
        Ok(())
    })
}

/// The tags that the documents of this shard have in a field, in order.
fn own_tags<'a>(field: &[u8], context: &Context<'a>) -> Result<Vec<&'a [u8]>, Error> {
    let index = context.index;
    let field = index.schema.find(field);
    let field = field.ok_or(Error::new("No such field"))?;
    context.require(field)?;

    let contents = &index.fields[field];
    let Store::Tags(tags) = &contents.store else {
        return Err(Error::new("Not a tag field"));
    };
    let live = context.without_expired(&contents.expiry, context.live_documents()?)?;

    let mut in_use = Vec::new();
    for term in tags.dictionary.starting_with(b"") {
        let tag = tags.dictionary.text(term);
        let postings = tags.dictionary.postings(term);
        context.budget.spend(postings.len() + tag.len())?;

        let mut found = RoaringBitmap::new();
        postings.collect(&live, &mut found);
        if !found.is_empty() {
            context.budget.reserve(size_of::<&[u8]>())?;
            in_use.push(tag);
        }
    }
    Ok(in_use)
}

fn merge_tags<'a>(parts: Args<'a>, context: &Context<'_>) -> Result<Vec<&'a [u8]>, Error> {
    let mut tags = BTreeSet::new();
    for part in parts {
        let mut part = Decoder(part);
        while !part.is_empty() {
            context.budget.reserve(2 * size_of::<&[u8]>())?;
            tags.insert(part.bytes()?);
        }
    }
    Ok(tags.into_iter().collect())
}

pub(super) const FT_INFO: Command = command! {
    name: "ft.info",
    summary: "Returns the definition and statistics of an index.",
    arguments: "index:string",
    arity: 2,
    since: "8.0.0",
    flags: READONLY,
    run: info,
};

pub(super) fn info(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    info_in(catalog, host, args, None, out)
}

pub(crate) fn info_in(
    catalog: &mut Catalog,
    host: &mut dyn Host,
    args: Args<'_>,
    round: Option<&Round<'_>>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [name] = exactly("ft.info", args)?;
    // Clients look for one or the other phrase, depending on the server that they were written for.
    let index = catalog.find(name).map_err(|error| {
        Error::text(format!(
            "{error}: index `{}` not found",
            Error::excerpt(name)
        ))
    })?;
    let schema = &index.schema;
    check_access(host, schema, false)?;

    let summary = match round.and_then(Round::parts) {
        Some(parts) => Summary::merge(parts)?,
        None => Summary::of(catalog, index, host)?,
    };
    if round.is_some_and(Round::is_first) {
        out.bulk(&summary.encode().0);
        return Ok(());
    }

    let mut map = MapWriter::new(out);
    map.key("index_name").bulk(&index.name);
    let options = [
        ("NOFREQS", schema.no_frequencies),
        ("NOFIELDS", schema.no_fields),
        ("NOOFFSETS", schema.no_offsets),
        ("NOHL", schema.no_highlights),
        ("MAXTEXTFIELDS", schema.max_text_fields),
    ];
    write_list(map.key("index_options"), &enabled(&options));
    write_definition(map.key("index_definition"), schema);
    map.key("attributes").array(schema.fields.len());
    for field in &schema.fields {
        write_field(map.out, field);
    }

    let figures = &summary.figures;
    map.key("num_docs").len_int(summary.documents);
    write_sizes(&mut map, figures);
    map.key("hash_indexing_failures")
        .int(figures.failures as i64);
    map.key("indexing").int(summary.is_indexing.into());
    map.key("percent_indexed").double(summary.progress);
    map.key("number_of_uses").int(summary.uses as i64);
    if let Some(words) = &schema.stop_words {
        write_list(map.key("stopwords_list"), words);
    }

    let failure = figures.last_failure.as_ref();
    let mut errors = MapWriter::new(map.key("Index Errors"));
    errors.key("indexing failures").int(figures.failures as i64);
    errors
        .key("last indexing error")
        .bulk_display(failure.map_or("N/A", |failure| &failure.error.0));
    errors
        .key("last indexing error key")
        .bulk_display(failure.map_or("N/A", |failure| &failure.key));
    errors.finish();
    map.finish();
    Ok(())
}

fn write_definition(out: &mut ReplyBuffer, schema: &Schema) {
    let mut map = MapWriter::new(out);
    map.key("key_type")
        .simple(if schema.on_json { "JSON" } else { "HASH" });
    write_list(map.key("prefixes"), &schema.prefixes);
    if let Some(condition) = &schema.condition {
        map.key("filter").bulk(&condition.text);
    }
    map.key("default_language").simple(schema.language.name());
    map.key("default_score").double(schema.score);
    if let Some(limit) = schema.idle_limit {
        map.key("temporary").int(limit.as_secs() as i64);
    }

    for (name, location) in [
        ("language_field", &schema.language_field),
        ("score_field", &schema.score_field),
        ("payload_field", &schema.payload_field),
    ] {
        if let Some(location) = location {
            map.key(name).bulk(&location.identifier);
        }
    }
    map.finish();
}

fn write_field(out: &mut ReplyBuffer, field: &Field) {
    let mut map = MapWriter::new(out);
    map.key("identifier").bulk(&field.location.identifier);
    map.key("attribute").bulk(&field.name);
    map.key("type").simple(field.field_type.name());
    match field.field_type {
        FieldType::Text => map.key("WEIGHT").double(field.weight),
        FieldType::Tag => map.key("SEPARATOR").bulk(field.separator.as_slice()),
        _ => {}
    }

    if let Some(vector) = &field.vector {
        map.key("algorithm").simple(if vector.graph.is_some() {
            "HNSW"
        } else {
            "FLAT"
        });
        map.key("data_type").simple(vector.element_name);
        map.key("dim").len_int(vector.dimensions);
        map.key("distance_metric").simple(vector.metric_name);
        if let Some(graph) = vector.graph {
            map.key("M").len_int(graph.m);
            map.key("ef_construction").len_int(graph.ef_construction);
            map.key("ef_runtime").len_int(vector.ef_runtime);
        }
    }

    let flags = enabled(&[
        ("CASESENSITIVE", field.flags.case_sensitive),
        ("SORTABLE", field.flags.sortable),
        ("UNF", field.flags.unnormalized),
        ("NOSTEM", field.flags.no_stem),
        ("NOINDEX", field.flags.no_index),
        ("WITHSUFFIXTRIE", field.flags.suffix_trie),
        ("INDEXEMPTY", field.flags.index_empty),
        ("INDEXMISSING", field.flags.index_missing),
    ]);
    if map.out.is_resp3() {
        write_list(map.key("flags"), &flags);
        return map.finish();
    }

    for flag in &flags {
        map.out.simple(flag);
    }
    map.out.end_array(map.header, 2 * map.pairs + flags.len());
}

fn write_sizes(map: &mut MapWriter<'_>, figures: &Figures) {
    let Figures {
        records, tokens, ..
    } = *figures;
    map.key("max_doc_id").len_int(figures.insertions);
    map.key("num_terms").len_int(figures.terms);
    map.key("num_records").len_int(records);
    map.key("unlinked_vectors")
        .len_int(figures.unlinked_vectors);

    const MEBIBYTE: usize = 1 << 20;
    let inverted_bytes = figures.field_bytes - figures.vector_bytes - figures.token_bytes;
    let table_bytes = figures.document_bytes - figures.lookup_bytes;
    let token_bits = 8 * size_of::<Token>() * tokens;
    for (name, dividend, divisor) in [
        ("inverted_sz_mb", inverted_bytes, MEBIBYTE),
        ("vector_index_sz_mb", figures.vector_bytes, MEBIBYTE),
        ("offset_vectors_sz_mb", figures.token_bytes, MEBIBYTE),
        ("doc_table_size_mb", table_bytes, MEBIBYTE),
        ("key_table_size_mb", figures.lookup_bytes, MEBIBYTE),
        ("total_index_memory_sz_mb", figures.bytes, MEBIBYTE),
        ("records_per_doc_avg", records, figures.documents),
        ("bytes_per_record_avg", figures.term_bytes, records),
        ("offsets_per_term_avg", tokens, records),
        ("offset_bits_per_record_avg", token_bits, records),
    ] {
        map.key(name)
            .double(dividend as f64 / divisor.max(1) as f64);
    }
}
