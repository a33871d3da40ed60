//! Compares walks by 8-bit estimates with walks by exact distances, on data that rounds badly.

use super::*;
use crate::quantized::{self, Estimator};

/// Computes an element from its position, a random number, and its vector's number.
type Shape = fn(usize, f32, usize) -> f32;

const SHAPES: [(&str, Shape); 10] = [
    ("plain", |_, x, _| x),
    ("bytes", |_, x, _| (127.0 * (x + 1.0)).round()),
    ("sparse", |_, x, _| (x - 0.5).max(0.0)),
    ("one offset", |_, x, _| x + 1000.0),
    ("many offsets", |at, x, _| x + 5.0 * at as f32),
    ("outlier", |at, x, _| if at == 3 { 100.0 + x } else { x }),
    (
        "wide outlier",
        |at, x, _| if at == 3 { 300.0 * x } else { x },
    ),
    ("near duplicates", |at, x, number| {
        ((at * (1 + number % 7)) as f32).sin() + x / 300.0
    }),
    ("tiny", |_, x, _| x * 1e-15),
    ("huge", |_, x, _| x * 1e15),
];

/// Returns a vector that varies in only twelve directions, so that a small graph has good recall.
fn sample(shape: Shape, dimensions: usize, number: usize) -> Vec<f32> {
    let mut random = SmallRng::seed_from_u64(number as u64);
    let free: [f32; 12] = std::array::from_fn(|_| random.random_range(-1.0..1.0));
    (0..dimensions)
        .map(|at| shape(at, free[at % free.len()], number))
        .collect()
}

#[test]
fn no_distance_is_below_its_bound() {
    let extremes: [(&str, Shape); 2] = [
        ("constant", |_, _, number| (number % 3) as f32),
        ("largest codes", |at, _, _| at.min(1) as f32),
    ];
    for (name, shape) in SHAPES.into_iter().chain(extremes) {
        for (number, dimensions) in (32..70).chain([5000]).enumerate() {
            for metric in METRICS {
                let stored = metric.prepare(&sample(shape, dimensions, number));
                let target = metric.prepare(&sample(shape, dimensions, number / 2));
                let mut copy = vec![0; quantized::words(dimensions)];
                quantized::write(metric, &stored, &mut copy);

                let estimator = Estimator::new(metric, &target).unwrap();
                let bound = estimator.lower_bound(&copy, estimator.estimate(&copy));
                let exact = metric.distance(&target, &Vector::new(&stored));
                assert!(bound <= exact, "{name}, {metric:?}: {bound} > {exact}");
            }
        }
    }
}

#[test]
fn estimates_lose_no_recall() {
    const LEN: usize = 36;
    let graph = GraphOptions {
        m: 8,
        ef_construction: 16,
        is_quantized: true,
    };
    let goal = Goal::Nearest { k: 10, ef: 30 };

    for (name, shape) in SHAPES.into_iter().take(8) {
        for metric in METRICS {
            let mut index = VectorIndex::new(LEN, metric, Some(graph));
            (0..2200).for_each(|number| index.set(number as u32, &sample(shape, LEN, number)));
            let mut linker = index.linker().unwrap();
            while linker.step() {}

            let mut estimated_hits = 0;
            let mut exact_hits = 0;
            let mut repeated = 0;
            for number in 3000..3100 {
                let vector = sample(shape, LEN, number);
                let query = query(&vector);
                let mut progress = Progress::default();
                let found = index.search(&query, goal, &mut progress).unwrap();
                let (state, _) = progress.resume(&index, &vector, goal);
                repeated += usize::from(state.estimator.is_none());

                let mut progress = Progress::default();
                let (state, stage) = progress.resume(&index, &vector, goal);
                *stage = Search::new(&index, &query, state).start_first_walk();
                state.estimator = None;
                let by_exact_walk = index.search(&query, goal, &mut progress).unwrap();

                let tenth = index.nearest(&query, 10, usize::MAX).unwrap()[9].distance;
                estimated_hits += found.partition_point(|found| found.distance <= tenth);
                exact_hits += by_exact_walk.partition_point(|found| found.distance <= tenth);
            }
            assert!(
                estimated_hits * 100 >= exact_hits * 99,
                "{name}, {metric:?}: {estimated_hits} hits instead of {exact_hits}"
            );
            assert!(repeated == 0 || name != "plain", "{metric:?}: {repeated}");
        }
    }
}
