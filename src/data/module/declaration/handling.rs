//! What a declaration tells the server about a command: how it steers other commands, how it is
//! routed among shards, and whether it needs values that tiering has moved to disk.
//!
//! Invariant: each default is right for a data command that touches only the keys that it declares.

use crate::Args;

/// How a command steers other commands, or runs them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    None,
    Multi,
    Exec,
    Watch,
    Unwatch,
    Select,
    Reset,
    Quit,
    /// Runs the script in its first argument.
    Eval,
    /// Runs the script whose SHA-1 is its first argument.
    EvalSha,
    /// Runs the function that its first argument names.
    Fcall,
}

/// Where a plain client's request runs on a service with shards.
#[derive(Debug, Clone, Copy)]
pub enum Routing {
    /// At the owner of its keys, or without keys at the client's shard. If they have several
    /// owners, one borrows the values of the others. Of a key without the flag `ACCESS`, it sees
    /// only the expiry time, whether it is a list or set, and whether that set has the command's
    /// last argument.
    Slot,
    /// Like `Slot`, unless the function returns an error because the shards could not run
    /// the request at one moment. This also applies in redirect mode without shards.
    SlotUnless(fn(Args<'_>) -> Option<&'static str>),
    /// Like `Slot`, but it also reads the keys that its patterns form. The function returns the
    /// error for a cluster client if those may be in other slots.
    Patterns(fn(Args<'_>) -> Option<&'static str>),
    /// Like `Slot`, but it cannot be undone, so it is refused if it needs several shards.
    OneShard,
    /// At the owner of the first key that exists, which is the only one that it uses.
    FirstExisting,
    /// Each stream is read at its owner. The request ends with the keys and an ID for each.
    EachStream,
    /// Each owner runs the command with its own keys, so the request is not atomic. The keys must
    /// be one range that starts at the first argument. Every part gets the arguments after it.
    Split(Merge),
    AllShards(Merge),
    /// At one shard after another, as the cursor in its first argument advances.
    Scan,
}

/// How the replies of several shards become one. An error of any shard is the reply.
#[derive(Debug, Clone, Copy)]
pub enum Merge {
    /// The shards give equal replies.
    First,
    Sum,
    /// The lowest number, or the lowest at each position of an array.
    Minimum,
    /// The elements of all arrays.
    Join,
    /// One element for each key, in the order of the request.
    ByKey,
    /// Any reply that is not null.
    Random,
}

/// Which values of a request's keys a tiered service reads from disk before the request runs.
#[derive(Debug, Clone, Copy)]
pub enum NeedsValues {
    /// All but those that the request overwrites or removes unread, according to its key flags.
    ByKeyFlags,
    /// Also those, if the function returns true.
    AlsoIf(fn(Args<'_>) -> bool),
    /// None: the command reads only what a cold key keeps in memory, such as its type and length.
    Never,
}

/// The names that are in scope in the `routing` of a declaration.
pub mod notation {
    pub use super::Merge::*;
    pub use super::Routing::*;
}
