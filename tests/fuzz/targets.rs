//! The fuzz targets. Each must accept any input without panicking, hanging or using much memory.
//!
//! They are shared by the cargo-fuzz binaries and by `tests/corpus.rs`, which replays the corpus in
//! every test run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pontoon_engine::command::acl::Selector;
use pontoon_keyspace::mutation::{codec, entry};
use pontoon_keyspace::rdb::{self, payload};
use pontoon_keyspace::types::Limits;
use pontoon_resp::glob;
use pontoon_resp::{Parser, Proto, ReplyBuffer, parse_value};
use pontoon_script::{Ended, Host, Run, Vm};
use pontoon_wal::record::{self, Found};

pub(crate) type Target = fn(&[u8]);

/// All targets, by the name of their directory in the corpus.
#[allow(
    dead_code,
    reason = "a fuzz target names its own; the replay goes through all"
)]
pub(crate) const ALL: &[(&str, Target)] = &[
    ("resp", resp),
    ("rest", pontoon_rest::fuzz::exchange),
    ("token", pontoon_login::fuzz::token),
    ("certificate", pontoon_login::fuzz::certificate),
    ("dump", dump),
    ("rdb_file", rdb_file),
    ("glob", globs),
    ("acl_rules", acl_rules),
    ("append_only_file", pontoon_dropin::fuzz::append_only_file),
    ("configuration", pontoon_dropin::fuzz::configuration),
    ("mutation", mutation),
    ("log_record", log_record),
    ("disk_key", pontoon_disk_key::fuzz::formats),
    ("lua", lua),
    ("json_text", pontoon_json::fuzz::text),
    ("json_path", pontoon_json::fuzz::path),
    ("search_query", pontoon_search::fuzz::query),
    ("search_command", pontoon_search::fuzz::command),
    ("bloom_chunks", pontoon_bloom::fuzz::chunks),
];

/// Parses the input as requests, both at once and byte by byte, and also as a reply.
pub(crate) fn resp(data: &[u8]) {
    for authenticated in [false, true] {
        let whole = requests(data, data.len(), authenticated);
        let bytewise = requests(data, 1, authenticated);
        assert_eq!(whole, bytewise, "the same requests however they are cut");
    }
    let _ = parse_value(data);
}

/// Feeds `data` to the parser in chunks. Returns the lengths of each request's arguments, up to the
/// first protocol error.
fn requests(data: &[u8], chunk_len: usize, authenticated: bool) -> Vec<Vec<usize>> {
    let mut parser = Parser::new();
    let mut found = Vec::new();
    let mut from = 0;
    let mut to = 0;

    for bytes in data.chunks(chunk_len.max(1)) {
        to += bytes.len();
        loop {
            match parser.next(&data[from..to], authenticated) {
                Ok(Some(request)) => {
                    let lengths = request.args.iter().map(|span| span.range().len());
                    found.push(lengths.collect());
                    from += request.consumed;
                }
                Ok(None) => break,
                Err(_) => return found,
            }
        }
    }
    found
}

/// Decodes a DUMP payload. A valid value must survive being encoded and decoded again.
pub(crate) fn dump(data: &[u8]) {
    let limits = Limits::default();
    let _ = payload::strip_known_footer(data);
    if let Ok(value) = payload::decode(data, &limits) {
        let again = payload::encode(value.view(), &limits);
        let body = payload::strip_known_footer(&again).expect("sealed here");
        payload::decode(body, &limits).expect("written here");
    }
}

/// Reads the input as an RDB file.
pub(crate) fn rdb_file(data: &[u8]) {
    if let Ok(mut reader) = rdb::Reader::new(data, Limits::default()) {
        while let Ok(Some(_)) = reader.next_record() {}
    }
}

/// Splits the input at the first line feed, and matches the first part as a glob against the rest.
pub(crate) fn globs(data: &[u8]) {
    let at = data.iter().position(|b| *b == b'\n').unwrap_or(data.len());
    let pattern = &data[..at];
    let text = data.get(at + 1..).unwrap_or_default();

    let exact = glob::matches(pattern, text);
    if glob::is_literal(pattern) {
        assert_eq!(exact, pattern == text);
    }
    glob::matches_nocase(pattern, text);
}

/// Passes the input to the Lua functions that are written in Rust. Its first line is the pattern or
/// format, and the rest is the data.
pub(crate) fn lua(data: &[u8]) {
    const SCRIPT: &[u8] = b"local format, data, all = ARGV[1], ARGV[2] or '', {}
        local function keep(ok, ...)
            all[#all + 1] = {...}
            pcall(cjson.encode, {...}) pcall(cmsgpack.pack, ...) pcall(struct.pack, format, ...)
            pcall(table.sort, (...)) pcall(table.concat, ...) pcall(table.remove, ...)
        end
        for _, f in ipairs{cjson.decode, cmsgpack.unpack, redis.call} do keep(pcall(f, data)) end
        keep(pcall(struct.unpack, format, data))
        keep(pcall(string.find, data, format))
        keep(pcall(string.gmatch(data, format)))
        keep(pcall(string.gsub, data, format, function(s) collectgarbage() return s end, 3))
        return all";

    /// A script host that answers `redis.call` with the call's first argument as the raw RESP
    /// reply, so that the parsing of replies is fuzzed too.
    struct Mirror;

    impl Host for Mirror {
        fn call(&mut self, args: &[&[u8]], _: bool, reply: &mut Vec<u8>) {
            reply.extend_from_slice(args[0]);
        }

        fn may(&mut self, _: &[&[u8]]) -> Option<bool> {
            None
        }
    }

    let vm = Vm::start(Arc::default()).expect("a VM");
    let run = Run {
        name: "fuzz",
        keys: &[],
        args: &data.splitn(2, |b| *b == b'\n').collect::<Vec<_>>(),
        function: false,
        until: Instant::now() + Duration::from_millis(100),
    };

    let script = vm.compile_script(SCRIPT).expect("valid Lua");
    let mut out = ReplyBuffer::new(Proto::Resp3);
    if let Ended::Failed { text, .. } = vm.run(&script, &run, &mut Mirror, &mut out) {
        panic!("an error escaped pcall: {}", text.escape_ascii());
    }
}

/// Parses the input as the rules of an ACL selector.
pub(crate) fn acl_rules(data: &[u8]) {
    if let Ok(selector) = Selector::parse(data, false) {
        selector.describe(true);
        selector.commands();
        selector.keys();
        selector.channel_rules();
    }
}

/// Decodes the input as a log entry, and as a sequence of mutations.
pub(crate) fn mutation(data: &[u8]) {
    if let Ok(entry::Entry::Batch(_, mutations)) = entry::decode(data) {
        codec::Reader::new(mutations)
            .take_while(Result::is_ok)
            .count();
    }
    codec::Reader::new(data).take_while(Result::is_ok).count();
}

/// Parses the input as a write-ahead log record. The first twelve bytes of the input are not part
/// of the record: they select the segment's checksum salt and the record's offset in the segment.
pub(crate) fn log_record(data: &[u8]) {
    let Some((front, rest)) = data.split_first_chunk::<12>() else {
        return;
    };
    let salt = u64::from_le_bytes(*front.first_chunk().expect("eight of twelve"));
    let at = record::header_offset(u32::from(front[8]) * record::ALIGN);

    let mut bytes = rest.to_vec();
    bytes.resize(rest.len().max(record::HEAD as usize), 0);
    let (head, body) = bytes.split_at_mut(record::HEAD as usize);
    if let Found::Head(head) = record::decode_head(head, salt, at) {
        record::has_valid_checksum(&head, body);
        record::apply_mask(body, head.mask);
    }
    record::is_torn(at, body);
}
