//! Entry points for fuzzing. No input may cause a panic or a malformed reply.

use std::time::Duration;

use pontoon_module::testing::reply_of;
use pontoon_resp::Proto;

use crate::testing::{Harness, sample};

const TIME_LIMIT: Duration = Duration::from_millis(100);
const LINES_MAX: usize = 32;

fn harness() -> Harness {
    let mut harness = sample();
    harness.database.time_limit = Some(TIME_LIMIT);
    harness
}

/// Runs the input as a query in dialects 1 and 2, with the parameters `v`, `n` and `word`. The
/// input is also the text of a document.
pub fn query(input: &[u8]) {
    let mut harness = harness();
    harness.write(b"b5", |entry| {
        entry.hash.0 = vec![(b"body".into(), input.into(), 0)]
    });
    for (command, options) in [
        ("FT.SEARCH", "DIALECT 1 SCORER TFIDF HIGHLIGHT"),
        (
            "FT.SEARCH",
            "PARAMS 6 v ab n 3 word hello DIALECT 2 SUMMARIZE LEN 3 HIGHLIGHT",
        ),
        ("FT.EXPLAIN", "PARAMS 2 v ab"),
    ] {
        let mut args: Vec<&[u8]> = vec![command.as_bytes(), b"books", input, b"WITHSCORES"];
        args.extend(options.split(' ').map(str::as_bytes));
        reply_of(Proto::Resp2, |out| harness.execute(&args, out));
    }
}

/// Runs each line as a command. Backticks enclose an argument that contains spaces.
pub fn command(input: &[u8]) {
    let mut harness = harness();
    let lines = input.split(|&byte| byte == b'\n').take(LINES_MAX);
    for (line, proto) in lines.zip([Proto::Resp2, Proto::Resp3].into_iter().cycle()) {
        harness.call(proto, line);
        harness.finish_building();
    }

    let rows = harness.catalog.indexes.len() + harness.catalog.aliases.len();
    assert_eq!(
        rows,
        harness.database.definitions.len(),
        "every stored row loads"
    );
}
