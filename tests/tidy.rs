//! The style rules that every file follows, and the dependencies that some crates must not have.
//!
//! Always: each rule is shown to fail on an example that breaks it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A longer file has more than one job.
const LINES_MAX: usize = 900;

/// What is against the style in a text file, one sentence each.
fn style(path: &str, text: &str) -> Vec<String> {
    let mut wrong = Vec::new();
    let lines = text.lines().count();
    let is_source = path.ends_with(".rs");
    if is_source && lines > LINES_MAX {
        wrong.push(format!(
            "{path}: {lines} lines, more than {LINES_MAX}: split it by idea"
        ));
    }
    if is_source && !text.starts_with("//! ") {
        wrong.push(format!(
            "{path}: the first line must say, after `//! `, what the file is for"
        ));
    }
    for (number, line) in text.lines().enumerate() {
        if let Some(word) = banned_word(line) {
            wrong.push(format!(
                "{path}:{}: `{word}`: finish it, or file an issue",
                number + 1
            ));
        }
        if let Some(folder) = machine_path(line) {
            wrong.push(format!(
                "{path}:{}: `{folder}` is a path of one machine",
                number + 1
            ));
        }
    }
    wrong
}

/// A mark of unfinished work. The words are put together here so that this file has none.
fn banned_word(line: &str) -> Option<String> {
    let words = [["TO", "DO"], ["FIX", "ME"], ["XX", "X"]].map(|parts| parts.concat());
    let ignored = ["#[ign", "ore"].concat();
    if line.contains(&ignored) {
        return Some(ignored);
    }
    words.into_iter().find(|word| {
        line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .any(|part| part == word)
    })
}

/// A folder that exists on the machine of whoever wrote the line.
fn machine_path(line: &str) -> Option<String> {
    let folders = [
        ["/ro", "ot/"],
        ["/wo", "rk/"],
        ["/ho", "me/"],
        ["/Us", "ers/"],
        ["/fa", "rm/"],
    ];
    folders
        .map(|parts| parts.concat())
        .into_iter()
        .find(|folder| {
            line.match_indices(folder.as_str()).any(|(at, _)| {
                // Behind a variable or another folder the name is relative; an absolute path stands alone.
                let before = line[..at].chars().next_back();
                !before.is_some_and(|c| c.is_ascii_alphanumeric() || "_.}-)/*".contains(c))
            })
        })
}

fn top() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Every file below `dir` that holds text of ours, with its path from the top of the repository.
fn files(dir: &Path, out: &mut Vec<(String, String)>) {
    let skipped = ["target", ".git", "node_modules", "fixtures"];
    for entry in fs::read_dir(dir).expect("a readable folder") {
        let entry = entry.expect("an entry");
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        if path.is_dir() {
            if !skipped.contains(&name.as_str()) {
                files(&path, out);
            }
        } else if name != ".git"
            && !name.contains("lock")
            && let Ok(text) = fs::read_to_string(&path)
        {
            let short = path.strip_prefix(top()).expect("below the top");
            out.push((short.to_string_lossy().into_owned(), text));
        }
    }
}

fn all_files() -> Vec<(String, String)> {
    let mut out = Vec::new();
    files(&top(), &mut out);
    assert!(
        out.iter().any(|(path, _)| path == "src/lib.rs"),
        "the walk found no source"
    );
    out
}

#[test]
fn files_keep_the_style() {
    let wrong: Vec<String> = all_files()
        .iter()
        .flat_map(|(path, text)| style(path, text))
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn planted_style_faults_are_found() {
    let word = ["TO", "DO"].concat();
    let folder = ["/ro", "ot/x"].concat();
    let long = format!("//! Long.\n{}", "x\n".repeat(LINES_MAX));
    for text in [
        "fn main() {}\n".to_string(),
        format!("//! A.\n// {word}: later\n"),
        format!("//! A.\nlet p = \"{folder}\";\n"),
        long,
    ] {
        assert_eq!(
            style("src/a.rs", &text).len(),
            1,
            "{}",
            &text[..text.len().min(60)]
        );
    }
    assert!(style("src/a.rs", "//! Methods of a list.\nfn todo_list() {}\n").is_empty());
}

/// Every package that `package` depends on, directly or not, according to `Cargo.lock`.
fn dependencies(package: &str) -> BTreeSet<String> {
    let lock = fs::read_to_string(top().join("Cargo.lock")).unwrap();
    let lock: toml::Table = lock.parse().unwrap();
    let mut found = BTreeSet::new();
    let mut pending = vec![package.to_string()];
    while let Some(name) = pending.pop() {
        let packages = lock["package"].as_array().unwrap().iter();
        let versions = packages.filter(|p| p["name"].as_str() == Some(&name));
        for dependency in versions
            .filter_map(|p| p.get("dependencies")?.as_array())
            .flatten()
        {
            let name = dependency.as_str().unwrap().split(' ').next().unwrap();
            if found.insert(name.to_string()) {
                pending.push(name.to_string());
            }
        }
    }
    found
}

#[test]
fn only_the_data_path_links_rocksdb_and_openraft() {
    for heavy in ["librocksdb-sys", "openraft"] {
        assert!(dependencies("pontoon-node").contains(heavy));
        for package in [
            "console",
            "supervisor",
            "gateway",
            "server",
            "bench",
            "operator",
        ] {
            let found = dependencies(&format!("pontoon-{package}"));
            assert!(found.contains("tokio"), "{package} is not in Cargo.lock");
            assert!(!found.contains(heavy), "{package} depends on {heavy}");
        }
    }
}
