//! Compares distances with scalar code, and indexes with a model that scans every vector.

mod estimates;
mod resuming;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::query::Search;
use crate::vector::Vector;
use crate::*;

const DIMENSIONS: usize = 12;
const DOCUMENTS: u32 = 3000;
const METRICS: [Metric; 3] = [Metric::L2, Metric::InnerProduct, Metric::Cosine];
const GRAPH: Option<GraphOptions> = Some(GraphOptions {
    m: 8,
    ef_construction: 40,
    is_quantized: true,
});

impl Filter for BTreeSet<u32> {
    fn count(&self) -> usize {
        self.len()
    }

    fn contains(&self, document: u32) -> bool {
        BTreeSet::contains(self, &document)
    }

    fn documents_from(&self, first: u32) -> Box<dyn Iterator<Item = u32> + '_> {
        Box::new(self.range(first..).copied())
    }
}

fn query(vector: &[f32]) -> Query<'_> {
    Query {
        vector,
        filter: None,
        must_stop: &|| false,
    }
}

impl VectorIndex {
    fn nearest(&self, query: &Query, k: usize, ef: usize) -> Result<Vec<Neighbor>, Stopped> {
        self.search(query, Goal::Nearest { k, ef }, &mut Progress::default())
    }

    fn within(&self, query: &Query, radius: f32, epsilon: f32) -> Result<Vec<Neighbor>, Stopped> {
        let goal = Goal::Within { radius, epsilon };
        self.search(query, goal, &mut Progress::default())
    }

    /// Walks the graph of an index that is small enough for a scan.
    fn within_by_graph(
        &self,
        query: &Query,
        radius: f32,
        epsilon: f32,
    ) -> Result<Vec<Neighbor>, Stopped> {
        let mut progress = Progress::default();
        let (state, stage) = progress.resume(self, query.vector, Goal::Within { radius, epsilon });
        let mut search = Search::new(self, query, state);
        *stage = search.start_first_walk();
        search.run(stage)
    }
}

struct Model {
    index: VectorIndex,
    documents: BTreeMap<u32, Vec<Vector>>,
    random: SmallRng,
}

impl Model {
    fn new(metric: Metric, graph: Option<GraphOptions>, documents: u32) -> Self {
        let mut model = Self {
            index: VectorIndex::new(DIMENSIONS, metric, graph),
            documents: BTreeMap::new(),
            random: SmallRng::seed_from_u64(7),
        };
        (0..documents).for_each(|document| model.set_random(document, 1));
        model.link(usize::MAX);
        model
    }

    fn vectors(&mut self, count: usize) -> Vec<f32> {
        (0..count * self.index.dimensions)
            .map(|_| self.random.random_range(-1.0..1.0))
            .collect()
    }

    fn set(&mut self, document: u32, vectors: &[f32]) {
        self.index.set(document, vectors);
        let prepared = vectors
            .chunks(self.index.dimensions)
            .map(|vector| Vector::new(&self.index.metric.prepare(vector)));
        self.documents.insert(document, prepared.collect());
    }

    fn set_random(&mut self, document: u32, count: usize) {
        let vectors = self.vectors(count);
        self.set(document, &vectors);
    }

    fn mutate(&mut self, documents: u32) {
        let document = self.random.random_range(0..documents);
        let special = [0.0, 0.5, f32::NAN, f32::INFINITY, f32::MAX];
        match self.random.random_range(0..50) {
            choice @ 0..5 => self.set(document, &[special[choice]; DIMENSIONS]),
            choice => self.set_random(document, choice % 4),
        }
    }

    fn link(&self, steps: usize) {
        if let Some(mut linker) = self.index.linker() {
            (0..steps).all(|_| linker.step());
        }
    }

    fn expected(&self, query: &Query) -> Vec<Neighbor> {
        let metric = self.index.metric;
        let target = metric.prepare(query.vector);

        let mut neighbors = Vec::new();
        for (&document, vectors) in &self.documents {
            let distances = vectors
                .iter()
                .map(|vector| metric.distance(&target, vector));
            if query.filter.is_none_or(|filter| filter.contains(document)) {
                neighbors.extend(
                    distances
                        .reduce(f32::min)
                        .map(|distance| Neighbor { document, distance }),
                );
            }
        }
        neighbors.sort_by(|left, right| left.distance.total_cmp(&right.distance));
        neighbors
    }

    #[track_caller]
    fn check_recall(&mut self, filter: Option<&dyn Filter>) {
        let queries = self.vectors(40);
        self.check_recall_of(&queries, filter);
    }

    #[track_caller]
    fn check_recall_of(&self, queries: &[f32], filter: Option<&dyn Filter>) {
        let mut hits = 0;
        for vector in queries.chunks(self.index.dimensions) {
            let query = Query {
                filter,
                ..query(vector)
            };
            let expected = self.expected(&query);
            let found = self.index.nearest(&query, 10, 50).unwrap();
            assert_eq!(found.len(), expected.len().min(10));
            hits += expected
                .iter()
                .take(10)
                .filter(|neighbor| found.contains(neighbor))
                .count();
        }
        assert!(hits >= 380, "{hits} of 400 with {:?}", self.index.metric);
    }

    fn check_links(&self) {
        let store = self.index.store.read();
        let tracked = store.linked.len() + store.unlinked.len() as usize;
        assert_eq!(store.nodes.ids_from(0).count(), tracked);
        let vectors = self.index.owners.vectors.ids_from(0).count();
        assert_eq!(vectors, tracked + store.isolated.len() as usize);

        for id in (0..store.next_id).filter(|&id| store.nodes.get(id).is_some()) {
            for level in 0..=usize::from(store.node(id).top_level) {
                for &neighbor in store.neighbors(id, level) {
                    let reverse = store.neighbors(neighbor, level);
                    assert_ne!(neighbor, id);
                    assert_eq!(reverse.iter().filter(|&&other| other == id).count(), 1);
                }
            }
        }
    }
}

#[test]
fn elements_are_decoded() {
    for (element, blob, expected) in [
        (ElementType::Float32, &1.5f32.to_le_bytes()[..], 1.5),
        (ElementType::Float64, &1.5f64.to_le_bytes(), 1.5),
        (ElementType::Float16, &[0, 0x3e], 1.5),
        (ElementType::BFloat16, &[0xc0, 0x3f], 1.5),
        (ElementType::Int8, &[0xff], -1.0),
        (ElementType::Uint8, &[0xff], 255.0),
    ] {
        assert_eq!(element.size(), blob.len());
        assert_eq!(element.decode(&blob.repeat(2)), [expected; 2]);
    }
}

#[test]
fn distances_match_scalar_code() {
    let dot =
        |left: &[f32], right: &[f32]| -> f32 { left.iter().zip(right).map(|(x, y)| x * y).sum() };
    let elements = Model::new(Metric::L2, None, 0).vectors(30);

    for len in 1..150 {
        let (left, right) = elements[..2 * len].split_at(len);
        let expected = [
            dot(left, left) + dot(right, right) - 2.0 * dot(left, right),
            1.0 - dot(left, right),
            1.0 - dot(left, right) / (dot(left, left) * dot(right, right)).sqrt(),
        ];
        for (metric, expected) in METRICS.into_iter().zip(expected) {
            let measure = |other: &[f32]| {
                let stored = Vector::new(&metric.prepare(other));
                metric.distance(&metric.prepare(left), &stored)
            };
            let error = (measure(right) - expected).abs();
            assert!(error < 1e-4, "{metric:?} with {len}");
            assert_eq!(measure(&vec![f32::NAN; len]), f32::INFINITY);
        }

        let unit = Metric::Cosine.prepare(left);
        let stored = Vector::new(&unit);
        assert_eq!(stored.elements(), unit);
        assert_eq!(Metric::Cosine.distance(&unit, &stored), 0.0);
    }
}

#[test]
fn small_indexes_are_exact() {
    let even: BTreeSet<u32> = (0..80).step_by(2).collect();
    for (metric, graph) in METRICS
        .into_iter()
        .flat_map(|metric| [(metric, None), (metric, GRAPH)])
    {
        let mut model = Model::new(metric, graph, 0);
        for round in 0..500 {
            model.mutate(60);
            model.link(round % 4);

            let vector = model.vectors(1);
            let filter = (round % 3 == 0).then_some(&even as &dyn Filter);
            let query = Query {
                filter,
                ..query(&vector)
            };
            let mut expected = model.expected(&query);
            let k = round % 70;
            assert_eq!(
                model.index.nearest(&query, k, 0).unwrap(),
                expected[..k.min(expected.len())]
            );

            expected.retain(|neighbor| neighbor.distance <= 4.0);
            assert_eq!(model.index.within(&query, 4.0, 0.01).unwrap(), expected);
        }
    }
}

#[test]
fn recall_holds_while_all_vectors_are_replaced() {
    for metric in METRICS {
        let mut model = Model::new(metric, GRAPH, DOCUMENTS);
        for document in 0..DOCUMENTS {
            model.set_random(document, 1);
            model.link(usize::MAX);
            if (document + 1) % (DOCUMENTS / 2) == 0 {
                model.check_recall(None);
            }
        }

        let most: BTreeSet<u32> = (500..DOCUMENTS).collect();
        model.check_recall(Some(&most));
        model.check_links();
    }
}

#[test]
fn recall_holds_without_the_linker_and_with_equal_vectors() {
    let mut model = Model::new(Metric::L2, GRAPH, DOCUMENTS);
    for document in 0..DOCUMENTS {
        model.set_random(document, 1);
        if document % 500 == 0 {
            model.check_recall(None);
        }
    }
    assert_eq!(model.index.store.read().next_id, DOCUMENTS + 1);

    for document in DOCUMENTS..2 * DOCUMENTS {
        model.set(document, &[0.0; DIMENSIONS]);
    }
    model.link(usize::MAX);
    model.check_recall(None);
}

/// Fills a graph of `dimensions` with random vectors that `shape` changes, and checks its recall.
#[track_caller]
fn check_recall_with(metric: Metric, dimensions: usize, shape: impl Fn(&mut [f32], &mut SmallRng)) {
    let mut model = Model::new(metric, GRAPH, 0);
    model.index = VectorIndex::new(dimensions, metric, GRAPH);
    let mut vectors = model.vectors(2 * DOCUMENTS as usize + 40);
    for vector in vectors.chunks_mut(dimensions) {
        shape(vector, &mut model.random);
    }

    let (queries, stored) = vectors.split_at(40 * dimensions);
    for (document, vector) in (0..).zip(stored.chunks(dimensions)) {
        model.set(document, vector);
    }
    model.link(usize::MAX);
    model.check_recall_of(queries, None);
}

#[test]
fn inner_product_finds_long_vectors_among_short_ones() {
    check_recall_with(Metric::InnerProduct, 16, |vector, random| {
        // The sum of twelve uniform numbers is almost normal.
        let normal: f32 = (0..12).map(|_| random.random_range(-0.5..0.5)).sum();
        let length = (0.8 * normal).exp();
        vector.iter_mut().for_each(|element| *element *= length);
    });
}

#[test]
fn recall_does_not_depend_on_the_distance_from_the_origin() {
    for offset in [0.0, 1000.0] {
        check_recall_with(Metric::L2, 64, |vector, _| {
            for at in (0..vector.len()).rev() {
                vector[at] = vector[at % 8] + offset;
            }
        });
    }
}

#[test]
fn the_linker_works_in_the_middle_of_a_query() {
    let mut model = Model::new(Metric::L2, GRAPH, DOCUMENTS);
    (DOCUMENTS..2 * DOCUMENTS).for_each(|document| model.set_random(document, 1));
    let vector = model.vectors(1);

    // This would deadlock if the query held the graph's lock.
    let link = || {
        model.link(300);
        false
    };
    let query = Query {
        must_stop: &link,
        ..query(&vector)
    };
    let found = model.index.nearest(&query, 10, 100).unwrap();
    assert_eq!(found, model.expected(&query)[..10]);
    assert!(model.index.unlinked() <= DOCUMENTS as usize - 600);
}

#[test]
fn the_linker_runs_beside_writes() {
    // In the small index, writes often free the very nodes that the linker is working on.
    for documents in [30, DOCUMENTS] {
        let mut model = Model::new(Metric::L2, GRAPH, documents);
        let (sender, receiver) = mpsc::sync_channel::<Linker>(1);
        let thread = std::thread::spawn(move || {
            for mut linker in receiver {
                while linker.step() {}
            }
        });

        for round in 0..4000 {
            model.mutate(documents);
            if round % 100 == 99
                && let Some(linker) = model.index.linker()
            {
                sender.send(linker).unwrap();
                model.check_links();
            }
        }
        drop(sender);
        thread.join().unwrap();

        assert!(model.index.linker().is_none());
        model.check_links();
        model.check_recall(None);
    }
}

#[test]
fn range_queries_use_the_graph_and_respect_the_deadline() {
    let mut model = Model::new(Metric::L2, GRAPH, DOCUMENTS);
    for count in [1, 5, 20, 500] {
        let vector = model.vectors(1);
        let mut query = query(&vector);
        let expected = &model.expected(&query)[..count];
        let radius = expected[count - 1].distance;
        let found = model.index.within_by_graph(&query, radius, 0.01);
        assert_eq!(found.unwrap(), expected);

        query.must_stop = &|| true;
        assert_eq!(model.index.within(&query, radius, 0.01), Err(Stopped));
        assert_eq!(model.index.nearest(&query, count, 100), Err(Stopped));
    }
}

#[test]
fn memory_is_charged_and_freed_at_once() {
    let each = VectorIndex::bytes_per_vector(DIMENSIONS, GRAPH);
    let mut model = Model::new(Metric::Cosine, GRAPH, 100);
    let vectors = model.vectors(3);
    model.set(0, &vectors);
    assert_eq!(model.index.bytes(), 102 * each);

    model.link(usize::MAX);
    model.set(0, &vectors);
    assert!(model.index.linker().is_none());

    for document in 0..100 {
        model.index.remove(document);
        let remaining = 99 - document as usize;
        assert_eq!(model.index.bytes(), remaining * each);
        assert_eq!(
            model.index.store.read().nodes.ids_from(0).count(),
            remaining
        );
    }
    assert!(model.index.store.read().nodes.slot(0).is_none());
}

#[test]
fn a_graph_without_copies_works_in_the_memory_of_release_0_4() {
    let graph = Some(GraphOptions {
        m: 16,
        ef_construction: 100,
        is_quantized: false,
    });
    assert_eq!(VectorIndex::bytes_per_vector(384, graph), 1848);

    let mut model = Model::new(Metric::L2, None, 0);
    model.index = VectorIndex::new(32, Metric::L2, graph);
    (0..2100).for_each(|document| model.set_random(document, 1));
    model.link(usize::MAX);
    model.check_recall(None);
    assert_eq!(model.index.store.read().rows.get(0).unwrap().len(), 2 * 16);
}
