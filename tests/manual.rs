//! The rules for the Markdown files: links resolve, the pages that other files name exist, no page
//! has two headings with the same anchor, and the index lists every page of the manual.
//!
//! A self-test checks that each rule rejects an example that breaks it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

const INDEX: &str = "docs/README.md";
/// Pages whose sections all have the same subheadings.
const GENERATED: [&str; 2] = ["docs/reference/api.md", "docs/reference/cli.md"];
/// Build output, and the recorded data of earlier releases, which never changes.
const SKIPPED: [&str; 5] = ["target", ".git", "node_modules", "fixtures", "releases"];

/// The text of each file by its path in the repository. A binary file has an empty text.
type Files = BTreeMap<String, String>;

fn collect_files(dir: &Path, prefix: &str, files: &mut Files) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        if SKIPPED.contains(&name.as_str()) || name.starts_with('.') && name.ends_with("_cache") {
            continue;
        }

        if entry.file_type().unwrap().is_dir() {
            collect_files(&entry.path(), &format!("{prefix}{name}/"), files);
        } else {
            let text = fs::read_to_string(entry.path()).unwrap_or_default();
            files.insert(format!("{prefix}{name}"), text);
        }
    }
}

/// The lines of a page that are outside fenced code blocks.
fn prose_lines(page: &str) -> impl Iterator<Item = &str> {
    let mut is_fenced = false;
    page.lines().filter(move |line| {
        is_fenced ^= line.trim_start().starts_with("```");
        !is_fenced
    })
}

/// The anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase();
    title
        .replace(' ', "-")
        .replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}

/// The path in the repository to which a relative link on the page at `from` leads.
fn resolve(from: &str, link: &str) -> Option<String> {
    if link.is_empty() {
        return Some(from.to_owned());
    }

    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        if part == ".." {
            parts.pop()?;
        } else if part != "." {
            parts.push(part);
        }
    }
    Some(parts.join("/"))
}

fn link_resolves(files: &Files, from: &str, link: &str) -> bool {
    let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
    let Some(target) = resolve(from, path).and_then(|path| files.get(&path)) else {
        return false;
    };

    let mut headings = prose_lines(target).filter(|line| line.starts_with('#'));
    fragment.is_empty() || headings.any(|heading| anchor(heading) == fragment)
}

fn relative_links(page: &str) -> impl Iterator<Item = &str> {
    prose_lines(page)
        .flat_map(|line| line.split("](").skip(1))
        .filter_map(|rest| Some(rest.split_once(')')?.0))
        .filter(|link| !link.contains("://"))
}

/// The paths of the manual's pages that a file mentions.
fn named_pages(text: &str) -> impl Iterator<Item = &str> {
    let ends_path = |c: char| !c.is_ascii_alphanumeric() && !"/._-".contains(c);
    text.lines()
        .filter(|line| line.contains("docs/"))
        .flat_map(move |line| line.split(ends_path))
        .map(|word| word.trim_start_matches(['.', '/']).trim_end_matches('.'))
        .filter(|word| word.starts_with("docs/") && word.ends_with(".md"))
}

/// Returns a message for each violation of the rules.
fn violations(files: &Files) -> Vec<String> {
    let indexed: BTreeSet<String> = relative_links(&files[INDEX])
        .filter_map(|link| resolve(INDEX, link.split('#').next()?))
        .collect();

    let mut found = Vec::new();
    for (path, text) in files {
        if !path.ends_with(".md") {
            for page in named_pages(text).filter(|page| !files.contains_key(*page)) {
                found.push(format!("{path}: {page} does not exist"));
            }
            continue;
        }

        for link in relative_links(text).filter(|link| !link_resolves(files, path, link)) {
            found.push(format!("{path}: the link to {link} is broken"));
        }

        if !path.starts_with("docs/") {
            continue;
        }

        if path != INDEX && !indexed.contains(path) {
            found.push(format!("{path}: add the page to {INDEX}"));
        }

        // A link to a repeated heading would always lead to the first one.
        let mut anchors = BTreeSet::new();
        let headings = prose_lines(text).filter(|line| line.starts_with('#'));
        let is_generated = GENERATED.contains(&path.as_str());
        for heading in headings.filter(|line| !is_generated && !anchors.insert(anchor(line))) {
            found.push(format!("{path}: the heading \"{heading}\" is repeated"));
        }
    }
    found
}

#[test]
fn the_manual_follows_the_rules() {
    let mut files = Files::new();
    collect_files(Path::new(env!("CARGO_MANIFEST_DIR")), "", &mut files);
    // The self-test names pages that do not exist.
    files.remove("tests/manual.rs");
    assert!(relative_links(&files[INDEX]).count() > 20);

    let found = violations(&files);
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

#[test]
fn each_kind_of_violation_is_found() {
    let count = |path: &str, text: &str| {
        let target = "# The `A` page's title\n```\n# comment\n```\n";
        let index = format!("[a](a.md) [b]({})", path.trim_start_matches("docs/"));
        let index = if path.ends_with("b.md") {
            &index
        } else {
            "[a](a.md)"
        };
        let files = [(INDEX, index), ("docs/a.md", target), (path, text)];
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
        violations(&Files::from(files)).len()
    };

    assert_eq!(count("docs/b.md", "[a](missing.md)"), 1);
    assert_eq!(count("docs/b.md", "[a](a.md#comment) [b](#missing)"), 2);
    assert_eq!(count("src/lib.rs", "// See docs/missing.md."), 1);
    assert_eq!(count("docs/b.md", "# Limits\n## Limits\n"), 1);
    assert_eq!(count("docs/unlisted.md", ""), 1);

    assert_eq!(count("docs/c/b.md", "[a](../a.md#the-a-pages-title)"), 0);
    assert_eq!(count("src/lib.rs", "// See docs/a.md."), 0);
}
