//! JSON documents of 1 kB and hashes with the same members, and the requests that read or replace
//! one member.
//!
//! Invariant: new values vary in length, but leave the average length of a document unchanged.

use super::{Template, value_of};
use crate::client::request;

const MEMBERS: u64 = 25;
const VALUE_LEN: usize = 26;
/// Each combination of a member and one of these lengths is 1 % of the requests.
const NEW_VALUE_LENS: [usize; 4] = [14, 22, 30, 38];
/// A new value ends with a random number below this, so that every write changes its member.
const NEW_VALUES: u64 = 1_000_000_000_000;

fn name(member: u64) -> String {
    format!("member{member:02}")
}

fn members(number: u64) -> impl Iterator<Item = [String; 2]> {
    (0..MEMBERS).map(move |member| {
        let value = value_of(number * MEMBERS + member, VALUE_LEN / 2);
        [name(member), hex::encode(value)]
    })
}

pub(crate) fn document_key(number: u64) -> Vec<u8> {
    format!("doc:{number:012}").into_bytes()
}

pub(crate) fn set_document(number: u64) -> Vec<u8> {
    let members = members(number).map(|[name, value]| format!(r#""{name}":"{value}""#));
    let text = format!("{{{}}}", members.collect::<Vec<_>>().join(","));
    request(&[b"JSON.SET", &document_key(number), b"$", text.as_bytes()])
}

pub(crate) fn set_hash(number: u64) -> Vec<u8> {
    let mut words = vec!["HSET".to_string(), format!("hsh:{number:012}")];
    words.extend(members(number).flatten());
    request(&words.iter().map(String::as_bytes).collect::<Vec<_>>())
}

/// Builds a template for each member and each length of a new value.
fn templates(build: impl Fn(&str, &str) -> Template) -> Vec<(u64, Template)> {
    let of_member = |member| NEW_VALUE_LENS.map(|len| (1, build(&name(member), &"v".repeat(len))));
    (0..MEMBERS).flat_map(of_member).collect()
}

pub(super) fn json_gets(keys: u64) -> Vec<(u64, Template)> {
    templates(|name, _| {
        let get = Template::new(3).word(b"JSON.GET").key(b"doc:", keys);
        get.word(format!("$.{name}").as_bytes())
    })
}

pub(super) fn json_sets(keys: u64) -> Vec<(u64, Template)> {
    templates(|name, value| {
        let set = Template::new(4).word(b"JSON.SET").key(b"doc:", keys);
        set.word(format!("$.{name}").as_bytes())
            .quoted(value, NEW_VALUES)
    })
}

pub(super) fn field_gets(keys: u64) -> Vec<(u64, Template)> {
    templates(|name, _| {
        let get = Template::new(3).word(b"HGET").key(b"hsh:", keys);
        get.word(name.as_bytes())
    })
}

pub(super) fn field_sets(keys: u64) -> Vec<(u64, Template)> {
    templates(|name, value| {
        let set = Template::new(4).word(b"HSET").key(b"hsh:", keys);
        set.word(name.as_bytes())
            .numbered(value.as_bytes(), NEW_VALUES)
    })
}
