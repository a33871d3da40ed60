//! Request patterns for the stream, bitmap, sorted set and geo features added after Redis 7.2.
//!
//! No reply may depend on timing, so every minimum idle time (as in XCLAIM) is either 0 or longer
//! than any test run.

use super::{Addition, BOTH, REDIS, VALKEY};

pub(super) const ADDITIONS: &[Addition] = &[
    // XREAD with the ID `+` is compared with Valkey only, because Redis replies differently if a
    // stream's last entry was deleted.
    Addition {
        peers: VALKEY,
        family_key: "g",
        setup: &[],
        shapes: &[
            "XREAD [COUNT u] [BLOCK 10] STREAMS k k + (+|0|$)",
            "@ ~ XREAD BLOCK 600000 STREAMS k + ; > XADD k 12-* f v",
        ],
    },
    Addition {
        peers: BOTH,
        family_key: "g",
        setup: &[],
        shapes: &[
            "XREADGROUP GROUP g c STREAMS k +",
            "EVAL return(redis.pcall(unpack(ARGV))) 0 XREAD BLOCK 0 STREAMS k (0|$)",
            "EVAL return(redis.pcall(unpack(ARGV))) 0 XREADGROUP GROUP g c BLOCK 0 STREAMS k >",
        ],
    },
    Addition {
        peers: REDIS,
        family_key: "g",
        setup: &[
            "XADD K 5-0 f v",
            "XADD K 6-0 f v",
            "XGROUP CREATE K g2 (0|2-1|$)",
            "XREADGROUP GROUP (g|g2) d COUNT (1|3) STREAMS K >",
            "XNACK K g (SILENT|FAIL|FATAL) IDS 1 (1-1|2-1)",
        ],
        shapes: &[
            "XDELEX k [KEEPREF|DELREF|ACKED] IDS 2 (1-1|2-1|5) (2-1|3-3|6|99)",
            "XDELEX k [ACKED] IDS (1|1|2|0|x) (1-1|5|x) [DELREF|IDS 1 2-1]",
            "XACKDEL k (g|g2) [KEEPREF|DELREF|ACKED] IDS 2 (1-1|2-1|5) (2-1|3-3|6|99)",
            "XACKDEL k g [ACKED] IDS (1|1|2|0|x) (1-1|5|x) [DELREF|IDS 1 2-1]",
            "XNACK k (g|g2) (SILENT|FAIL|FATAL) IDS 2 (1-1|2-1|5) (1-1|3-3|6|99) [FORCE]",
            "XNACK k g (SILENT|FAIL) [FORCE] IDS 1 (1-1|2-1|3-3) [RETRYCOUNT i]",
            "XNACK k g (FAIL|x) (IDS|FORCE) (1|2|0|x) (1-1|x) [RETRYCOUNT|x]",
            "XREADGROUP GROUP (g|g2) (c|d) [COUNT u] CLAIM (0|10000000) [NOACK] STREAMS k (>|>|0)",
            "XREADGROUP GROUP g c BLOCK 10 CLAIM (0|10000000|-1|x) STREAMS k k > >",
            "XREAD CLAIM 0 STREAMS k 0",
            "XPENDING k (g|g2) IDLE 10000000 - + 10",
            "XCLAIM k g (c|d) 10000000 1-1 2-1 [JUSTID]",
            "XAUTOCLAIM k g (c|d) 10000000 0 [JUSTID|COUNT 1]",
            "XADD k (KEEPREF|DELREF|ACKED) [MAXLEN u|MINID 3] (8-*|9-*|10-*) f v",
            "XTRIM k (MAXLEN u|MINID 3|MINID 9) (KEEPREF|DELREF|ACKED) [ACKED]",
            "XTRIM k (DELREF|ACKED) MAXLEN ~ u",
        ],
    },
    Addition {
        peers: REDIS,
        family_key: "a",
        setup: &[],
        shapes: &["BITOP (DIFF|DIFF1|ANDOR|ONE) k k [k|k k]"],
    },
    Addition {
        peers: REDIS,
        family_key: "f",
        setup: &[],
        shapes: &[
            "ZUNION 2 k k [WEIGHTS s s] AGGREGATE COUNT WITHSCORES",
            "ZINTERSTORE k 2 k k AGGREGATE COUNT [WEIGHTS s s]",
        ],
    },
    Addition {
        peers: VALKEY,
        family_key: "f",
        setup: &[],
        shapes: &["ZSCAN k 0 COUNT 1000 [MATCH x] (NOSCORES|NOSCORES|NOVALUES)"],
    },
    Addition {
        peers: VALKEY,
        family_key: "h",
        setup: &["GEOADD K 1.5 2.5 x 3.2 0.7 y 2.1 2.2 z"],
        shapes: &[
            "GEOSEARCH k BYPOLYGON 3 u u u u u u [ASC|DESC] [WITHDIST|WITHHASH|COUNT 1 ANY]",
            "GEOSEARCH k BYPOLYGON 4 -1 -1 9 u 8 8 u 9 [WITHDIST|COUNT i]",
            "GEOSEARCH k [FROMLONLAT u u] BYPOLYGON (3|i) u u u w u u [BYRADIUS 1 km]",
            "GEOSEARCHSTORE k k BYPOLYGON 4 -1 -1 9 u 8 8 u 9 [COUNT 2|WITHDIST]",
        ],
    },
];
