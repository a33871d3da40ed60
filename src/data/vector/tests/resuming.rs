//! Stops queries at every opportunity, and continues them.

use std::cell::Cell;

use super::*;

#[test]
fn a_stopped_query_continues_where_it_was() {
    let mut model = Model::new(Metric::L2, None, 0);
    model.index = VectorIndex::new(256, Metric::L2, GRAPH);
    (0..DOCUMENTS).for_each(|document| model.set_random(document, 1));
    model.link(2500);

    let vector = model.vectors(1);
    let few: BTreeSet<u32> = (0..DOCUMENTS).step_by(3).collect();
    let most: BTreeSet<u32> = (200..DOCUMENTS).collect();
    let range = Goal::Within {
        radius: 150.0,
        epsilon: 0.0,
    };

    for goal in [Goal::Nearest { k: 70, ef: 100 }, range] {
        for filter in [None, Some(&few as &dyn Filter), Some(&most)] {
            let run = |stops: bool| {
                let checks = Cell::new(0);
                let must_stop = &|| {
                    checks.set(checks.get() + 1);
                    stops
                };
                let query = Query {
                    vector: &vector,
                    filter,
                    must_stop,
                };

                let mut progress = Progress::default();
                let found =
                    (0..100).find_map(|_| model.index.search(&query, goal, &mut progress).ok());
                (found.expect("the query advances"), checks.get())
            };

            let (expected, checks) = run(false);
            let (found, stops) = run(true);
            assert!(checks > 10 && !expected.is_empty());
            assert_eq!(found, expected);
            assert!(stops <= checks + 1, "{stops} stops, {checks} checks");
        }
    }
}

#[test]
fn progress_is_discarded_if_the_index_or_the_query_has_changed() {
    let mut model = Model::new(Metric::L2, None, 50);
    let mut progress = Progress::default();
    let mut check = |model: &Model, vector: &[f32], k| {
        let goal = Goal::Nearest { k, ef: 0 };
        let found = model.index.search(&query(vector), goal, &mut progress);
        assert_eq!(found.unwrap(), model.expected(&query(vector))[..k]);
    };

    let vector = model.vectors(1);
    check(&model, &[0.0; DIMENSIONS], 3);
    check(&model, &vector, 3);
    check(&model, &vector, 4);
    model.set(7, &vector);
    check(&model, &vector, 4);
}
