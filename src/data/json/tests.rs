//! Tests of the commands against a database in memory.

mod commands;
mod limits;
mod model;
mod paths;
mod storage;

use pontoon_module::testing::{MemoryHost, render};
use pontoon_resp::Proto;

use crate::COMMANDS;

/// Runs a command and renders its reply, without escaping the quotes of JSON text.
fn call(host: &mut MemoryHost, proto: Proto, args: &[&str]) -> String {
    let name = format!("json.{}", args[0]);
    let mut args: Vec<_> = args.iter().map(|arg| arg.as_bytes()).collect();
    args[0] = name.as_bytes();

    let before = (host.logged, host.events.len());
    let reply = render(&host.call(COMMANDS, proto, &args)).replace("\\\"", "\"");
    if is_error(&reply) {
        assert_eq!(
            (host.logged, host.events.len()),
            before,
            "{reply} changed something"
        );
    }
    reply
}

fn is_error(reply: &str) -> bool {
    reply.starts_with('-') && reply != "-1"
}

/// Runs a command whose arguments are separated by spaces.
fn run(host: &mut MemoryHost, line: &str) -> String {
    call(host, Proto::Resp2, &line.split(' ').collect::<Vec<_>>())
}

/// Returns a database in which the key `k` holds a document.
fn host_with(text: &str) -> MemoryHost {
    let mut host = MemoryHost::default();
    assert_eq!(
        call(&mut host, Proto::Resp2, &["set", "k", "$", text]),
        "OK"
    );
    host
}

fn stored(host: &MemoryHost) -> &[u8] {
    &host.values[b"k".as_slice()]
}

fn join(count: usize, item: impl FnMut(usize) -> String) -> String {
    (0..count).map(item).collect::<Vec<_>>().join(",")
}

/// Returns the two sides of each line of the form `input => output`.
fn cases(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table
        .trim()
        .lines()
        .map(|line| line.trim().split_once(" => ").unwrap())
}
