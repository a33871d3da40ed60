//! Request sequences that are written out instead of generated at random. They cover behavior at
//! `maxmemory`, WAIT, SORT of an empty string, and errors that quote an argument.
//!
//! Invariant: each sequence restores the settings that it changes. If a sequence stops early
//! because the replies differ, the settings are reset before the next sequence.

use pontoon_engine::command::table::{self, Flags};

use super::grammar::Grammar;
use super::wire::Request;

const FILL_MEMORY: &str = "SET s v
SET t v EX 1000
RPUSH l a b
XADD x 1-1 f v
CONFIG SET maxmemory 1";
/// Commands that run at `maxmemory`. Reads and commands that free memory succeed, but commands
/// inside MULTI are refused. The sequence then checks which keys two eviction policies evict.
const WHILE_FULL: &str = "GET s
LPOP l
DEL x
MULTI
GET s
EXEC
EVAL return(redis.pcall('SET',KEYS[1],1)) 1 s
EVAL return(redis.pcall('GET',KEYS[1])) 1 s
CONFIG SET maxmemory-policy volatile-lru
EXISTS s t
SET s w
CONFIG SET maxmemory-policy allkeys-random
DBSIZE
SET s w
CONFIG SET maxmemory 0
CONFIG SET maxmemory-policy noeviction
SET s w";
const WAITS: &str = "SET s v
WAIT 0 0
WAIT 1 10
WAIT -1 0
WAIT x 0
WAIT 1 -1
WAIT 1 x
MULTI
WAIT 1 0
EXEC";
/// Commands whose error messages quote an argument. The quote must be truncated at the argument's
/// first zero byte.
const QUOTED_ARGUMENTS: &str = "FUNCTION LOAD a\0b x
FUNCTION LIST a\0b
CONFIG SET a\0b 1
REPLCONF a\0b 1
REPLCONF rdb-filter-only a\0b
LATENCY GRAPH a\0b
CLIENT LIST TYPE a\0b
CLIENT KILL USER a\0b
CLIENT TRACKING ON BCAST PREFIX a\0b PREFIX a\0bc
ACL CAT a\0b
ACL SETUSER u a\0b
ACL SETUSER u (a\0b
ACL DRYRUN a\0b GET s
ACL DRYRUN default a\0b
HELLO 3 a\0b
EXPIRE s 1 a\0b
PFADD h a
PFDEBUG a\0b h
XPENDING a\0b c\0d
OBJECT a\0b
a\0b c\0d";
/// LIMIT hides an empty string, which later servers refuse to sort. The two spaces enclose it.
const HIDDEN_EMPTY_STRING: &str = "RPUSH l 1  2
SORT_RO l LIMIT 1 1
MULTI
SORT l LIMIT 1 1
DEL l
EXEC";

fn lines(text: &str) -> impl Iterator<Item = Request> {
    text.lines()
        .map(|line| -> Request { line.split(' ').map(Into::into).collect() })
}

/// Returns the request sequences that are not random.
pub(crate) fn all(grammar: &Grammar) -> [Vec<Request>; 4] {
    // At `maxmemory`, a command that may allocate is refused before its arguments are parsed, so
    // placeholder arguments suffice.
    let allocating = table::all().filter(|spec| spec.has(Flags::DENYOOM));
    let allocating = allocating.filter(|spec| grammar.names().any(|name| name == spec.full_name));
    let allocating = allocating.map(|spec| {
        let mut request: Request = spec.full_name.split('|').map(Into::into).collect();
        let words = usize::from(spec.arity.unsigned_abs());
        request.resize(words, b"s".to_vec());
        request
    });

    let full = lines(FILL_MEMORY)
        .chain(allocating)
        .chain(lines(WHILE_FULL));
    [
        full.collect(),
        lines(WAITS).collect(),
        lines(QUOTED_ARGUMENTS).collect(),
        lines(HIDDEN_EMPTY_STRING).collect(),
    ]
}
