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
    /// At the owner of its keys, which must share a slot. Without keys, at the client's shard.
    Slot,
    /// Like `Slot`, unless the function returns an error because the request reaches beyond its
    /// slot or database 0. This applies to all clients, and also in redirect mode without shards.
    SlotUnless(fn(args: Args<'_>, has_shards: bool) -> Option<&'static str>),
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
