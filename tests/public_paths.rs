//! Every public item of every release still resolves under `pontoon::`. The compiler is the check:
//! this test does not build if a path, variant, field or method has gone.
//!
//! `tests/e2e/upgrade/record_rust_api.py` writes the lists.

#[test]
#[allow(unused, clippy::all)]
fn release_382cf59() {
    include!("e2e/releases/382cf59/rust_api.in");
}
