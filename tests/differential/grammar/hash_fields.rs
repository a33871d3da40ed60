//! Request patterns for the hash field expiry commands. `grammar.rs` describes their syntax.
//!
//! Times are in the past or far in the future, so no field expires during a run. Times that are
//! compared with each other (GT, LT) are absolute or far apart.

use super::{Addition, BOTH, VALKEY};

pub(super) const ADDITIONS: &[Addition] = &[
    Addition {
        peers: BOTH,
        family_key: "d",
        setup: &[
            "HPEXPIREAT K 9999999999000 FIELDS 2 f f",
            "HSETEX K EXAT 8888888888 FIELDS 1 f v",
        ],
        shapes: &[
            "HEXPIRE k (100000|100000|0|-1|x|9223372036854775807) [NX|XX] FIELDS 2 f f",
            "HEXPIRE k 0 (GT|LT) FIELDS 1 f",
            "HEXPIRE k 100000 (NX XX|GT LT|NX GT|NOTHING) FIELDS 1 f",
            "HEXPIRE k 100000 FIELDS (0|-1|3|x) f f",
            "HPEXPIRE k (100000000|100000000|0|-1|x|9223372036854775807) [NX|XX] FIELDS 1 f",
            "HEXPIREAT k (9999999999|8888888888|7777777777|1|0|-1) [NX|XX|GT|LT] FIELDS 3 f f f",
            "HPEXPIREAT k (9999999999000|8888888888000|1|0|-1|x) [NX|XX|GT|LT] FIELDS 2 f f",
            "HPEXPIREAT k 9999999999000 NX (FIELDS|FIELD) (1|2) f",
            "HTTL k FIELDS 2 f f",
            "HTTL k FIELDS (0|1|2|x) f",
            "HPTTL k FIELDS 3 f f f",
            "HEXPIRETIME k FIELDS 2 f f",
            "HPEXPIRETIME k FIELDS 3 f f f",
            "HPERSIST k FIELDS 2 f f",
            "HPERSIST k FIELDS (0|1|2|x) f",
            "HGETDEL k FIELDS 2 f f",
            "HGETDEL k FIELDS (0|1|2|x) f",
            "HGETEX k [PERSIST|EX 100000|PX 100000000] FIELDS 2 f f",
            "HGETEX k (EXAT 9999999999|PXAT 8888888888000) FIELDS 2 f f",
            "HGETEX k (EX|PX|EXAT|PXAT) (0|-1|x|9223372036854775808) FIELDS 1 f",
            "HGETEX k (PXAT 1|KEEPTTL|EX 100000 PERSIST|EX 100000 PX 100000000) FIELDS (1|2) f",
            "HSETEX k [FNX|FXX] [KEEPTTL|EX 100000|PX 100000000|EXAT 9999999999] FIELDS 2 f v f v",
            "HSETEX k [KEEPTTL|PXAT 8888888888000|PXAT 1] [FNX|FXX] FIELDS 1 f v",
            "HSETEX k (EX|PX|EXAT|PXAT) (0|-1|x) FIELDS 1 f v",
            "HSETEX k (FNX FXX|PERSIST|EX 100000 KEEPTTL|FXX) FIELDS (0|1|2|x) f v",
            "HSCAN k 0 [MATCH x*] NOVALUES COUNT 1000",
            "SSCAN k 0 NOVALUES",
            "SCAN 0 NOVALUES",
        ],
    },
    // These forms are compared with Valkey only. Redis refuses most of them, and unlike Valkey
    // accepts options after the fields.
    Addition {
        peers: VALKEY,
        family_key: "d",
        setup: &[],
        shapes: &[
            "HSETEX k (NX|XX|NX XX) [FNX|FXX] [EX 100000|EX x|KEEPTTL] FIELDS 1 f v",
            "HSETEX k (FNX FNX|KEEPTTL KEEPTTL|EX x EX 100000) FIELDS 1 f v",
            "HSETEX k FIELDS 1 f v (FNX|EX 100000)",
            "HGETEX k (PERSIST PERSIST|EX x EX 100000) FIELDS 1 f",
            "HGETEX k FIELDS 1 f PERSIST",
            "HPEXPIREAT k (9999999999000|8888888888000|1) XX (GT|LT) FIELDS 2 f f",
            "HPEXPIREAT k (9999999999499|9999999999500|70368744177664) FIELDS 1 f",
            "HEXPIRE k 100000 FIELDS 1 f NX",
            "HTTL k FIELD 1 f",
            "HPERSIST k FIELD 1 f",
            "HGETDEL k FIELD 1 f",
            "HSCAN k 0 NOSCORES",
            "SCAN 0 NOSCORES",
        ],
    },
];
