//! Turns the text of a row into the requests of each call.
//!
//! Requests are separated by ` ; `, and their arguments by spaces. Backticks enclose an argument
//! that contains spaces. The requests before a ` => ` run once, and are not measured.
//!
//! | Text | Replacement |
//! | --- | --- |
//! | `k` | A key that holds the row's value |
//! | `o` | A key with a second such value, which shares half of the elements |
//! | `out` | A key for a result |
//! | `{i}` | The number of the call, from 1 |
//! | `{r}` | A scattered number below 100,000 |
//! | `{n}`, `{m}` | The number and the name of an element; no two calls on a key get the same one |
//! | `{half}`, `{mid}` | The number and the name of the middle element |
//! | `{offset}` | Like `{n}`, for a byte of a string |
//! | `{word}` | 16 random characters |
//! | `{value}` | A random string that is as long as the row's strings |
//! | `{library}` | A library with the functions `put` and `fetch` |
//! | `{reply}` | The reply to the last request before ` => `, or the last element of that reply |

use std::io::Write;
use std::sync::LazyLock;

use pontoon_engine::command::table::{self, Spec};
use pontoon_resp::put_request;

use super::fixtures::{self, Size, member};

const WORD_LEN: usize = 16;
const SCATTERED_KEYS: usize = 100_000;
const LIBRARY: &str = "#!lua name=bench
redis.register_function('put', function(keys, args) return redis.call('SET', keys[1], args[1]) end)
redis.register_function{function_name='fetch', flags={'no-writes'},
    callback=function(keys) return redis.call('GET', keys[1]) end}";

/// The text from which random strings are cut, which is much faster than generating each of them.
static RANDOM_TEXT: LazyLock<String> = LazyLock::new(|| fixtures::text(0, 1 << 20));

#[derive(Debug, Clone, Copy, PartialEq)]
enum Part {
    Text(&'static str),
    Key,
    Call,
    Scattered,
    Number,
    Member,
    Half,
    Middle,
    Offset,
    Word,
    Value,
    Reply,
}

const PLACEHOLDERS: [(&str, Part); 11] = [
    ("{i}", Part::Call),
    ("{r}", Part::Scattered),
    ("{n}", Part::Number),
    ("{m}", Part::Member),
    ("{half}", Part::Half),
    ("{mid}", Part::Middle),
    ("{offset}", Part::Offset),
    ("{word}", Part::Word),
    ("{value}", Part::Value),
    ("{library}", Part::Text(LIBRARY)),
    ("{reply}", Part::Reply),
];

/// What the placeholders of one call stand for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call<'a> {
    pub index: usize,
    pub key: usize,
    pub element: usize,
    pub size: Size,
    pub reply: &'a [u8],
}

/// A sequence of requests with placeholders.
#[derive(Debug, Clone, Default)]
pub(super) struct Template {
    /// Each request is a list of arguments, and each argument is a list of parts.
    requests: Vec<Vec<Vec<Part>>>,
}

impl Template {
    pub(super) fn parse(text: &'static str) -> Template {
        let mut words = Vec::new();
        for (index, piece) in text.split('`').enumerate() {
            if index % 2 == 1 {
                words.push(piece);
            } else {
                words.extend(piece.split_whitespace());
            }
        }

        let requests = words.split(|word| *word == ";");
        let requests = requests.filter(|words| !words.is_empty());
        let requests = requests.map(|words| words.iter().copied().map(parse_argument).collect());
        Template {
            requests: requests.collect(),
        }
    }

    pub(super) fn request_count(&self) -> usize {
        self.requests.len()
    }

    /// Returns whether an argument is the key `name`, which is `k`, `o` or `out`.
    pub(super) fn has_key(&self, name: &'static str) -> bool {
        let mut arguments = self.requests.iter().flatten();
        arguments.any(|parts| *parts == [Part::Text(name), Part::Key])
    }

    /// Returns the command of each request.
    pub(super) fn commands(&self) -> Vec<&'static Spec> {
        let resolve = |request: &Vec<Vec<Part>>| {
            let words = request.iter().map(|parts| match parts[0] {
                Part::Text(text) => text.as_bytes(),
                _ => b"",
            });
            table::resolve(&words.collect::<Vec<_>>()).expect("a row has only known commands")
        };
        self.requests.iter().map(resolve).collect()
    }

    /// Returns the arguments of each request.
    pub(super) fn expand(&self, call: Call<'_>) -> Vec<Vec<Vec<u8>>> {
        let mut seed = call.index;
        let mut argument = |parts: &Vec<Part>| {
            let mut bytes = Vec::new();
            for part in parts {
                seed = scatter(seed);
                part.write(call, seed, &mut bytes);
            }
            bytes
        };

        let requests = self.requests.iter();
        requests
            .map(|request| request.iter().map(&mut argument).collect())
            .collect()
    }

    /// Appends the requests to `out` in RESP.
    pub(super) fn encode(&self, call: Call<'_>, out: &mut Vec<u8>) {
        for request in self.expand(call) {
            put_request(out, &request);
        }
    }
}

fn parse_argument(mut text: &'static str) -> Vec<Part> {
    if matches!(text, "k" | "o" | "out") {
        return vec![Part::Text(text), Part::Key];
    }

    let mut parts = Vec::new();
    loop {
        let found = PLACEHOLDERS.iter();
        let found = found.filter_map(|(name, part)| Some((text.find(name)?, name.len(), *part)));
        let Some((start, len, part)) = found.min_by_key(|(start, ..)| *start) else {
            parts.push(Part::Text(text));
            return parts;
        };
        parts.extend([Part::Text(&text[..start]), part]);
        text = &text[start + len..];
    }
}

impl Part {
    fn write(self, call: Call<'_>, seed: usize, out: &mut Vec<u8>) {
        let half = call.size.elements() / 2;
        let mut number = |number: usize| write!(out, "{number}").expect("a vector grows");
        match self {
            Part::Key => number(call.key),
            Part::Call => number(call.index + 1),
            Part::Scattered => number(scatter(call.index) % SCATTERED_KEYS),
            Part::Number => number(call.element),
            Part::Half => number(half),
            Part::Offset => number(call.element * (call.size.string_len() / call.size.elements())),
            Part::Text(text) => out.extend_from_slice(text.as_bytes()),
            Part::Member => out.extend_from_slice(member(call.element).as_bytes()),
            Part::Middle => out.extend_from_slice(member(half).as_bytes()),
            Part::Word => write_random(seed, WORD_LEN, out),
            Part::Value => write_random(seed, call.size.string_len(), out),
            Part::Reply => out.extend_from_slice(call.reply),
        }
    }
}

fn write_random(mut seed: usize, len: usize, out: &mut Vec<u8>) {
    let end = out.len() + len;
    while out.len() < end {
        let rest = &RANDOM_TEXT.as_bytes()[seed % RANDOM_TEXT.len()..];
        out.extend_from_slice(&rest[..rest.len().min(end - out.len())]);
        seed = scatter(seed);
    }
}

/// Maps consecutive numbers to unrelated ones, in the same way in every run.
fn scatter(number: usize) -> usize {
    let product = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((product ^ (product >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALL: Call<'static> = Call {
        index: 4,
        key: 2,
        element: 7,
        size: Size::Small,
        reply: b"digest",
    };

    #[test]
    fn placeholders_are_replaced_and_other_braces_stay() {
        let template = Template::parse(r#"SET k {"a{i}":{n}} ; EVAL `return 1 ; k` {reply} out"#);
        let requests = template.expand(CALL).into_iter();
        let requests: Vec<_> = requests.map(|words| words.join(&b'|')).collect();
        let expected: [&[u8]; 2] = [br#"SET|k2|{"a5":7}"#, b"EVAL|return 1 ; k|digest|out2"];
        assert_eq!(requests, expected);
        assert!(template.has_key("k") && !template.has_key("o"));
    }

    #[test]
    fn random_strings_differ_between_arguments_and_calls_but_not_between_runs() {
        let template = Template::parse("MSET a {value} b {value}");
        let size = Size::Large(30_000);
        let values = |index| {
            template
                .expand(Call {
                    index,
                    size,
                    ..CALL
                })
                .remove(0)
        };

        let first = values(0);
        assert_eq!(first[2].len(), size.string_len());
        assert!(first[2] != first[4] && first[2] != values(1)[2]);
        assert!(first == values(0));
    }
}
