//! The synthetic JSON documents that are indexed, and their indexes and queries.
//!
//! An article depends only on its number. Its words follow Zipf's law, as those of natural text do.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_resp_client::info_field;

use crate::POLL_INTERVAL;
use crate::client::{Client, Target, request};
use crate::fill::fill_with;
use crate::stats::rounded;
use crate::workload::Random;

const WORDS_PER_ARTICLE: usize = 50;
const VOCABULARY: f64 = 50_000.0;
const CATEGORIES: u64 = 100;
const PRICES: u64 = 10_000;
/// The number of points around which the vectors lie.
const CLUSTERS: u64 = 100;
pub(super) const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

struct Article {
    words: Vec<String>,
    category: String,
    price: u64,
    vector: Vec<f64>,
}

impl Article {
    fn new(number: u64, dimensions: u32) -> Article {
        let mut random = Random::new(number);
        let word = |_| format!("word{}", VOCABULARY.powf(fraction(&mut random)) as u64);
        let words = (0..WORDS_PER_ARTICLE).map(word).collect();

        let mut center = Random::new(random.below(CLUSTERS));
        let element = |_| rounded(fraction(&mut center) + fraction(&mut random) / 2.0);
        let vector = (0..dimensions).map(element).collect();

        Article {
            words,
            category: format!("category{}", random.below(CATEGORIES)),
            price: random.below(PRICES),
            vector,
        }
    }
}

/// Returns a number from 0 to 1.
fn fraction(random: &mut Random) -> f64 {
    random.next() as f64 / u64::MAX as f64
}

pub(super) async fn load(
    target: &Target,
    numbers: Range<u64>,
    dimensions: u32,
) -> anyhow::Result<()> {
    let set = |offset: u64| {
        let number = numbers.start + offset;
        let article = Article::new(number, dimensions);
        let document = json!({
            "id": format!("id{number}"),
            "body": article.words.join(" "),
            "category": article.category,
            "price": article.price,
            "vector": article.vector,
        });

        let key = format!("article:{number}");
        let text = document.to_string();
        request(&[b"JSON.SET", key.as_bytes(), b"$", text.as_bytes()])
    };
    fill_with(target, "articles", numbers.end - numbers.start, &set).await
}

/// A kind of index. Only one exists at a time, so the totals of INFO describe it.
#[derive(Clone, Copy)]
pub(super) enum Index {
    Text,
    Hnsw,
}

pub(super) struct Build {
    pub seconds: f64,
    pub bytes: u64,
}

impl Index {
    pub(super) const ALL: [Index; 2] = [Index::Text, Index::Hnsw];

    pub(super) fn name(self) -> &'static str {
        match self {
            Index::Text => "text and tags",
            Index::Hnsw => "HNSW",
        }
    }

    pub(super) fn queries(self) -> &'static [Query] {
        match self {
            Index::Text => &[Query::Id, Query::Category, Query::Prices, Query::Words],
            Index::Hnsw => &[Query::Nearest],
        }
    }

    fn schema(self, dimensions: u32) -> String {
        match self {
            Index::Text => "$.body AS body TEXT $.id AS id TAG $.category AS category TAG \
                            $.price AS price NUMERIC"
                .into(),
            Index::Hnsw => format!(
                "$.vector AS vector VECTOR HNSW 6 TYPE FLOAT32 DIM {dimensions} DISTANCE_METRIC L2"
            ),
        }
    }

    /// Creates the index, and waits until it has all `documents` and every vector is in its graph.
    pub(super) async fn build(
        self,
        client: &mut Client,
        documents: u64,
        dimensions: u32,
    ) -> anyhow::Result<Build> {
        let name = self.name();
        let schema = self.schema(dimensions);
        let line = format!("FT.CREATE articles ON JSON PREFIX 1 article: SCHEMA {schema}");
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();

        let started = Instant::now();
        let mut reported_at = started;
        client.ask(&words).await.context("FT.CREATE")?;

        loop {
            let info = client.ask(&[b"INFO", b"search"]).await?;
            let number = |field: &str| {
                let number = info_field(&info, field).and_then(|text| text.parse::<u64>().ok());
                number.with_context(|| format!("INFO does not report {field}"))
            };
            let indexed = number("search_total_indexed_documents")?;
            let unlinked = number("search_unlinked_vectors")?;

            if number("search_indexes_building")? == 0 && unlinked == 0 {
                ensure!(
                    indexed == documents,
                    "the index has {indexed} of {documents} documents; raise --memory"
                );
                return Ok(Build {
                    seconds: started.elapsed().as_secs_f64(),
                    bytes: number("search_used_memory_indexes")?,
                });
            }

            ensure!(
                started.elapsed() < BUILD_TIMEOUT,
                "the index was not built within {BUILD_TIMEOUT:?}; lower --documents"
            );
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                reported_at = Instant::now();
                let done = indexed.saturating_sub(unlinked);
                progress!("{name}: {done} of {documents} documents indexed");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

pub(super) async fn drop_index(client: &mut Client) -> anyhow::Result<()> {
    client.ask(&[b"FT.DROPINDEX", b"articles"]).await.map(drop)
}

#[derive(Clone, Copy)]
pub(super) enum Query {
    Id,
    Category,
    Prices,
    Words,
    Nearest,
}

impl Query {
    pub(super) fn name(self) -> &'static str {
        match self {
            Query::Id => "unique tag",
            Query::Category => "tag of 1 %",
            Query::Prices => "range of 1 %",
            Query::Words => "two words",
            Query::Nearest => "ten nearest",
        }
    }

    /// Returns a search for up to ten keys, with values from the article with this number.
    pub(super) fn request(self, number: u64, dimensions: u32) -> Vec<u8> {
        let article = Article::new(number, dimensions);
        let price = article.price;
        let query = match self {
            Query::Id => format!("@id:{{id{number}}}"),
            Query::Category => format!("@category:{{{}}}", article.category),
            Query::Prices => format!("@price:[{price} ({}]", price + PRICES / 100),
            Query::Words => article.words[..2].join(" "),
            Query::Nearest => "*=>[KNN 10 @vector $target]".into(),
        };
        let elements = article.vector.iter().map(|element| *element as f32);
        let target: Vec<u8> = elements.flat_map(f32::to_le_bytes).collect();

        let words = ["FT.SEARCH", "articles", &query, "NOCONTENT", "DIALECT", "2"];
        let mut words = words.map(str::as_bytes).to_vec();
        if matches!(self, Query::Nearest) {
            words.extend([b"PARAMS".as_slice(), b"2", b"target", &target]);
        }
        request(&words)
    }
}
