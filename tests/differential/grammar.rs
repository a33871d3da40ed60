//! Generates random requests. The generator chooses a command uniformly, and then one of its
//! *shapes*, which is a pattern of these words:
//!
//! - `k`: a key; `K`: the key set aside for the command's data type.
//! - `f`: a field or member; `v`: a value.
//! - `i`: an integer, possibly invalid; `w`: a short integer; `u`: a small unsigned one; `n`: a
//!   TTL.
//! - `s`: a score; `r`: a score bound; `l`: a lexicographic bound.
//! - `p`: a DUMP payload; `q`: a FUNCTION DUMP payload.
//! - `(a|b)`: one of the alternatives; `[a|b c]`: one of them, or nothing.
//! - Any other word is literal.
//!
//! A shape that starts with `@` is a *scenario*: a series of steps, separated by `;`, that runs on
//! a second connection. A step marked `>` runs on the main connection instead. A step marked `~`
//! may block, so its reply is not awaited. A step marked `!` reads exactly one reply.
//!
//! There are deliberately few keys and fields, so that commands often hit existing data and keys of
//! the wrong type. The same seed always generates the same requests.

mod hash_fields;
mod redis_7_2;
mod stream_additions;
mod string_additions;

use anyhow::ensure;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use pontoon_engine::command::table::{self, Origin};
use pontoon_keyspace::rdb;

use super::peer::Peer;
use super::wire::Request;
use redis_7_2::{FAMILIES, SETUP};

/// Minimum number of requests in one generated sequence. The servers are flushed between sequences.
const SEQUENCE_LEN: usize = 400;

const REDIS: &[Peer] = &[Peer::Redis88];
const VALKEY: &[Peer] = &[Peer::Valkey91];
const BOTH: &[Peer] = &[Peer::Redis88, Peer::Valkey91];

/// Request patterns (shapes) for commands or options that Redis 7.2 lacks.
pub(crate) struct Addition {
    /// The servers against which these shapes are used.
    peers: &'static [Peer],
    /// The key that these commands use most often. Each data type has its own, such as `d` for
    /// hashes.
    family_key: &'static str,
    /// Requests that run at the start of most sequences, to give the commands data to work on.
    setup: &'static [&'static str],
    shapes: &'static [&'static str],
}

fn additions() -> impl Iterator<Item = &'static Addition> {
    let hashes = hash_fields::ADDITIONS.iter();
    hashes
        .chain(stream_additions::ADDITIONS)
        .chain(string_additions::ADDITIONS)
}

/// Commands that are never generated alone, but only as a later step of a scenario (a multi-step
/// pattern that starts with `@`).
const SCENARIO_ONLY: &[&str] = &["quit", "reset", "sync"];

/// DUMP payloads in Redis 7.0's format, which 7.2 also reads.
const PAYLOADS: &[&[u8]] = &[
    b"\x00\x05\x68\x65\x6c\x6c\x6f\x0a\x00\x63\x72\xdf\x76\x65\x34\x20\x0a",
    b"\x12\x01\x02\x0b\x0b\x00\x00\x00\x02\x00\x01\x01\x02\x01\xff\x0a\x00\xdd\xe7\x1a\x28\xae\x39\x1b\x98",
    b"\x0b\x0e\x02\x00\x00\x00\x03\x00\x00\x00\x01\x00\x02\x00\x03\x00\x0a\x00\xa5\x02\x5c\xe2\x6d\x6e\x4d\x1b",
    b"\x11\x0c\x0c\x00\x00\x00\x02\x00\x81\x61\x02\x01\x01\xff\x0a\x00\xa8\x05\xce\xb8\xd7\xa9\x33\x02",
    b"\x10\x0d\x0d\x00\x00\x00\x02\x00\x81\x66\x02\x81\x76\x02\xff\x0a\x00\x20\xf1\x3d\x44\x23\x54\x08\x9d",
    b"\x13\x01\x10\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x01\x1d\x1d\x00\x00\x00\x0a\x00\x01\x01\x00\x01\x01\x01\x81\x66\x02\x00\x01\x02\x01\x00\x01\x00\x01\x81\x76\x02\x04\x01\xff\x01\x01\x01\x01\x01\x00\x00\x01\x01\x01\x67\x00\x00\x81\xff\xff\xff\xff\xff\xff\xff\xff\x00\x00\x0a\x00\xff\x9a\xd3\x4b\x48\xb2\x68\xce",
];
pub(crate) const SCRIPT: &str = "return {KEYS[1], ARGV[1]}";
const SHA: &str = "d006f1a90249474274c76f5be725b8f5804a346b";
pub(crate) const LIBRARY: &str = "#!lua name=lib1\nredis.register_function('set1', function(k, a) return redis.call('SET', k[1], a[1] or 'v') end)\nredis.register_function{function_name='get1', callback=function(k) return redis.call('TYPE', k[1]) end, flags={'no-writes'}}";
const LIBRARY2: &str =
    "#!lua name=lib2\nredis.register_function('two', function() return {1, 2, {ok='fine'}} end)";

const KEYS: &[&str] = &["a", "b", "c", "d", "e", "f", "g", "h", "i"];
const FIELDS: &[&str] = &["x", "y", "z", "1", "2", "-7", ""];
const VALUES: &[&str] = &[
    "x",
    "y",
    "10",
    "-1",
    "3.5",
    "",
    "9223372036854775807",
    "hello\0world",
    "01",
];
const INTS: &[&str] = &[
    "0",
    "1",
    "-1",
    "2",
    "-2",
    "5",
    "100",
    "-100",
    "9223372036854775807",
    "-9223372036854775808",
    "x",
    "1.5",
];
const SCORES: &[&str] = &[
    "0", "1", "-1.5", "2", "3.1", "inf", "-inf", "1e20", "nan", "x", "0.1",
];
const BOUNDS: &[&str] = &["-inf", "+inf", "(1", "1", "2", "(3.1", "0", "x"];
const LEX: &[&str] = &["-", "+", "[x", "(y", "[1", "z"];

/// A command's name and its request patterns. Each pattern is paired with the key that it uses most
/// often.
struct Shapes {
    name: &'static str,
    shapes: Vec<(&'static str, &'static str)>,
}

/// The full name of a request's command, or `?` if it is unknown.
pub(crate) fn command(request: &[Vec<u8>]) -> &'static str {
    let words: Vec<&[u8]> = request.iter().map(|w| &w[..]).collect();
    table::resolve(&words).map_or("?", |spec| spec.full_name)
}

/// Whether this command was added in Redis 7.2.
pub(crate) fn is_new(command: &str) -> bool {
    let spec = table::by_full_name(command.as_bytes());
    spec.is_some_and(|spec| spec.origin() == Origin::Redis72 && spec.since() > "7.0.9")
}

/// Returns the name of the command that a request pattern tests. For a scenario with several steps,
/// that is the command in [`SCENARIO_ONLY`] if one occurs, and otherwise the first command.
fn owner(shape: &str) -> &'static str {
    let first = |piece: &str| {
        let words = piece
            .split_whitespace()
            .filter(|w| !["@", "~", ">", "!"].contains(w));
        command(&words.map(|w| w.as_bytes().to_vec()).collect::<Vec<_>>())
    };
    let mut pieces = shape.split(';').map(first);
    match pieces.clone().find(|name| SCENARIO_ONLY.contains(name)) {
        Some(name) => name,
        None => pieces.next().unwrap_or("?"),
    }
}

/// Whether a request is a write command.
pub(crate) fn is_write(request: &[Vec<u8>]) -> bool {
    let words: Vec<&[u8]> = request.iter().map(|w| &w[..]).collect();
    table::resolve(&words).is_ok_and(|spec| spec.has(table::Flags::WRITE))
}

/// The names of the commands that both Pontoon and Redis 7.2 have.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    names_from(Origin::Redis72)
}

fn names_from(origin: Origin) -> impl Iterator<Item = &'static str> {
    let specs = table::all().filter(move |spec| spec.origin() == origin);
    specs.map(|spec| spec.full_name)
}

/// Returns the commands in the command table for which there is no request pattern.
pub(crate) fn uncovered_commands() -> Vec<&'static str> {
    let shapes = FAMILIES.iter().flat_map(|(_, shapes)| shapes.iter());
    let shapes = shapes.chain(additions().flat_map(|addition| addition.shapes));
    let drawn: Vec<&str> = shapes.flat_map(|s| s.split(';').map(owner)).collect();
    let all = names().chain(names_from(Origin::Later));
    all.filter(|name| !drawn.contains(name)).collect()
}

/// A group of related commands: the key that they use most often, and their request patterns.
type Family = (&'static str, &'static [&'static str]);

fn by_command<'a>(families: impl Iterator<Item = &'a Family>) -> Vec<Shapes> {
    let mut all: Vec<Shapes> = Vec::new();
    for (family_key, shapes) in families {
        for shape in *shapes {
            let name = owner(shape);
            match all.iter_mut().find(|s| s.name == name) {
                Some(known) => known.shapes.push((family_key, shape)),
                None => all.push(Shapes {
                    name,
                    shapes: vec![(family_key, shape)],
                }),
            }
        }
    }
    all
}

/// The generator of requests for a comparison with one server.
pub(crate) struct Grammar {
    commands: Vec<Shapes>,
    /// The old and new request patterns of each command family that was extended after Redis 7.2.
    /// Against a later server, half of the requests come from here, because the other commands are
    /// already covered by the comparison with 7.2.
    additions: Vec<Vec<Shapes>>,
    setups: Vec<Family>,
}

impl Grammar {
    /// Builds a generator for the commands that Pontoon and `peer` both have. If `family` is given,
    /// it generates only the command families that use that key.
    pub(crate) fn new(peer: Peer, family: Option<&str>) -> anyhow::Result<Grammar> {
        let is_wanted = |family_key: &str| family.is_none_or(|family| family == family_key);
        let added = || additions().filter(|a| a.peers.contains(&peer));
        let new: Vec<Family> = added().map(|a| (a.family_key, a.shapes)).collect();
        let all = FAMILIES.iter().chain(&new);
        let commands = by_command(all.filter(|(family_key, _)| is_wanted(family_key)));
        ensure!(!commands.is_empty(), "--family must be one of {KEYS:?}");

        let additions = KEYS.iter().filter(|key| is_wanted(key)).filter_map(|key| {
            let is_in_family = |family: &&Family| family.0 == *key;
            new.iter().find(is_in_family)?;
            let old = FAMILIES.iter().find(is_in_family);
            let mut commands = by_command(new.iter().filter(is_in_family));
            commands.extend(by_command(old.into_iter()));
            Some(commands)
        });

        let setups = SETUP.iter().copied();
        Ok(Grammar {
            commands,
            additions: additions.collect(),
            setups: setups
                .chain(added().map(|a| (a.family_key, a.setup)))
                .collect(),
        })
    }

    /// The names of the commands that can be generated.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.commands.iter().map(|command| command.name)
    }

    /// Generates one sequence: requests that create some data, followed by random requests.
    pub(crate) fn sequence(&self, rng: &mut StdRng) -> Vec<Request> {
        let mut sequence = self.setup(rng);
        // Focus on one command family for the whole sequence, so that its commands build on each
        // other.
        let focus = self.additions.choose(rng);
        while sequence.len() < SEQUENCE_LEN {
            let from = focus.filter(|_| rng.random_ratio(1, 2));
            sequence.extend(self.draw(from.unwrap_or(&self.commands), rng));
        }
        sequence
    }

    /// Generates the requests that create the initial data. Each command family's setup is skipped
    /// with a probability of one third.
    fn setup(&self, rng: &mut StdRng) -> Vec<Request> {
        let mut requests = Vec::new();
        for (family_key, shapes) in &self.setups {
            if rng.random_ratio(1, 3) {
                continue;
            }
            for shape in *shapes {
                let mut request = Request::new();
                expand(shape, family_key, rng, &mut request);
                requests.push(request);
            }
        }
        requests
    }

    /// Generates one request, together with any requests that must precede or follow it.
    fn draw(&self, from: &[Shapes], rng: &mut StdRng) -> Vec<Request> {
        let drawn = &from[rng.random_range(0..from.len())];
        let request = generate_request(drawn, rng);
        match drawn.name {
            "flushall" | "flushdb" => [vec![request], self.setup(rng)].concat(),
            "multi" => [vec![request], self.transaction(rng)].concat(),
            _ => with_expiry_barrier(request),
        }
    }

    /// Generates the commands after a MULTI, up to its EXEC or DISCARD.
    fn transaction(&self, rng: &mut StdRng) -> Vec<Request> {
        let all = &self.commands;
        let mut group = Vec::new();
        for _ in 0..rng.random_range(0..6) {
            let inner = generate_request(&all[rng.random_range(0..all.len())], rng);
            // Leave out commands that Redis 7.2 added or whose arity it relaxed, because Redis 7.0
            // would abort the transaction on them.
            let name = command(&inner);
            let newer = is_new(name) || name.starts_with("command|getkeys");
            // Redis 7.2 omits the error of a failed AUTH from EXEC's reply, so the client would
            // wait forever for the missing element.
            let is_excluded = inner[0] == b"@" || ["multi", "auth"].contains(&name);
            if !is_excluded && !newer {
                group.extend(with_expiry_barrier(inner));
            }
        }

        let end: &[u8] = if rng.random_ratio(1, 6) {
            b"DISCARD"
        } else {
            b"EXEC"
        };
        group.push(vec![end.to_vec()]);
        group
    }
}

/// Prefixes a request with an EXISTS of all keys, if its reply depends on whether expired keys have
/// been removed yet. The lookup makes both servers remove them.
fn with_expiry_barrier(request: Request) -> Vec<Request> {
    let counts = ["dbsize", "randomkey", "memory|usage"].contains(&command(&request));
    let tracks = request[0] == b"@" && request.iter().any(|word| word == b"TRACKING");
    if !counts && !tracks {
        return vec![request];
    }
    let lookup = ["EXISTS"].iter().chain(KEYS).chain(&["lex"]);
    vec![lookup.map(|w| w.as_bytes().to_vec()).collect(), request]
}

fn generate_request(command: &Shapes, rng: &mut StdRng) -> Request {
    let (family_key, shape) = command.shapes[rng.random_range(0..command.shapes.len())];
    let mut request = Request::new();
    expand(shape, family_key, rng, &mut request);

    // Occasionally drop or add an argument, except where that would make the reply random, pause
    // clients, change the user or shut Redis down.
    let exempt = [
        "spop",
        "srandmember",
        "hrandfield",
        "zrandmember",
        "client|pause",
        "auth",
        "shutdown",
    ];
    if shape.starts_with('@') || exempt.contains(&command.name) {
        return request;
    }
    if rng.random_ratio(1, 80) && request.len() > 1 {
        request.pop();
    } else if rng.random_ratio(1, 80) && !shape.contains("RANK k f") {
        // ZRANK and ZREVRANK are exempt: in a transaction, Redis 7.0 rejects a third argument when
        // the command is queued, but 7.2 only when it is executed.
        request.push(b"x".to_vec());
    }
    request
}

/// The FUNCTION DUMP payload for this library in Redis 7.0's format, which 7.2 also reads.
fn function_payload(library: &str) -> Vec<u8> {
    let mut payload = vec![rdb::kind::FUNCTION];
    rdb::output::put_plain(&mut payload, library.as_bytes());
    payload.extend_from_slice(&[10, 0]);
    let sum = rdb::crc64::extend(0, &payload);
    payload.extend_from_slice(&sum.to_le_bytes());
    payload
}

fn expand(mut pattern: &str, family_key: &str, rng: &mut StdRng, request: &mut Request) {
    loop {
        pattern = pattern.trim_start();
        if pattern.is_empty() {
            return;
        }

        let close = match pattern.as_bytes()[0] {
            b'[' => ']',
            b'(' => ')',
            _ => ' ',
        };
        let end = pattern.find(close).unwrap_or(pattern.len());
        let (word, rest) = pattern.split_at(end);
        if close == ' ' {
            request.push(match word {
                "p" => PAYLOADS[rng.random_range(0..PAYLOADS.len())].to_vec(),
                "q" => match terminal(word, family_key, rng) {
                    LIBRARY => function_payload(LIBRARY),
                    corrupt => corrupt.into(),
                },
                _ => terminal(word, family_key, rng).as_bytes().to_vec(),
            });
            pattern = rest;
            continue;
        }

        pattern = &rest[1..];
        let branches: Vec<&str> = word[1..].split('|').collect();
        let chosen = branches[rng.random_range(0..branches.len())];
        if close == ')' || rng.random_ratio(1, 2) {
            expand(chosen, family_key, rng, request);
        }
    }
}

fn terminal<'a>(word: &'a str, family_key: &'a str, rng: &mut StdRng) -> &'a str {
    let from: &[&'a str] = match word {
        "k" if rng.random_ratio(1, 2) => return family_key,
        "K" => return family_key,
        "k" => KEYS,
        "f" => FIELDS,
        "v" => VALUES,
        "i" => INTS,
        "n" => &["100", "0", "-1", "x", "9223372036854775807"],
        "w" => &INTS[..8],
        "u" => &["0", "1", "2", "3", "7"],
        "s" => SCORES,
        "r" => BOUNDS,
        "l" => LEX,
        "q" => &[LIBRARY, "x"],
        "SHA" => return SHA,
        "TEXT" => return SCRIPT,
        "LIBRARY" => return LIBRARY,
        "LIBRARY2" => return LIBRARY2,
        other => return other,
    };

    // Take the smaller of two random indexes to favor the first choices. These are mostly valid, so
    // few requests fail and many use the same keys and fields.
    let at = rng
        .random_range(0..from.len())
        .min(rng.random_range(0..from.len()));
    from[at]
}
