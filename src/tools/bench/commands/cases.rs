//! The rows that send requests: those of `cases.txt`, and the type that `patterns` also uses.
//!
//! A test checks that every command that reads or changes data has a row on small values and one on
//! a large value, or is listed in `UNMEASURED` with a reason.

use pontoon_engine::command::table::{Flags, Spec};

use super::fixtures::{self, Size};
use super::template::{Call, Template};
use super::traffic::Traffic;

/// How many calls share one small value. It is half of the elements, so pops never empty a value.
const CALLS_PER_SMALL_VALUE: usize = 10;

/// The data on which a row runs. Rows with equal data can share it until one of them changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Data {
    /// The name of the fixture.
    pub value: &'static str,
    pub size: Size,
    /// The number of keys `k`, and of keys `o` if there are any.
    keys: usize,
    has_second: bool,
}

impl Data {
    /// Returns the requests that create the data, as lines of space-separated arguments.
    pub(super) fn requests(&self) -> anyhow::Result<Vec<String>> {
        let mut names = vec![("k", 0)];
        if self.has_second {
            names.push(("o", self.size.elements() / 2));
        }

        let mut requests = Vec::new();
        for (name, first) in names {
            for index in 0..self.keys {
                // COPY saves time, but a copy of a large value can share memory with the original.
                let key = format!("{name}{index}");
                if index > 0 && self.size == Size::Small {
                    requests.push(format!("COPY {name}0 {key}"));
                } else {
                    requests.extend(fixtures::requests(self.value, &key, self.size, first)?);
                }
            }
        }
        Ok(requests)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Case {
    pub name: String,
    pub data: Data,
    pub calls: usize,
    /// The requests that run once before the measurement.
    pub setup: Template,
    /// The requests of one call.
    pub requests: Template,
    /// Whether a reply may be zero or empty.
    pub allows_blanks: bool,
    pub traffic: Traffic,
}

/// Returns the rows of `cases.txt`, for large values with `elements` elements. No row has more than
/// `calls_max` calls.
pub(super) fn all(elements: usize, calls_max: usize) -> Vec<Case> {
    let lines = include_str!("cases.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));

    let mut cases = Vec::new();
    for line in lines {
        let columns: Vec<_> = line.splitn(4, ' ').collect();
        let [value, small, large, text] = columns[..] else {
            panic!("cases.txt: {line:?} has too few columns");
        };

        for (size, column) in [(Size::Small, small), (Size::large(value, elements), large)] {
            if column == "-" {
                continue;
            }
            let calls: usize = column
                .trim_end_matches('x')
                .parse()
                .expect("a number of calls");
            let calls = calls
                .min(calls_max)
                .min(size.pick(calls, size.elements() / 2));
            let mut case = Case::new(value, size, calls, text);
            if column.ends_with('x') {
                case.data.keys = calls;
            }
            cases.push(case);
        }
    }
    cases
}

impl Case {
    /// Creates a row from the columns of a line of `cases.txt`. `text` is the last two of them.
    pub(super) fn new(value: &'static str, size: Size, calls: usize, text: &'static str) -> Case {
        let line = text.trim_start_matches("? ");
        let (setup, measured) = line.split_once(" => ").unwrap_or(("", line));
        let requests = Template::parse(measured);
        let has_many_keys = size == Size::Small && requests.has_key("k");
        let shown_value = if value == "none" { "value" } else { value };

        Case {
            name: format!("{measured} ({} {shown_value})", size.pick("small", "large")),
            data: Data {
                value,
                size,
                keys: if has_many_keys {
                    calls.div_ceil(CALLS_PER_SMALL_VALUE)
                } else {
                    1
                },
                has_second: requests.has_key("o"),
            },
            calls,
            setup: Template::parse(setup),
            requests,
            allows_blanks: line != text,
            traffic: Traffic::default(),
        }
    }

    /// Returns the call with this index. Calls visit the keys in turn, and the visits of one key
    /// are spread evenly over its elements.
    pub(super) fn call<'a>(&self, index: usize, reply: &'a [u8]) -> Call<'a> {
        let Data { size, keys, .. } = self.data;
        let visit = index / keys;
        let visits = self.calls.div_ceil(keys);
        Call {
            index,
            key: index % keys,
            element: (2 * visit + 1) * size.elements() / (2 * visits),
            size,
            reply,
        }
    }

    /// Returns whether the row leaves the server as it was.
    pub(super) fn is_read_only(&self) -> bool {
        let commands = self.requests.commands();
        self.setup.request_count() == 0 && commands.iter().all(|spec| spec.has(Flags::READONLY))
    }

    /// Returns how many changes a server must count at least, if the row does real work.
    pub(super) fn changes_min(&self) -> u64 {
        let is_write = |spec: &&Spec| spec.has(Flags::WRITE);
        match (
            self.requests.commands().iter().any(is_write),
            self.allows_blanks,
        ) {
            (false, _) => 0,
            (true, true) => 1,
            (true, false) => self.calls as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pontoon_engine::command::testing::Shell;
    use pontoon_engine::command::{handler_of, table};
    use pontoon_resp::Value;

    use super::super::{patterns, server};
    use super::*;

    /// The commands that read or change data and have no row, besides the HELP subcommands.
    const UNMEASURED: [(&str, &str); 5] = [
        ("lolwut", "it reads no value"),
        (
            "migrate",
            "it is DUMP and DEL, with RESTORE on a second server",
        ),
        ("pfdebug", "it is for debugging"),
        ("pfselftest", "it reads no value"),
        ("restore-asking", "it is RESTORE"),
    ];

    #[test]
    fn every_command_that_reads_or_changes_data_has_rows() {
        let cases = [all(1000, usize::MAX), patterns::all()].concat();
        let mut missing = Vec::new();
        for spec in table::all() {
            let uses_data = handler_of(spec).is_some()
                || spec.has_keys()
                || spec.has(Flags::WRITE)
                || spec.has(Flags::READONLY)
                || spec.origin() == table::Origin::Module;
            let is_exempt = spec.name() == "help"
                || !spec.subcommands().is_empty()
                || spec.changes_subscriptions()
                || UNMEASURED.iter().any(|(name, _)| *name == spec.full_name);
            if !uses_data || is_exempt {
                continue;
            }

            let has_command = |case: &&Case| {
                let commands = case.requests.commands();
                commands
                    .iter()
                    .any(|other| other.full_name == spec.full_name)
            };
            let rows: Vec<_> = cases
                .iter()
                .filter(has_command)
                .map(|case| case.data)
                .collect();
            let has_small = rows.iter().any(|data| data.size == Size::Small);
            // A number is never large.
            let has_large = rows
                .iter()
                .any(|data| data.size != Size::Small || data.value == "number");
            let reads_values = spec.has_keys() && handler_of(spec).is_some();
            if rows.is_empty() || (reads_values && !(has_small && has_large)) {
                missing.push(spec.full_name);
            }
        }

        assert!(
            missing.is_empty(),
            "add rows for {missing:?} to src/tools/bench/commands/cases.txt"
        );
    }

    #[test]
    fn rows_have_different_names() {
        let mut names = BTreeSet::new();
        for case in [all(1000, usize::MAX), patterns::all()].concat() {
            assert!(names.insert(case.name.clone()), "{}", case.name);
        }
    }

    /// The other rows need a server, and tests/e2e/node/test_bench.py runs them.
    #[test]
    fn the_rows_of_data_commands_succeed() {
        for case in all(100, 2) {
            let commands = [case.setup.commands(), case.requests.commands()].concat();
            let needs_server = commands.iter().any(|spec| handler_of(spec).is_none());
            if needs_server || case.data.value == "index" {
                continue;
            }

            let mut shell = Shell::new();
            let mut run = |words: Vec<Vec<u8>>| {
                let reply = shell.reply(&Vec::from_iter(words.iter().map(Vec::as_slice)));
                assert!(
                    !matches!(reply, Value::Error(_)),
                    "{}: {reply:?}",
                    case.name
                );
                reply
            };
            for line in case.data.requests().unwrap() {
                run(line.split(' ').map(Vec::from).collect());
            }

            let mut reply = Vec::new();
            for request in case.setup.expand(case.call(0, b"")) {
                reply = server::last_element(&run(request));
            }
            for index in 0..case.calls {
                for request in case.requests.expand(case.call(index, &reply)) {
                    run(request);
                }
            }
        }
    }

    #[test]
    fn no_two_calls_get_the_same_element_of_a_key() {
        for case in all(1000, usize::MAX) {
            if !case.requests.has_key("k") {
                continue;
            }
            let calls = (0..case.calls).map(|index| case.call(index, b""));
            let targets: BTreeSet<_> = calls.map(|call| (call.key, call.element)).collect();
            assert_eq!(targets.len(), case.calls, "{}", case.name);
        }
    }
}
