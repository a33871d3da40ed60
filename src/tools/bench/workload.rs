//! The workloads: the kinds of request, and their encoding with random keys and values.
//!
//! - For speed, a request is built by copying an encoded template and overwriting the key's digits
//!   and the value.
//! - Keys are uniformly distributed and have 16 bytes, unless a workload says otherwise. Values are
//!   random bytes, so they cannot be compressed.

pub(crate) mod members;

use clap::ValueEnum;

/// A fast pseudorandom number generator (SplitMix64). It must not be used for secrets.
#[derive(Debug, Clone)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Random(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..n`, with a bias of less than n / 2^64.
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(n)) >> 64) as u64
    }

    /// Returns a number in `0..n` with a Zipf distribution of exponent 0.99. The popular numbers
    /// are scattered, so that their keys do not share blocks on disk.
    fn zipf(&mut self, n: u64) -> u64 {
        const ONE_MINUS_EXPONENT: f64 = 0.01;
        const PRIME: u64 = 1_000_000_007;

        // Inverts the integral of the density.
        let share = self.next() as f64 / u64::MAX as f64;
        let total = (n as f64 + 1.0).powf(ONE_MINUS_EXPONENT) - 1.0;
        let rank = (share * total + 1.0).powf(1.0 / ONE_MINUS_EXPONENT) as u64;
        rank.wrapping_mul(PRIME) % n
    }

    /// Overwrites `bytes` with random data.
    pub(crate) fn fill(&mut self, bytes: &mut [u8]) {
        // Fill fixed-size words, because copying slices of variable length would call memcpy for
        // every word.
        let (words, rest) = bytes.as_chunks_mut::<8>();
        for word in words {
            *word = self.next().to_le_bytes();
        }
        if !rest.is_empty() {
            rest.copy_from_slice(&self.next().to_le_bytes()[..rest.len()]);
        }
    }
}

/// The mix of requests that clients send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    /// SET of a random key
    Set,
    /// SET of a random 36-byte key, with a TTL
    SetTtl,
    /// GET of a random key
    Get,
    /// 90 % GET, 10 % SET
    Get90,
    /// 80 % GET, 20 % SET with a TTL
    Get80,
    /// INCR of a random counter
    Incr,
    /// INCR of one counter
    Incr1,
    /// INCR of one of ten counters
    Incr10,
    /// 50 % LPUSH, 50 % LPOP, over 1,000 lists
    Lpush,
    /// ZADD of a random member to one sorted set
    Zadd,
    /// HSET of a random field of one hash
    Hset,
    /// MSET of ten random keys
    Mset,
    /// MGET of ten random keys
    Mget,
    /// 50 % SADD, 50 % SPOP, over 1,000 sets
    Sadd,
    /// 50 % ZADD, 50 % ZRANGE of ten members, over 1,000 sorted sets of up to 100 members
    Zrange,
    /// 50 % HSET, 50 % HGETALL, over 1,000 hashes of ten fields
    Hgetall,
    /// 50 % XADD, 50 % XREAD of ten entries, over 1,000 streams of about 100 entries
    Xadd,
    /// EVAL of a script that sets a random key
    Eval,
    /// PUBLISH to 100 subscribers; the load generator also reads for them, so its headroom is
    /// overstated
    Publish,
    /// GET of a key with a Zipf distribution of exponent 0.99
    GetZipf,
    /// JSON.GET of one member. This workload and the next three need the data of [`members`], so
    /// `--mix` does not offer them.
    #[value(skip)]
    JsonGet,
    /// JSON.SET of one member.
    #[value(skip)]
    JsonSet,
    /// HGET of one field of a hash with a document's members.
    #[value(skip)]
    FieldGet,
    /// HSET of one field of such a hash.
    #[value(skip)]
    FieldSet,
}

impl Workload {
    /// The workload's name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Workload::Set => "set",
            Workload::SetTtl => "set-ttl",
            Workload::Get => "get",
            Workload::GetZipf => "get-zipf",
            Workload::Get90 => "get90",
            Workload::Get80 => "get80",
            Workload::Incr => "incr",
            Workload::Incr1 => "incr1",
            Workload::Incr10 => "incr10",
            Workload::Lpush => "lpush",
            Workload::Zadd => "zadd",
            Workload::Hset => "hset",
            Workload::Mset => "mset",
            Workload::Mget => "mget",
            Workload::Sadd => "sadd",
            Workload::Zrange => "zrange",
            Workload::Hgetall => "hgetall",
            Workload::Xadd => "xadd",
            Workload::Eval => "eval",
            Workload::Publish => "publish",
            Workload::JsonGet => "json-get",
            Workload::JsonSet => "json-set",
            Workload::FieldGet => "field-get",
            Workload::FieldSet => "field-set",
        }
    }

    /// The number of additional connections that subscribe to [`CHANNEL`].
    pub(crate) fn subscribers(self) -> usize {
        match self {
            Workload::Publish => 100,
            _ => 0,
        }
    }

    /// A canned reply of realistic size, for the no-op server. A workload with two commands uses
    /// the same reply for both.
    pub(crate) fn reply(self, value_size: usize) -> Vec<u8> {
        let text = |size: usize| {
            let head = format!("${size}\r\n");
            [head.as_bytes(), &vec![b'v'; size], b"\r\n"].concat()
        };
        let array = |n: usize, of: Vec<u8>| {
            let head = format!("*{n}\r\n");
            [head.as_bytes(), &of].concat()
        };

        let value = text(value_size);
        match self {
            Workload::Set
            | Workload::SetTtl
            | Workload::Mset
            | Workload::Eval
            | Workload::JsonSet => b"+OK\r\n".to_vec(),
            Workload::Get
            | Workload::GetZipf
            | Workload::Get90
            | Workload::Get80
            | Workload::JsonGet
            | Workload::FieldGet => value,
            Workload::Incr
            | Workload::Incr1
            | Workload::Incr10
            | Workload::Lpush
            | Workload::Zadd
            | Workload::Hset
            | Workload::FieldSet
            | Workload::Publish => b":123456\r\n".to_vec(),
            Workload::Mget => array(MULTI_LEN, value.repeat(MULTI_LEN)),
            Workload::Sadd => text(KEY_LEN),
            Workload::Zrange => array(MULTI_LEN, text(KEY_LEN).repeat(MULTI_LEN)),
            Workload::Hgetall => array(
                2 * MULTI_LEN,
                [text(KEY_LEN), value].concat().repeat(MULTI_LEN),
            ),
            Workload::Xadd => {
                let entry = array(2, [text(15), array(2, [text(1), value].concat())].concat());
                let entries = array(MULTI_LEN, entry.repeat(MULTI_LEN));
                array(1, array(2, [text(KEY_LEN), entries].concat()))
            }
        }
    }
}

/// The number of keys in an MSET or MGET, and of elements in a range reply.
const MULTI_LEN: usize = 10;
/// The number of collections over which a workload is spread.
const COLLECTIONS: u64 = 1000;
/// The channel of [`Workload::Publish`].
pub(crate) const CHANNEL: &[u8] = b"news";
/// A TTL that outlasts every benchmark.
pub(crate) const TTL_SECONDS: &[u8] = b"86400";
/// The length of a key, in bytes.
pub(crate) const KEY_LEN: usize = 16;
const LONG_KEY_LEN: usize = 36;

/// Writes `number` into the key at the start of `bytes`. A key is a four-byte prefix, such as
/// `key:`, followed by twelve digits.
fn number_key(bytes: &mut [u8], mut number: u64) {
    for digit in bytes[KEY_LEN - 12..KEY_LEN].iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

/// The name of the key with this number.
pub(crate) fn key(number: u64) -> [u8; KEY_LEN] {
    let mut key = *b"key:000000000000";
    number_key(&mut key, number);
    key
}

/// Returns the name of the 36-byte key with this number, as used by [`Workload::SetTtl`].
pub(crate) fn long_key(number: u64) -> [u8; LONG_KEY_LEN] {
    let mut key = [b'k'; LONG_KEY_LEN];
    number_key(&mut key[LONG_KEY_LEN - KEY_LEN..], number);
    key
}

/// An encoded request with placeholders for keys and values.
#[derive(Debug, Default)]
struct Template {
    bytes: Vec<u8>,
    /// The offset of each key in `bytes`, and the number of keys to choose from.
    keys: Vec<(usize, u64)>,
    /// The offset of each value in `bytes`.
    values: Vec<usize>,
    value_size: usize,
    is_zipf: bool,
}

impl Template {
    fn new(parts: usize) -> Self {
        Template {
            bytes: format!("*{parts}\r\n").into_bytes(),
            ..Template::default()
        }
    }

    fn word(mut self, word: &[u8]) -> Self {
        self.bytes
            .extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        self.bytes.extend_from_slice(word);
        self.bytes.extend_from_slice(b"\r\n");
        self
    }

    fn key(self, kind: &[u8; 4], range: u64) -> Self {
        let mut name = key(0);
        name[..4].copy_from_slice(kind);
        self.numbered(&name, range)
    }

    /// Appends an argument whose last twelve bytes are replaced by a random number below `range`.
    fn numbered(self, word: &[u8], range: u64) -> Self {
        let mut template = self.word(word);
        template
            .keys
            .push((template.bytes.len() - 2 - KEY_LEN, range));
        template
    }

    /// Like [`Template::numbered`], for a JSON string.
    fn quoted(self, text: &str, range: u64) -> Self {
        let mut template = self.word(format!("\"{text}\"").as_bytes());
        let text_end = template.bytes.len() - b"\"\r\n".len();
        template.keys.push((text_end - KEY_LEN, range));
        template
    }

    /// Appends a random twelve-digit number below `range`.
    fn number(self, range: u64) -> Self {
        self.numbered(&key(0)[4..], range)
    }

    fn value(self, size: usize) -> Self {
        let mut template = self.word(&vec![b'v'; size]);
        template.values.push(template.bytes.len() - 2 - size);
        template.value_size = size;
        template
    }

    fn write(&self, out: &mut Vec<u8>, random: &mut Random) {
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        for (at, range) in &self.keys {
            let number = if self.is_zipf {
                random.zipf(*range)
            } else {
                random.below(*range)
            };
            number_key(&mut out[start + at..], number);
        }
        for at in &self.values {
            random.fill(&mut out[start + at..start + at + self.value_size]);
        }
    }
}

/// Generates the requests of one workload.
#[derive(Debug)]
pub(crate) struct Requests {
    /// The templates, each with its percentage of the requests.
    templates: Vec<(u64, Template)>,
}

impl Requests {
    pub(crate) fn new(mix: Workload, value_size: usize, keys: u64) -> Self {
        let get = || Template::new(2).word(b"GET").key(b"key:", keys);
        let set = || {
            Template::new(3)
                .word(b"SET")
                .key(b"key:", keys)
                .value(value_size)
        };

        let templates = match mix {
            Workload::Set => vec![(100, set())],
            Workload::SetTtl => {
                let set = Template::new(5).word(b"SET").numbered(&long_key(0), keys);
                vec![(100, set.value(value_size).word(b"EX").word(TTL_SECONDS))]
            }
            Workload::Get => vec![(100, get())],
            Workload::GetZipf => vec![(
                100,
                Template {
                    is_zipf: true,
                    ..get()
                },
            )],
            Workload::Get90 => vec![(90, get()), (10, set())],
            Workload::Get80 => {
                let set = Template::new(5).word(b"SET").key(b"key:", keys);
                let set = set.value(value_size).word(b"EX").word(TTL_SECONDS);
                vec![(80, get()), (20, set)]
            }
            Workload::Incr => vec![(100, Template::new(2).word(b"INCR").key(b"num:", keys))],
            Workload::Incr1 => vec![(100, Template::new(2).word(b"INCR").key(b"num:", 1))],
            Workload::Incr10 => vec![(100, Template::new(2).word(b"INCR").key(b"num:", 10))],
            Workload::Lpush => {
                let push = Template::new(3).word(b"LPUSH").key(b"lst:", COLLECTIONS);
                let pop = Template::new(2).word(b"LPOP").key(b"lst:", COLLECTIONS);
                vec![(50, push.value(value_size)), (50, pop)]
            }
            Workload::Zadd => {
                let add = Template::new(4).word(b"ZADD").word(b"zset").word(b"1");
                vec![(100, add.key(b"mem:", keys))]
            }
            Workload::Hset => {
                let set = Template::new(4).word(b"HSET").word(b"hash");
                vec![(100, set.key(b"fld:", keys).value(value_size))]
            }
            Workload::Mset => {
                let command = Template::new(1 + 2 * MULTI_LEN).word(b"MSET");
                let many =
                    (0..MULTI_LEN).fold(command, |t, _| t.key(b"key:", keys).value(value_size));
                vec![(100, many)]
            }
            Workload::Mget => {
                let command = Template::new(1 + MULTI_LEN).word(b"MGET");
                let many = (0..MULTI_LEN).fold(command, |t, _| t.key(b"key:", keys));
                vec![(100, many)]
            }
            Workload::Sadd => {
                let add = Template::new(3).word(b"SADD").key(b"set:", COLLECTIONS);
                let pop = Template::new(2).word(b"SPOP").key(b"set:", COLLECTIONS);
                vec![(50, add.key(b"mem:", keys)), (50, pop)]
            }
            Workload::Zrange => {
                let add = Template::new(4).word(b"ZADD").key(b"zst:", COLLECTIONS);
                let add = add.number(1_000_000).key(b"mem:", 100);
                let range = Template::new(4).word(b"ZRANGE").key(b"zst:", COLLECTIONS);
                vec![(50, add), (50, range.word(b"0").word(b"9"))]
            }
            Workload::Hgetall => {
                let set = Template::new(4).word(b"HSET").key(b"hsh:", COLLECTIONS);
                let all = Template::new(2).word(b"HGETALL").key(b"hsh:", COLLECTIONS);
                let set = set.key(b"fld:", MULTI_LEN as u64).value(value_size);
                vec![(50, set), (50, all)]
            }
            Workload::Xadd => {
                let add = Template::new(8).word(b"XADD").key(b"stm:", COLLECTIONS);
                let add = [b"MAXLEN".as_slice(), b"~", b"100", b"*", b"f"]
                    .iter()
                    .fold(add, |t, word| t.word(word));
                let read = [b"XREAD".as_slice(), b"COUNT", b"10", b"STREAMS"]
                    .iter()
                    .fold(Template::new(6), |t, word| t.word(word));
                let read = read.key(b"stm:", COLLECTIONS).word(b"0");
                vec![(50, add.value(value_size)), (50, read)]
            }
            Workload::Eval => {
                let script = b"return redis.call('SET', KEYS[1], ARGV[1])";
                let eval = Template::new(5).word(b"EVAL").word(script).word(b"1");
                vec![(100, eval.key(b"key:", keys).value(value_size))]
            }
            Workload::Publish => {
                let publish = Template::new(3).word(b"PUBLISH").word(CHANNEL);
                vec![(100, publish.value(value_size))]
            }
            Workload::JsonGet => members::json_gets(keys),
            Workload::JsonSet => members::json_sets(keys),
            Workload::FieldGet => members::field_gets(keys),
            Workload::FieldSet => members::field_sets(keys),
        };
        Requests { templates }
    }

    /// Appends one request to `out`.
    pub(crate) fn write(&self, out: &mut Vec<u8>, random: &mut Random) {
        let mut draw = match self.templates.len() {
            1 => 0,
            _ => random.below(100),
        };
        for (share, template) in &self.templates {
            if draw < *share {
                return template.write(out, random);
            }
            draw -= share;
        }
    }
}

/// The value of the key with this number. It is deterministic, so it can be verified later without
/// being stored.
pub(crate) fn value_of(number: u64, size: usize) -> Vec<u8> {
    let mut value = vec![0; size];
    Random::new(number.wrapping_mul(0xd134_2543_de82_ef95) ^ 0x5eed).fill(&mut value);
    value
}

#[cfg(test)]
mod tests {
    use pontoon_resp::{Value, parse_value};

    use super::super::replies::Counter;
    use super::*;

    /// Generates `n` requests and parses each into its arguments.
    fn requests(mix: Workload, n: usize) -> Vec<Vec<Vec<u8>>> {
        let requests = Requests::new(mix, 100, 50);
        let mut random = Random::new(7);
        let mut bytes = Vec::new();
        (0..n).for_each(|_| requests.write(&mut bytes, &mut random));
        assert_eq!(Counter::default().feed(&bytes).unwrap(), n as u64);

        let mut found = Vec::new();
        while !bytes.is_empty() {
            let (value, taken) = parse_value(&bytes).unwrap().unwrap();
            let Value::Array(words) = value else {
                panic!("{value:?}")
            };
            found.push(
                words
                    .iter()
                    .map(|w| w.as_bytes().unwrap().to_vec())
                    .collect(),
            );
            bytes.drain(..taken);
        }
        found
    }

    #[test]
    fn every_mix_is_well_formed_requests_of_known_commands() {
        for mix in Workload::value_variants() {
            for words in requests(*mix, 200) {
                let spec =
                    pontoon_engine::command::table::by_full_name(&words[0].to_ascii_lowercase());
                assert!(spec.is_some(), "{:?}", String::from_utf8_lossy(&words[0]));
            }
            let reply = mix.reply(100);
            assert_eq!(Counter::default().feed(&reply).unwrap(), 1, "{mix:?}");
        }
    }

    #[test]
    fn keys_cover_the_range_evenly_and_values_do_not_repeat() {
        let sets = requests(Workload::Set, 5000);
        let mut seen = std::collections::BTreeMap::<Vec<u8>, u32>::new();
        for words in &sets {
            assert_eq!((words[1].len(), words[2].len()), (KEY_LEN, 100));
            *seen.entry(words[1].clone()).or_default() += 1;
        }

        assert_eq!(seen.len(), 50);
        assert_eq!(seen.keys().next_back().unwrap(), &key(49).to_vec());
        // Each key is expected 100 times. The range allows six standard deviations.
        assert!(seen.values().all(|n| (40..160).contains(n)), "{seen:?}");
        let values: std::collections::BTreeSet<_> = sets.iter().map(|w| &w[2]).collect();
        assert_eq!(values.len(), 5000);
        assert!(!values.iter().any(|v| v.iter().all(|b| *b == v[0])));
    }

    #[test]
    fn long_keys_can_be_loaded_beforehand() {
        for words in requests(Workload::SetTtl, 100) {
            assert!((0..50).any(|number| words[1] == long_key(number)));
        }
    }

    #[test]
    fn documents_and_hashes_get_the_same_edits() {
        let of_hashes = requests(Workload::FieldSet, 500);
        for (json, hash) in requests(Workload::JsonSet, 500).iter().zip(&of_hashes) {
            assert!((0..50).any(|number| json[1] == members::document_key(number)));
            assert_eq!(json[2].strip_prefix(b"$.").unwrap(), hash[2]);

            let value: String = serde_json::from_slice(&json[3]).unwrap();
            assert_eq!(value.as_bytes(), hash[3]);
        }
    }

    #[test]
    fn nine_of_ten_are_gets() {
        let gets = requests(Workload::Get90, 10_000)
            .iter()
            .filter(|w| w[0] == b"GET")
            .count();
        assert!((8_700..9_300).contains(&gets), "{gets}");
    }

    #[test]
    fn values_are_deterministic() {
        assert_eq!(value_of(5, 100), value_of(5, 100));
        assert_ne!(value_of(5, 100), value_of(6, 100));
        assert_eq!(value_of(5, 3).len(), 3);
    }
}
