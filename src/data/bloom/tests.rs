//! Tests of the commands, by topic.

mod dumps;
mod scaling;
mod transcripts;

use crate::testing::LimitedHost;

fn host_with(line: &str) -> LimitedHost {
    let mut host = LimitedHost::new(8 << 20);
    assert_eq!(host.run(line).as_error(), None);
    host
}

fn value(host: &LimitedHost) -> &[u8] {
    &host.memory.values[b"k".as_slice()]
}
