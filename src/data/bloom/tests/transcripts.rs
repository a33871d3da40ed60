//! Replies, errors and notifications.

use pontoon_module::Error;
use pontoon_module::testing::{MemoryHost, render};
use pontoon_resp::Proto;

use crate::COMMANDS;

/// Runs lines of the form `command => reply`.
fn check(proto: Proto, transcript: &str) -> MemoryHost {
    let mut host = MemoryHost::default();
    host.values.insert(b"string".to_vec(), b"text".to_vec());

    for line in transcript.lines() {
        let (command, expected) = line.trim().split_once(" => ").unwrap();
        let args: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        let reply = host.call(COMMANDS, proto, &args);
        assert_eq!(render(&reply), expected, "{command}");
    }
    host
}

#[test]
fn replies_in_resp2() {
    check(
        Proto::Resp2,
        "bf.card k => 0
         bf.mexists k a b => [0, 0]
         bf.add k a => 1
         bf.add k a => 0
         bf.info k => [Capacity, 100, Size, 240, Number of filters, 1, \
             Number of items inserted, 1, Expansion rate, 2]
         bf.madd k a b b => [0, 1, 0]
         bf.insert k capacity 5 nocreate items items => [1]
         bf.info k capacity => [100]
         bf.card k => 3
         bf.exists k b => 1
         bf.reserve k 0.1 10 => -ERR item exists
         bf.insert tiny capacity 1 items a b c => [1, 1, 1]
         bf.insert grown capacity 1 error 0.0003 expansion 4 items a b => [1, 1]
         bf.debug grown => [\"size:2\", \
             \"bytes:8 bits:64 hashes:13 hashwidth:64 capacity:1 size:1 ratio:0.00015\", \
             \"bytes:16 bits:128 hashes:14 hashwidth:64 capacity:4 size:1 ratio:7.5e-05\"]
         bf.reserve fixed 0.001 2 nonscaling => OK
         bf.madd fixed a b c a => [1, 1, -ERR non scaling filter is full]
         bf.add fixed c => -ERR non scaling filter is full
         bf.info fixed expansion => [nil]",
    );
}

#[test]
fn replies_in_resp3() {
    let host = check(
        Proto::Resp3,
        "bf.exists k a => #f
         bf.insert k expansion 0 items a b => [#t, #t]
         bf.add k a => #f
         bf.madd k a c => [#f, #t]
         bf.mexists k a z => [#t, #f]
         bf.info k => {Capacity: 100, Size: 216, Number of filters: 1, \
             Number of items inserted: 3, Expansion rate: nil}
         bf.info k filters => {Number of filters: 1}
         bf.info k color => -ERR invalid information value
         bf.scandump k 9223372036854775807 => [0, \"\"]
         bf.loadchunk k 2 x => OK",
    );
    assert_eq!(
        host.events,
        [
            "bloom.reserve k",
            "bloom.add k",
            "bloom.add k",
            "bloom.load k"
        ]
    );
}

#[test]
fn errors_write_nothing() {
    let host = check(
        Proto::Resp2,
        "bf.reserve k x 1 => -ERR bad error rate
         bf.reserve k nan 1 => -ERR bad error rate
         bf.reserve k 0 1 => -ERR (0 < error rate range < 1)
         bf.reserve k 1 1 => -ERR (0 < error rate range < 1)
         bf.reserve k 1e-76 1 => -ERR error rate must be at least 1e-75
         bf.reserve k 0.1 -1 => -ERR bad capacity
         bf.reserve k 0.1 0 => -ERR (capacity should be larger than 0)
         bf.reserve k 0.1 1 expansion x => -ERR bad expansion
         bf.reserve k 0.1 1 expansion 32769 => -ERR expansion must be in the range [0, 32768]
         bf.reserve k 0.1 1 expansion 4 nonscaling => -ERR nonscaling filters cannot expand
         bf.insert k seed 1 items a => -ERR unknown argument received: 'seed'
         bf.insert k error 0.1 items => -ERR wrong number of arguments for 'bf.insert' command
         bf.insert k nocreate items a => -ERR not found
         bf.info k => -ERR not found
         bf.debug k => -ERR not found
         bf.scandump k 0 => -ERR not found
         bf.loadchunk k 2 x => -ERR not found
         bf.loadchunk k -1 x => -ERR iterator must be a non-negative integer",
    );
    assert_eq!(host.logged, 0);
    assert!(host.events.is_empty());
}

#[test]
fn every_command_checks_its_arity_and_the_type() {
    for name in COMMANDS.iter().map(|command| command.declaration.name) {
        let rest = match name {
            "bf.card" | "bf.info" | "bf.debug" => "",
            "bf.reserve" => " 0.1 1",
            "bf.insert" => " items a",
            "bf.loadchunk" => " 1 a",
            _ => " 0",
        };
        let line = format!("{name} string{rest}");
        check(Proto::Resp2, &format!("{line} => -{}", Error::WRONG_TYPE));

        for (end, _) in line.match_indices(' ') {
            let expected = Error::arity(name);
            check(Proto::Resp2, &format!("{} => -{expected}", &line[..end]));
        }
    }
}
