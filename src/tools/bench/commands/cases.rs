//! Parses the benchmark cases in `cases.txt`, and generates the requests for each case.
//!
//! A test checks that every data command has a case, or is listed in `UNMEASURED` with a reason.

use super::fixtures::{self, member};

const BLOB_LEN: usize = 1_000_000;

#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    /// The name of the fixture on which the command runs.
    pub value: &'static str,
    pub calls: usize,
    pub line: &'static str,
}

pub(super) fn all() -> Vec<Case> {
    let parse = |line: &'static str| {
        let (value, rest) = line.split_once(' ')?;
        let (calls, line) = rest.split_once(' ')?;
        let calls = calls.parse().ok()?;
        Some(Case { value, calls, line })
    };

    let lines = include_str!("cases.txt").lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| parse(line).expect("a valid case"))
        .collect()
}

impl Case {
    pub(super) fn command(&self) -> &'static str {
        self.line.split(' ').next().unwrap_or_default()
    }

    pub(super) fn has_argument(&self, argument: &str) -> bool {
        self.line.split(' ').any(|word| word == argument)
    }

    /// Returns the requests that create the values on which this case's command runs.
    pub(super) fn setup(&self, elements: usize) -> anyhow::Result<Vec<String>> {
        let mut requests = fixtures::requests(self.value, "k", 0..elements)?;
        if self.has_argument("o") {
            let half = elements / 2;
            requests.extend(fixtures::requests(self.value, "o", half..half + elements)?);
        }
        Ok(requests)
    }

    /// Returns the arguments of call number `call`, with the placeholders filled in. `dump` is the
    /// DUMP payload of the value under test.
    pub(super) fn arguments(&self, call: usize, elements: usize, dump: &[u8]) -> Vec<Vec<u8>> {
        let number = (2 * call + 1) * elements / (2 * self.calls);
        let line = self
            .line
            .replace("{i}", &(call + 1).to_string())
            .replace("{n}", &number.to_string())
            .replace("{m}", &member(number))
            .replace("{half}", &(elements / 2).to_string())
            .replace("{mid}", &member(elements / 2));

        let argument = |word: &str| match word {
            "{blob}" => fixtures::text(call, BLOB_LEN).into_bytes(),
            "{dump}" => dump.to_vec(),
            _ => word.into(),
        };
        line.split(' ').map(argument).collect()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_engine::command::handler_of;
    use pontoon_engine::command::table::{self, Origin};
    use pontoon_engine::command::testing::Shell;
    use pontoon_resp::Value;

    /// The data commands that have no case, besides the HELP subcommands.
    const UNMEASURED: [(&str, &str); 4] = [
        (
            "object|freq",
            "it needs an LFU policy, and reads the same field as OBJECT IDLETIME",
        ),
        ("pfdebug", "it is for debugging"),
        ("pfselftest", "it reads no value"),
        ("restore-asking", "it is RESTORE"),
    ];

    #[test]
    fn every_data_command_has_a_case_that_succeeds() {
        const ELEMENTS: usize = 20;

        let mut covered: Vec<_> = UNMEASURED.map(|(name, _)| name).into();
        for case in super::all() {
            let mut shell = Shell::new();
            let mut run = |args: Vec<&[u8]>| {
                let reply = shell.reply(&args);
                assert!(!matches!(reply, Value::Error(_)), "{case:?}: {reply:?}");
                reply
            };
            for request in case.setup(ELEMENTS).unwrap() {
                run(request.split(' ').map(str::as_bytes).collect());
            }

            let dump = run(vec![b"DUMP", b"k"]);
            let once = super::Case { calls: 1, ..case };
            let args = once.arguments(0, ELEMENTS, dump.as_bytes().unwrap_or_default());
            let args: Vec<_> = args.iter().map(Vec::as_slice).collect();
            covered.push(table::resolve(&args).unwrap().full_name);
            run(args);
        }

        // The benchmark compares with Valkey, which lacks the modules and Pontoon's own commands.
        let data_commands = table::all()
            .filter(|spec| matches!(spec.origin(), Origin::Redis72 | Origin::Later))
            .filter(|spec| handler_of(spec).is_some());
        for spec in data_commands.filter(|spec| spec.name() != "help") {
            let name = spec.full_name;
            assert!(
                covered.contains(&name),
                "add a case for {name} to src/tools/bench/commands/cases.txt"
            );
        }
    }
}
