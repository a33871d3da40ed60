//! The kinds of values. A kind determines the syntax, the form control and the `Cache`'s schema.

/// How a number is written.
#[derive(Clone, Copy, PartialEq)]
pub enum Unit {
    Plain,
    // CONFIG takes a time as a plain number. The console also takes a duration such as `5m`.
    Milliseconds,
    Seconds,
    Minutes,
    /// A number of bytes with an optional suffix: `k`, `kb`, `m`, `mb`, `g` or `gb`.
    Memory,
    /// Like `Memory`, or a percentage such as `5%`. As in Redis, the parameter's negative minimum
    /// encodes the highest percentage: -100 allows up to 100%.
    Percent,
    Octal,
}

/// The content of a [`Kind::Document`].
#[derive(Clone, Copy, PartialEq)]
pub enum Format {
    /// CA certificates in PEM.
    Certificates,
    /// Certificate revocation lists in PEM.
    RevocationLists,
    /// A JSON array of token rules.
    TokenRules,
}

/// The length of a [`Kind::Document`], in bytes.
pub const DOCUMENT_LEN_MAX: usize = 256 * 1024;

/// The values that a setting or another CONFIG parameter accepts.
#[derive(Clone, Copy)]
pub enum Kind {
    Bool,
    /// An integer, described by its minimum, its maximum and its unit.
    Number(i128, i128, Unit),
    /// One of these words.
    Word(&'static [&'static str]),
    /// Any subset of these words. The first word stands for the empty set.
    Words(&'static [&'static str]),
    Text,
    /// The value of `save`: a list of `seconds changes` pairs.
    Save,
    /// The value of client-output-buffer-limit: a list of `class hard soft seconds` groups. Client
    /// classes that are left out keep their limits.
    OutputLimits,
    OomScores,
    /// The event class letters of notify-keyspace-events.
    Events,
    Percentiles,
    /// Addresses and CIDR blocks.
    Addresses,
    /// Names of commands.
    Commands,
    /// Names of TLS versions.
    TlsVersions,
    /// Names of subcommands, such as `command|info`.
    Subcommands,
    /// A Redis version, such as `7.4.0`.
    Version,
    /// Text with several lines. It is stored as given, without the white space around it.
    Document(Format),
}

impl Kind {
    /// The allowed values; empty if the value is free-form.
    pub const fn choices(self) -> &'static [&'static str] {
        match self {
            Kind::Bool => &["yes", "no"],
            Kind::Word(words) => words,
            _ => &[],
        }
    }
}
