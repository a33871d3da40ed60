//! Request patterns for the string, connection and server features added after Redis 7.2.

use super::{Addition, BOTH, REDIS, VALKEY};

/// In these patterns, `d0698444ed39c832` is what DIGEST returns for the value `10`. The CLIENT KILL
/// patterns deliberately match no client.
pub(super) const ADDITIONS: &[Addition] = &[
    Addition {
        peers: BOTH,
        family_key: "a",
        setup: &[],
        shapes: &[
            "SET k (v|10) IFEQ (v|10) [GET|KEEPTTL|EX 1000|EX n|GET PX 1000000|x]",
            "SET k 10 [GET|NX|XX] IFEQ (v|10)",
            "SET k v IFEQ",
            "MSETEX 1 k v [NX|XX|NX XX|GET|PERSIST] [EX 1000|EX n|PX 1000000|KEEPTTL|EX 0|EX]",
            "MSETEX 2 k v k 10 [EXAT 99999999999|KEEPTTL|PX 1000000 EX 1000|EXAT 1] [NX|XX]",
            "CLIENT KILL MAXAGE (99999999|0|-1|x)",
            "COMMAND GETKEYSANDFLAGS MSETEX (0|1|2|3) k v k v [NX]",
        ],
    },
    // These forms are compared with Valkey only. Redis lacks them, words their errors differently,
    // or accepts a second condition in SET.
    Addition {
        peers: VALKEY,
        family_key: "a",
        setup: &[],
        shapes: &[
            "SET k v IFEQ v (NX|XX|IFEQ v)",
            "MSETEX (0|-1|x|2|3|2147483648) k v [k v]",
            "DELIFEQ k (v|10)",
            "CLIENT CAPA (redirect|x) [x]",
            "CLIENT LIST (USER|NOT-USER|TYPE|NOT-TYPE|SKIPME) (default|primary|yes|x)",
            "CLIENT LIST (DB|NOT-DB|IDLE|MAXAGE|NOT-IDLE|NOT-ID) (0|1|16|-1|x) [NAME v|x]",
            "CLIENT LIST (FLAGS|NOT-FLAGS|CAPA|NOT-CAPA|IP|NOT-IP|LIB-NAME|NOT-LIB-VER) (N|rr|Z)",
            "CLIENT KILL ID 99999999 [99999998|0] [NOT-NAME v|DB 16|IDLE 0|FLAGS Z|SKIPME no|x]",
            "CLIENT KILL (NAME|LIB-NAME|LIB-VER|IP|ADDR) nobody [NOT-ADDR x|NOT-LADDR x]",
            "COMMANDLOG",
            "COMMANDLOG GET (0|1|-1|-2|x) (SLOW|large-request|LARGE-REPLY|x)",
            "COMMANDLOG LEN (SLOW|large-request|LARGE-REPLY|x)",
            "COMMANDLOG RESET (SLOW|large-request|LARGE-REPLY|x)",
            "COMMANDLOG HELP",
            "CONFIG GET commandlog-*",
            "SCRIPT SHOW (SHA|x)",
        ],
    },
    // SET with GET and a malformed digest is left out: Redis sends two replies to it.
    Addition {
        peers: REDIS,
        family_key: "a",
        setup: &[],
        shapes: &[
            "SET k (v|10) IFNE (v|10) [GET|KEEPTTL|EX 1000|EX n|IFEQ v]",
            "SET k (v|10) (IFDEQ|IFDNE) (d0698444ed39c832|D0698444ED39C832) [GET|KEEPTTL|EX 1000]",
            "SET k v (IFDEQ|IFDNE) (1|zzzzzzzzzzzzzzzz)",
            "DIGEST k",
            "DELEX k [IFEQ|IFEQ v x]",
            "DELEX k (IFEQ|IFNE|x) (v|10)",
            "DELEX k (IFDEQ|IFDNE) (d0698444ed39c832|zzzzzzzzzzzzzzzz|1)",
            "INCREX k [BYINT i|BYINT w] [LBOUND i|LBOUND w] [UBOUND i|UBOUND w] [SATURATE]",
            "INCREX k [SATURATE] [UBOUND s] BYFLOAT s [LBOUND s]",
            "INCREX k [ENX] [EX 1000|EX n|PX 1000000|EXAT 99999999999|PXAT 1|PERSIST] [UBOUND w]",
            "INCREX k (BYINT 1|EX 1000|ENX|SATURATE|x) (BYFLOAT 1|PERSIST|ENX|SATURATE|LBOUND|EX 0)",
            "COMMAND GETKEYSANDFLAGS (DELEX k|DELEX k IFEQ v|INCREX k|DIGEST k)",
        ],
    },
];
