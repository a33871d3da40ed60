//! Checks that Rust code written against an earlier release still compiles, and that the `pontoon`
//! crate exports no new names.
//!
//! This test does not build if a released item was removed or changed its type, if an enum gained a
//! variant, if a struct with only public fields gained a field, or if a trait gained a requirement.
//! `tests/e2e/upgrade/record_rust_api.py` generates the code that uses each release's API.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const NEWEST_RELEASE: &str = include_str!("e2e/releases/6714bfe2/rust_api.in");

#[test]
#[allow(deprecated, unused, clippy::all)]
fn release_382cf59() {
    include!("e2e/releases/382cf59/rust_api.in");
}

/// Uses the public API of release 6c20397. This function is never called, so the compiler
/// type-checks it without generating code.
#[allow(warnings, unused, clippy::all)]
fn release_6c20397() {
    include!("e2e/releases/6c20397/rust_api.in");
}

#[allow(warnings, unused, clippy::all)]
fn release_ac6ad85() {
    include!("e2e/releases/ac6ad85/rust_api.in");
}

#[allow(warnings, unused, clippy::all)]
fn release_e7130be9() {
    include!("e2e/releases/e7130be9/rust_api.in");
}

#[allow(warnings, unused, clippy::all)]
fn release_6714bfe2() {
    include!("e2e/releases/6714bfe2/rust_api.in");
}

/// Returns the paths of the public items in `source`, the source text of `module`. A glob re-export
/// yields a path that ends in `*`.
fn exports(module: &str, source: &str) -> Vec<String> {
    let mut modules = vec![module];
    let mut paths = Vec::new();
    let mut lines = source.lines().map(str::trim);

    while let Some(line) = lines.next() {
        let parent = modules.join("::");
        if let Some(name) = line.strip_prefix("pub mod ") {
            let name = name.trim_end_matches([' ', '{', '}', ';']);
            paths.push(format!("{parent}::{name}"));
            if line.ends_with('{') {
                modules.push(name);
            }
        } else if line.starts_with("pub use ") {
            let mut statement = line.to_string();
            while !statement.ends_with(';') {
                statement += lines.next().expect("the end of the statement");
            }
            for item in statement.trim_end_matches([',', '}', ';']).split(',') {
                let name = item.rsplit([' ', ':', '{']).next().unwrap();
                paths.push(format!("{parent}::{name}"));
            }
        } else if let Some(item) = line.strip_prefix("pub ") {
            let name = item.split([' ', '(']).nth(1).unwrap_or(item);
            paths.push(format!("{parent}::{name}"));
        } else if line == "}" && modules.len() > 1 {
            modules.pop();
        }
    }
    paths
}

#[test]
fn only_released_names_are_exported() {
    let mut exported = BTreeSet::new();
    exported.extend(exports("pontoon", include_str!("../src/lib.rs")));
    exported.extend(exports("pontoon::cli", include_str!("../src/cli.rs")));
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/compat")).unwrap() {
        let file = entry.unwrap().path();
        let module = format!("pontoon::{}", file.file_stem().unwrap().display());
        exported.extend(exports(&module, &fs::read_to_string(&file).unwrap()));
    }

    let released: BTreeSet<String> = NEWEST_RELEASE
        .lines()
        .filter_map(|line| Some(line.strip_prefix("use ")?.strip_suffix(" as _;")?.into()))
        .collect();

    let added: Vec<_> = exported.difference(&released).collect();
    assert!(added.is_empty(), "no release exports {added:?}");
    let unlisted: Vec<_> = released.difference(&exported).collect();
    assert!(unlisted.is_empty(), "export these by name: {unlisted:?}");
}

#[test]
fn every_kind_of_export_is_found() {
    let source = "pub mod a {\npub use x::{\nB, C as D,\n};\n}\npub use y::*;\npub fn e() {}";
    assert_eq!(
        exports("m", source),
        ["m::a", "m::a::B", "m::a::D", "m::*", "m::e"]
    );
}
