//! Compares every entry and field of the command table with what real servers report: Redis 7.2 for
//! its commands, and Valkey 9.1 or Redis 8.8 for later commands and options.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use pontoon_engine::command::table::{
    self, Argument, Begin, Find, Flags, KeySpec, Origin, Spec, by_full_name, key,
};

/// The replies of Redis 7.2.6 to COMMAND and COMMAND DOCS.
const REFERENCE: &str = include_str!("compat/redis-7.2-commands.json");

/// The replies of Valkey 9.1 and Redis 8.8 to COMMAND and COMMAND DOCS. The file has whole entries
/// for the commands that Redis 7.2 lacks, and otherwise only the fields extended since 7.2.
const LATER: &str = include_str!("compat/later-commands.json");

/// Returns every command and subcommand in a reference file, each with its full name.
fn entries(reference: &Value) -> Vec<(&String, &Value)> {
    ["commands", "subcommands"]
        .iter()
        .flat_map(|part| reference[part].as_object().expect("an object of commands"))
        .collect()
}

fn names(origin: Origin) -> impl Iterator<Item = &'static str> {
    let specs = table::all().filter(move |spec| spec.origin() == origin);
    specs.map(|spec| spec.full_name)
}

fn set<'a>(names: impl Iterator<Item = &'a str>) -> BTreeSet<&'a str> {
    names.collect()
}

fn strings(value: &Value) -> BTreeSet<&str> {
    value
        .as_array()
        .expect("an array")
        .iter()
        .map(|name| name.as_str().expect("a string"))
        .collect()
}

fn key_spec(spec: &KeySpec) -> Value {
    let begin = match spec.begin {
        Begin::Unknown => json!({"type": "unknown"}),
        Begin::Index(at) => json!({"type": "index", "index": at}),
        Begin::Keyword(word, from) => {
            json!({"type": "keyword", "keyword": word, "startfrom": from})
        }
    };
    let find = match spec.find {
        Find::Unknown => json!({"type": "unknown"}),
        Find::Range { last, step, limit } => {
            json!({"type": "range", "lastkey": last, "keystep": step, "limit": limit})
        }
        Find::Counted {
            count_at,
            first,
            step,
        } => {
            json!({"type": "keynum", "keynumidx": count_at, "firstkey": first, "keystep": step})
        }
    };

    let flags: Vec<_> = key::names(spec.flags).collect();
    let mut value = json!({"flags": flags, "begin_search": begin, "find_keys": find});
    if !spec.notes.is_empty() {
        value["has_notes"] = true.into();
    }
    value
}

/// Compares a command's documented arguments with the reference. Argument names are ignored,
/// because Redis displays some arguments under another name and never displays the names of groups.
fn check_arguments(name: &str, arguments: &[Argument], expected: &Value) {
    let expected = expected.as_array().map(Vec::as_slice).unwrap_or_default();
    assert_eq!(arguments.len(), expected.len(), "{name}: arguments");
    for (argument, expected) in arguments.iter().zip(expected) {
        let context = format!("{name}: {}", argument.name);
        assert_eq!(argument.kind, expected["type"], "{context}: type");
        assert_eq!(
            argument.token,
            expected["token"].as_str(),
            "{context}: token"
        );
        let flags = expected["flags"].as_array().into_iter().flatten();
        let flags: Vec<_> = flags.filter_map(Value::as_str).collect();
        assert_eq!(argument.flags, flags, "{context}: flags");
        check_arguments(name, &argument.arguments, &expected["arguments"]);
    }
}

fn check(name: &str, spec: &Spec, expected: &Value) {
    let number = |field: &str| expected[field].as_i64().expect("a number");
    assert_eq!(spec.full_name, name);
    assert_eq!(i64::from(spec.arity), number("arity"), "{name}: arity");
    assert_eq!(
        set(spec.flags.names()),
        strings(&expected["flags"]),
        "{name}: flags"
    );

    let categories: Vec<_> = spec
        .categories
        .names()
        .map(|name| format!("@{name}"))
        .collect();
    assert_eq!(
        set(categories.iter().map(String::as_str)),
        strings(&expected["acl_categories"]),
        "{name}: ACL categories"
    );

    assert_eq!(
        i64::from(spec.key_range().first),
        number("first_key"),
        "{name}: first key"
    );
    assert_eq!(
        i64::from(spec.key_range().last),
        number("last_key"),
        "{name}: last key"
    );
    assert_eq!(
        i64::from(spec.key_range().step),
        number("key_step"),
        "{name}: key step"
    );
    assert_eq!(json!(spec.tips()), expected["tips"], "{name}: tips");
    let key_specs: Vec<_> = spec.key_specs.iter().map(key_spec).collect();
    assert_eq!(
        Value::from(key_specs),
        expected["key_specs"],
        "{name}: key specs"
    );

    assert_eq!(spec.group().name(), expected["group"], "{name}: group");
    assert_eq!(spec.since(), expected["since"], "{name}: since");
    let documentation = strings(&expected["doc_flags"]);
    assert_eq!(
        spec.has(Flags::DEPRECATED),
        documentation.contains("deprecated"),
        "{name}: deprecated"
    );
    assert_eq!(
        spec.has(Flags::SYSCMD),
        documentation.contains("syscmd"),
        "{name}: syscmd"
    );

    check_arguments(name, &spec.arguments(), &expected["arguments"]);
    let subcommands = spec.subcommands().iter();
    let shared = subcommands.filter(|spec| spec.origin() != Origin::Pontoon);
    let subcommands = set(shared.map(|spec| spec.full_name));
    let expected_subcommands = expected
        .get("subcommands")
        .map_or_else(BTreeSet::new, |names| strings(names));
    assert_eq!(subcommands, expected_subcommands, "{name}: subcommands");
    let container = spec.container.map(|id| id.spec().full_name);
    assert_eq!(
        container,
        expected.get("container").and_then(Value::as_str),
        "{name}: container"
    );
}

#[test]
fn the_table_matches_the_reference_servers() {
    let reference: Value = serde_json::from_str(REFERENCE).expect("the reference is JSON");
    let later: Value = serde_json::from_str(LATER).expect("the reference is JSON");
    let mut expected: BTreeMap<&str, Value> = entries(&reference)
        .into_iter()
        .map(|(name, entry)| (name.as_str(), entry.clone()))
        .collect();
    assert_eq!(expected.len(), 241 + 129);

    let later = entries(&later);
    let added = later.iter().map(|(name, _)| name.as_str());
    assert_eq!(
        set(added.filter(|name| !expected.contains_key(name))),
        set(names(Origin::Later)),
        "describe the commands that Redis 7.2 lacks in tests/compat/later-commands.json"
    );

    for (name, fields) in later {
        let entry = expected.entry(name.as_str()).or_default();
        for (field, value) in fields.as_object().expect("an object") {
            entry[field] = value.clone();
        }
    }

    assert_eq!(
        set(names(Origin::Redis72).chain(names(Origin::Later))),
        set(expected.keys().copied()),
        "omit `since` from the declaration of a command that only Pontoon has"
    );
    for (name, expected) in &expected {
        let spec =
            by_full_name(name.as_bytes()).unwrap_or_else(|| panic!("{name} is not in the table"));
        check(name, spec, expected);
    }
}

/// Verifies that `check` detects a mismatch, so that the table comparison cannot pass vacuously.
#[test]
#[should_panic(expected = "arity")]
fn a_wrong_entry_is_noticed() {
    let spec = by_full_name(b"get").unwrap();
    check("get", spec, &json!({"arity": 3}));
}
