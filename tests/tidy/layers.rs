//! The order of the server crate's layers, which its `lib.rs` lists: no module uses a higher layer.
//!
//! A use is any path that starts with `crate` or `super`, also through a name that `lib.rs`
//! imports. Every layer may name `Server`, so its members are checked too: a field belongs to the
//! layer of its type, and a method that a layer adds to a lower one's type belongs to that layer.
//! Members are recognized by name after `.` or `::`, so a pattern that destructures is not seen.
//! Tests may use any layer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::{collect_files, is_product_code, repository};

const SERVER: &str = "src/node/server/";

/// The upward uses that remain. A session stores these values for the features, and no lower layer
/// looks into them. This list may only shrink.
const EXCEPTIONS: [&str; 3] = [
    "session.rs uses scripts::seeds::Seed",
    "session.rs uses shards::coordinator::undeclared::Loan",
    "session.rs uses shards::participant::wire::ScriptCall",
];

/// Splits code into words and punctuation, without comments, literals and the inline tests.
fn tokens(text: &str) -> Vec<&str> {
    static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
        let skipped = r##"//[^\n]*|/\*.*?\*/|b?r#".*?"#|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'"##;
        Regex::new(&format!(r"(?s){skipped}|(\w+|::|\S)")).unwrap()
    });

    let code = text.split("\nmod tests {").next().unwrap();
    let found = TOKEN.captures_iter(code);
    found
        .filter_map(|captures| Some(captures.get(1)?.as_str()))
        .collect()
}

/// A path from the root of the crate, and the name that an import gives it.
struct Use<'a> {
    path: Vec<&'a str>,
    alias: Option<&'a str>,
}

/// Reads the path or the tree of paths at the start of `code`, which continues `path`.
fn read_paths<'a>(code: &mut &[&'a str], mut path: Vec<&'a str>, found: &mut Vec<Use<'a>>) {
    while let Some(&token) = code.split_off_first() {
        match token {
            "{" => {
                while code[0] != "}" {
                    read_paths(code, path.clone(), found);
                    *code = code.strip_prefix(&[","]).unwrap_or(code);
                }
                *code = &code[1..];
                return;
            }
            "crate" => path.clear(),
            "super" => path.truncate(path.len().saturating_sub(1)),
            "self" => {}
            _ => path.push(token),
        }

        match code.strip_prefix(&["::"]) {
            Some(rest) => *code = rest,
            None => break,
        }
    }

    let mut alias = None;
    if let ["as", name, rest @ ..] = *code {
        alias = Some(*name);
        *code = rest;
    }
    found.push(Use { path, alias });
}

/// Returns what a file names with `crate` or `super`.
fn uses<'a>(file: &'a str, mut code: &[&'a str]) -> Vec<Use<'a>> {
    let module: Vec<&str> = file.trim_end_matches(".rs").split('/').collect();
    let mut found = Vec::new();
    while let Some(token) = code.first() {
        if matches!(*token, "crate" | "super") {
            read_paths(&mut code, module.clone(), &mut found);
        } else {
            code = &code[1..];
        }
    }
    found
}

/// Returns the tokens between the first brace of `code` and the one that closes it.
fn block<'a, 'b>(code: &'b [&'a str]) -> &'b [&'a str] {
    let start = code.iter().position(|token| *token == "{").unwrap();
    let mut depth = 0;
    let len = code[start..].iter().position(|token| {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        depth == 0
    });
    &code[start + 1..start + len.unwrap()]
}

/// Returns the layer of each name at the root of the crate. The root's own types are in layer 0.
fn root_names(lib: &str) -> BTreeMap<&str, usize> {
    let mut layers = BTreeMap::from([("Server", 0), ("Options", 0)]);
    for (layer, section) in lib.split("\n// Layer ").enumerate().skip(1) {
        for line in section.lines().take_while(|line| !line.is_empty()) {
            if let [.., "mod", name, ";"] = tokens(line)[..] {
                layers.insert(name, layer);
            }
        }
    }

    let code = tokens(lib);
    let mut imports = Vec::new();
    for at in (0..code.len()).filter(|at| code[*at] == "use") {
        read_paths(&mut &code[at + 1..], Vec::new(), &mut imports);
    }
    for Use { path, alias } in imports {
        if let Some(&layer) = layers.get(path[0]) {
            layers.insert(alias.unwrap_or(path[path.len() - 1]), layer);
        }
    }
    layers
}

/// Returns the layer of each field of `Server`.
fn server_fields<'a>(lib: &'a str, layers: &BTreeMap<&str, usize>) -> BTreeMap<&'a str, usize> {
    let code = tokens(&lib[lib.find("struct Server").unwrap()..]);
    let body = block(&code);

    let mut fields = BTreeMap::new();
    let mut field = "";
    for pair in body.windows(2) {
        if pair[1] == ":" {
            field = pair[0];
        } else if let Some(&layer) = layers.get(pair[0]) {
            let highest = fields.entry(field).or_insert(layer);
            *highest = layer.max(*highest);
        }
    }
    fields
}

/// Returns the methods that `code` adds to the `types`, if other layers can call them.
fn added_methods<'a>(code: &[&'a str], types: &[&str]) -> Vec<&'a str> {
    let mut methods = Vec::new();
    for at in (0..code.len()).filter(|at| code[*at] == "impl") {
        let header = code[at..].split(|token| *token == "{").next().unwrap();
        let is_item = at == 0 || matches!(code[at - 1], "}" | ";" | "]");
        if !is_item || header.contains(&"for") || !header.iter().any(|name| types.contains(name)) {
            continue;
        }

        let body = block(&code[at..]);
        for start in 0..body.len() {
            if let ["pub", "(", "crate", ")", rest @ ..] | ["pub", rest @ ..] = &body[start..]
                && let ["fn", name, ..] | ["async" | "const", "fn", name, ..] = rest
            {
                methods.push(*name);
            }
        }
    }
    methods
}

/// Describes each upward use in `files`, whose paths start at the crate.
fn upward_uses(lib: &str, files: &[(&str, &str)]) -> BTreeSet<String> {
    let layers = root_names(lib);
    let fields = server_fields(lib, &layers);
    let layer_of = |file: &str| {
        let module = file.split(['/', '.']).next().unwrap();
        let layer = layers.get(module).copied();
        layer.unwrap_or_else(|| panic!("lib.rs lists {module} in no layer"))
    };

    let mut found = BTreeSet::new();
    let mut methods = BTreeMap::new();
    for (file, text) in files {
        let own = layer_of(file);
        let code = tokens(text);
        let mut lower_types = Vec::new();
        for Use { path, alias } in uses(file, &code) {
            // An alias or a glob of the root would give access to every layer.
            let layer = match path.first() {
                Some(name) => layers.get(name).copied().unwrap_or(usize::MAX),
                None if alias.is_some() => usize::MAX,
                None => continue,
            };
            if layer > own {
                found.insert(format!("{file} uses {}", path.join("::")));
            } else if layer < own {
                lower_types.extend(alias.or(path.last().copied()));
            }
        }
        for name in added_methods(&code, &lower_types) {
            methods.insert(name, own);
        }
    }

    for (file, text) in files {
        let own = layer_of(file);
        for window in tokens(text).windows(3) {
            let (member, members) = match *window {
                ["." | "::", name, "("] | ["Server" | "Session", "::", name] => (name, &methods),
                [".", name, _] => (name, &fields),
                _ => continue,
            };
            if members.get(member).is_some_and(|layer| *layer > own) {
                found.insert(format!("{file} uses the member {member}"));
            }
        }
    }
    found
}

#[test]
fn no_layer_of_the_server_uses_a_higher_one() {
    let mut all = Vec::new();
    collect_files(&repository().join(SERVER), &mut all);
    let mut files: BTreeMap<&str, &str> = all
        .iter()
        .filter(|(path, _)| is_product_code(path))
        .map(|(path, text)| (&path[SERVER.len()..], text.as_str()))
        .collect();
    let lib = files.remove("lib.rs").unwrap();
    assert!(files.len() > 200, "only {} files were checked", files.len());

    assert_eq!(
        upward_uses(lib, &Vec::from_iter(files)),
        BTreeSet::from(EXCEPTIONS.map(String::from)),
        "move the item down, or add a method to a trait in `hooks.rs` or `dispatch/hooks.rs`"
    );
}

#[test]
fn an_upward_use_is_found_however_it_is_spelled() {
    let lib = "//! A.\n\n// Layer 1.\nmod low;\n\n// Layer 2.\npub mod high;\n\n\
               pub use high::{Thing, Other as Renamed};\n\
               pub struct Server { plain: low::Plain, feature: Arc<high::State>, }";
    let high = "use crate::Server;\nimpl Server { pub(crate) fn added(&self) {} }";
    let count = |file, text| upward_uses(lib, &[("high.rs", high), (file, text)]).len();

    for (file, text) in [
        ("low.rs", "use crate::high;"),
        ("low.rs", "use super::high::Thing;"),
        ("low.rs", "pub use crate::{low::{self, A}, high as h};"),
        ("low.rs", "use crate::Thing;"),
        ("low.rs", "use super::Renamed;"),
        ("low.rs", "use crate::*;"),
        ("low.rs", "use crate as root;"),
        ("low.rs", "use crate::{self as root};"),
        ("low.rs", "fn f() { g('\"', crate :: high::h::<u8>()); }"),
        ("low/child.rs", "fn f() { self::super::super::high::g(); }"),
        ("low.rs", "fn f(s: &Server) { s\n.feature.get(); }"),
        ("low.rs", "fn f(s: &Server) { s.added(); }"),
        ("low.rs", "fn f() { all.map(Server::added); }"),
    ] {
        assert_eq!(count(file, text), 1, "{text}");
    }

    for (file, text) in [
        ("low.rs", "pub(crate) fn f(s: &crate::Server) { s.plain; }"),
        ("low.rs", "// crate::high\nconst A: &str = \"crate::high\";"),
        ("low.rs", "fn f() {}\nmod tests {\nuse crate::high;\n}"),
        ("low/child.rs", "use super::high;"),
        ("high/child.rs", "use crate::low; fn f() { s.feature; }"),
    ] {
        assert_eq!(count(file, text), 0, "{text}");
    }
}
