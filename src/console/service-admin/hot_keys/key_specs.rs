//! Finds the keys among a command's arguments, from the key specifications that COMMAND returns.
//!
//! The specifications come from the node, so they match its release. They are evaluated here,
//! because COMMAND GETKEYS would send every sampled command back to a service that is already busy.
//!
//! Invariant: any arguments are safe to evaluate, including those of a command that failed.

use std::collections::HashMap;

use pontoon_resp::Value;
use pontoon_resp::number::parse_i64;

use crate::browser::database::property;
use crate::session::{text, texts};

/// The key specifications of every command, by lower-case name such as `object|freq`.
#[derive(Default)]
pub(super) struct KeySpecs(HashMap<Vec<u8>, Vec<KeySpec>>);

/// The position of a run of keys in a command.
pub(super) struct KeySpec {
    pub is_write: bool,
    start: Start,
    extent: Extent,
    step: usize,
}

enum Start {
    Index(usize),
    /// After a keyword. If `from` is negative, the search runs backward from the end.
    Keyword {
        keyword: String,
        from: isize,
    },
}

enum Extent {
    /// A fixed number of arguments.
    Fixed(usize),
    /// The remaining arguments but for the last `except`, divided by `divisor`.
    Rest { except: usize, divisor: usize },
    /// The argument at `count_at` is the number of keys, which start at `first`.
    Counted { count_at: usize, first: usize },
}

impl KeySpecs {
    /// Parses the reply to COMMAND.
    pub(super) fn parse(commands: &Value) -> KeySpecs {
        let mut all = KeySpecs::default();
        for command in commands.as_slice().unwrap_or_default() {
            let Some([name, _, flags, _, _, _, _, _, specs, subcommands, ..]) = command.as_slice()
            else {
                continue;
            };
            all.0.extend(KeySpecs::parse(subcommands).0);

            // MONITOR shows the commands that a script calls, so its keys would count twice.
            let name = text(name).to_ascii_lowercase();
            let is_script = name.starts_with("eval") || name.starts_with("fcall");
            let specs = specs.as_slice().unwrap_or_default();
            if is_script || specs.is_empty() {
                continue;
            }

            let may_write = has_flag(flags, "write");
            let specs = specs
                .iter()
                .filter_map(|spec| KeySpec::parse(spec, may_write));
            all.0.insert(name.into_bytes(), specs.collect());
        }
        all
    }

    /// Returns the specifications for a command, or for its subcommand.
    pub(super) fn of(&self, words: &[Vec<u8>]) -> &[KeySpec] {
        let lookup = |len: usize| {
            self.0
                .get(&words.get(..len)?.join(&b'|').to_ascii_lowercase())
        };
        lookup(1)
            .or_else(|| lookup(2))
            .map(Vec::as_slice)
            .unwrap_or_default()
    }
}

impl KeySpec {
    /// Returns `None` for a channel, and for keys whose position the node reports as unknown.
    fn parse(spec: &Value, may_write: bool) -> Option<KeySpec> {
        let flags = property(spec, "flags");
        if has_flag(flags, "not_key") {
            return None;
        }

        let search = property(property(spec, "begin_search"), "spec");
        let start = match number(search, "index") {
            Some(index) => Start::Index(index),
            None => Start::Keyword {
                keyword: text(property(search, "keyword")),
                from: number(search, "startfrom")?,
            },
        };

        let find = property(property(spec, "find_keys"), "spec");
        let extent = match number::<isize>(find, "lastkey") {
            Some(last) if last >= 0 => Extent::Fixed(last.unsigned_abs() + 1),
            Some(last) => Extent::Rest {
                except: last.unsigned_abs() - 1,
                divisor: number::<usize>(find, "limit")?.max(1),
            },
            None => Extent::Counted {
                count_at: number(find, "keynumidx")?,
                first: number(find, "firstkey")?,
            },
        };

        Some(KeySpec {
            is_write: may_write && !has_flag(flags, "RO"),
            start,
            extent,
            step: number::<usize>(find, "keystep")?.max(1),
        })
    }

    pub(super) fn keys<'a>(&self, words: &'a [Vec<u8>]) -> impl Iterator<Item = &'a Vec<u8>> {
        self.span(words)
            .unwrap_or_default()
            .iter()
            .step_by(self.step)
    }

    /// Returns the arguments from the first key to the last.
    fn span<'a>(&self, words: &'a [Vec<u8>]) -> Option<&'a [Vec<u8>]> {
        let rest = words.get(self.start.index(words)?..)?;
        match self.extent {
            Extent::Fixed(len) => rest.get(..len),
            Extent::Rest { except, divisor } => {
                rest.get(..rest.len().checked_sub(except)? / divisor)
            }
            Extent::Counted { count_at, first } => {
                let count = usize::try_from(parse_i64(rest.get(count_at)?)?).ok()?;
                rest.get(first..)?.get(..count.checked_mul(self.step)?)
            }
        }
    }
}

impl Start {
    fn index(&self, words: &[Vec<u8>]) -> Option<usize> {
        match self {
            Start::Index(index) => Some(*index),
            Start::Keyword { keyword, from } => {
                let is_keyword = |at: &usize| words[*at].eq_ignore_ascii_case(keyword.as_bytes());
                let found = match usize::try_from(*from) {
                    Ok(from) => (from..words.len()).find(is_keyword),
                    Err(_) => (1..=words.len().checked_add_signed(*from)?).rfind(is_keyword),
                };
                found.map(|at| at + 1)
            }
        }
    }
}

fn has_flag(flags: &Value, wanted: &str) -> bool {
    texts(flags)
        .iter()
        .any(|flag| flag.eq_ignore_ascii_case(wanted))
}

fn number<T: TryFrom<i64>>(map: &Value, name: &str) -> Option<T> {
    T::try_from(property(map, name).as_int()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_key_count_yields_no_keys() {
        let spec = KeySpec {
            is_write: false,
            start: Start::Index(1),
            extent: Extent::Counted {
                count_at: 0,
                first: 1,
            },
            step: 1,
        };
        for (arguments, expected) in [("2 a b c", 2), ("9 a", 0), ("-1 a", 0), ("x", 0), ("", 0)] {
            let words = pontoon_resp::words(format!("zunion {arguments}").as_bytes()).unwrap();
            assert_eq!(spec.keys(&words).count(), expected, "{arguments}");
        }
    }
}
