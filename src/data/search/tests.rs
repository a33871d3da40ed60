//! Tests of the commands, most of which use the indexes of [`crate::testing::sample`].

mod additions;
mod aggregation;
mod backlog;
mod definitions;
mod expiry;
mod maintenance;
mod queries;
mod refusals;
mod replies;
mod words;

use pontoon_module::testing::render;
use pontoon_resp::{Proto, Value};

use crate::testing::Harness;

impl Harness {
    fn run(&mut self, line: &str) -> String {
        render(&self.call(Proto::Resp2, line.as_bytes())).replace('"', "")
    }

    /// The keys that FT.SEARCH returns for these arguments, in order.
    #[track_caller]
    fn ranked(&mut self, arguments: &str) -> String {
        match self.call(
            Proto::Resp2,
            format!("FT.SEARCH {arguments} NOCONTENT").as_bytes(),
        ) {
            Value::Array(items) => items[1..]
                .iter()
                .map(render)
                .collect::<Vec<_>>()
                .join(" ")
                .replace('"', ""),
            other => panic!("{arguments}: {}", render(&other)),
        }
    }

    /// Checks the set of keys that each query finds in dialect 2.
    #[track_caller]
    fn assert_matches(&mut self, index: &str, cases: &[(&str, &str)]) {
        for (query, expected) in cases {
            let options = "SORTBY __key DIALECT 2 PARAMS 6 v aa n 2.5 word RED";
            assert_eq!(
                self.ranked(&format!("{index} `{query}` {options}")),
                *expected,
                "{query}"
            );
        }
    }

    #[track_caller]
    fn assert_refused(&mut self, line: &str, cause: &str) {
        let reply = self.run(line);
        assert!(
            reply.starts_with('-') && reply.contains(cause),
            "{line:.200}: {reply:.200}"
        );
    }

    /// The replies to several commands, one on each line.
    fn transcript(&mut self, lines: &[&str]) -> String {
        lines.iter().map(|line| self.run(line) + "\n").collect()
    }
}
