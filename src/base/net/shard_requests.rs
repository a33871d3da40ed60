//! The requests that a shard's primary answers on its peer port, and their encoding as RESP arrays.
//!
//! Other shards send `SHARD NAME ...` in shard sessions, and controllers send `RESHARD NAME ...` in
//! admin sessions.
//!
//! Invariant: the words of a request never change, so that releases understand each other.

use std::borrow::Cow;

use crate::shard_directory::SHARDS_MAX;

type Words<'a> = &'a [&'a [u8]];

const SHARD: &[u8] = b"SHARD";
const RESHARD: &[u8] = b"RESHARD";

/// A request of one shard to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardRequest<'a> {
    /// Returns the Raft term, and so confirms that the node is the primary.
    Ping,
    /// Returns a [`crate::shard_status::Status`], which shows whether a move's keys would fit.
    Status,
    /// Delivers messages to the shard's subscribers.
    Publish(Vec<Publication<'a>>),
    /// Reports the sender's subscribers, and delivers cache invalidations. Returns the IDs of the
    /// clients that it has not found.
    Feed(Vec<FeedItem<'a>>),
    /// Validates a CONFIG SET against the shard's data.
    CheckSettings { command: Words<'a> },
    /// Changes users or settings, on the shard that holds them.
    ChangeRules { command: Words<'a> },
    /// Returns the users and settings, unless they still have this version.
    GetRules { known_version: &'a [u8] },
    /// Copies the users and settings from their holder, and replies once the copy is committed.
    SyncRules,
    /// Adopts a slot map if it is newer, and returns the shard's own.
    ExchangeMaps { stamped: &'a [u8] },
    /// Starts to receive the keys of a move.
    Begin { epoch: u64 },
    /// Applies one chunk of a move.
    Import {
        epoch: u64,
        number: u64,
        kind: u8,
        payload: &'a [u8],
    },
    /// Returns the source of a cached script, or null.
    Script { sha: &'a [u8] },
    /// Runs a command about the server, such as INFO, for a plain client of shard `origin`.
    Gather { origin: u16, command: Words<'a> },
    /// Ends the routed sessions of the clients with these ids.
    CloseRouted(Vec<u64>),
    /// Returns 1 if the shard has clients that monitor the whole service, and otherwise 0.
    Activity(Activity<'a>),
    /// Asks a deciding shard which of a participant's transactions have committed, and aborts the
    /// others. Returns a position in its log, and a byte for each ticket.
    Inquire {
        participant: u16,
        epoch: u64,
        tickets: &'a [u8],
    },
    /// Applies a participant's parts of committed transactions. Returns a position in its log.
    Decisions { stamp: &'a [u8], tickets: &'a [u8] },
    /// Turns the connection into a link for routed sessions.
    Route,
    /// Turns the connection into one for the messages of a pair of regions.
    Region,
}

/// A message for the subscribers of another shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Publication<'a> {
    pub channel: &'a [u8],
    pub payload: &'a [u8],
    /// The message is for a shard channel.
    pub is_sharded: bool,
}

/// What the primary of shard `origin` regularly reports about its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Activity<'a> {
    pub origin: u16,
    /// The number of clients that count toward `maxclients`.
    pub clients: u64,
    /// The error that they get because of a slow script, or nothing.
    pub busy: &'a [u8],
    /// Changes whenever some `lines` may have been lost.
    pub stream: u64,
    /// Their latest commands, as MONITOR shows them.
    pub lines: Words<'a>,
}

/// A part of [`ShardRequest::Feed`]. The receiver ignores a tag that it does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedItem<'a> {
    pub tag: u8,
    pub number: u64,
    pub bytes: &'a [u8],
}

/// A request of a controller that changes the number of shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControllerRequest {
    /// Returns a [`crate::shard_status::Status`].
    Status,
    /// Starts or continues a survey, and returns a [`crate::shard_status::Survey`].
    Survey,
    /// Starts to move the slots to `count` shards.
    Goal {
        count: u16,
        awaits_archive: bool,
        may_evict: bool,
    },
    /// Returns the next page of [`crate::shard_status::Sizes`], for `count` shards.
    Sizes { count: u16, cursor: u64 },
    /// Confirms that the archive of a move's target has its keys.
    Archived { epoch: u64 },
}

/// A request of either kind, as a node receives it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request<'a> {
    Shard(ShardRequest<'a>),
    Controller(ControllerRequest),
}

impl<'a> ShardRequest<'a> {
    pub fn encode(&self) -> Vec<Cow<'a, [u8]>> {
        let named = |name| Encoder::new(SHARD).word(name);
        let encoder = match *self {
            Self::Ping => named(b"PING"),
            Self::Status => named(b"STATUS"),
            Self::Publish(ref messages) => {
                messages.iter().fold(named(b"PUBLISH"), |encoder, message| {
                    let kind: &[u8] = if message.is_sharded { b"s" } else { b"" };
                    encoder.words(&[kind, message.channel, message.payload])
                })
            }
            Self::Feed(ref items) => items.iter().fold(named(b"FEED"), |encoder, item| {
                encoder
                    .owned(vec![item.tag])
                    .number(item.number)
                    .word(item.bytes)
            }),
            Self::CheckSettings { command } => named(b"CHECK").words(command),
            Self::ChangeRules { command } => named(b"RUN").words(command),
            Self::GetRules { known_version } => named(b"RULES").word(known_version),
            Self::SyncRules => named(b"SYNC"),
            Self::ExchangeMaps { stamped } => named(b"MAP").word(stamped),
            Self::Begin { epoch } => named(b"BEGIN").number(epoch),
            Self::Import {
                epoch,
                number,
                kind,
                payload,
            } => {
                let position = named(b"IMPORT").number(epoch).number(number);
                position.owned(vec![kind]).word(payload)
            }
            Self::Script { sha } => named(b"SCRIPT").word(sha),
            Self::Gather { origin, command } => {
                named(b"GATHER").number(origin.into()).words(command)
            }
            Self::CloseRouted(ref ids) => {
                ids.iter().copied().fold(named(b"CLOSE"), Encoder::number)
            }
            Self::Activity(activity) => named(b"ACTIVITY")
                .number(activity.origin.into())
                .number(activity.clients)
                .word(activity.busy)
                .number(activity.stream)
                .words(activity.lines),
            Self::Inquire {
                participant,
                epoch,
                tickets,
            } => named(b"INQUIRE")
                .number(participant.into())
                .number(epoch)
                .word(tickets),
            Self::Decisions { stamp, tickets } => named(b"DECISIONS").word(stamp).word(tickets),
            Self::Route => named(b"ROUTE"),
            Self::Region => named(b"REGION"),
        };
        encoder.0
    }

    fn decode(words: Words<'a>) -> Option<Self> {
        Some(match words {
            [b"PING"] => Self::Ping,
            [b"STATUS"] => Self::Status,
            [b"PUBLISH", rest @ ..] if rest.len() % 3 == 0 => {
                let messages = rest.as_chunks::<3>().0.iter().map(|message| Publication {
                    is_sharded: message[0] == b"s",
                    channel: message[1],
                    payload: message[2],
                });
                Self::Publish(messages.collect())
            }
            [b"FEED", rest @ ..] => {
                let items = rest.chunks(3).map(|item| match *item {
                    [&[tag], number, bytes] => {
                        parse(number).map(|number| FeedItem { tag, number, bytes })
                    }
                    _ => None,
                });
                Self::Feed(items.collect::<Option<_>>()?)
            }
            [b"CHECK", command @ ..] => Self::CheckSettings { command },
            [b"RUN", command @ ..] => Self::ChangeRules { command },
            [b"RULES", known_version] => Self::GetRules { known_version },
            [b"SYNC"] => Self::SyncRules,
            [b"MAP", stamped] => Self::ExchangeMaps { stamped },
            [b"BEGIN", epoch] => Self::Begin {
                epoch: parse(epoch)?,
            },
            [b"IMPORT", epoch, number, [kind], payload] => Self::Import {
                epoch: parse(epoch)?,
                number: parse(number)?,
                kind: *kind,
                payload,
            },
            [b"SCRIPT", sha] => Self::Script { sha },
            [b"GATHER", origin, command @ ..] => Self::Gather {
                origin: parse_origin(origin)?,
                command,
            },
            [b"CLOSE", ids @ ..] => {
                Self::CloseRouted(ids.iter().copied().map(parse).collect::<Option<_>>()?)
            }
            [b"ACTIVITY", origin, clients, busy, stream, lines @ ..] => Self::Activity(Activity {
                origin: parse_origin(origin)?,
                clients: parse(clients)?,
                busy,
                stream: parse(stream)?,
                lines,
            }),
            [b"INQUIRE", participant, epoch, tickets] => Self::Inquire {
                participant: parse(participant)?,
                epoch: parse(epoch)?,
                tickets,
            },
            [b"DECISIONS", stamp, tickets] => Self::Decisions { stamp, tickets },
            [b"ROUTE"] => Self::Route,
            [b"REGION"] => Self::Region,
            _ => return None,
        })
    }
}

impl ControllerRequest {
    pub fn encode(&self) -> Vec<Cow<'static, [u8]>> {
        let named = |name| Encoder::new(RESHARD).word(name);
        let encoder = match *self {
            Self::Status => named(b"STATUS"),
            Self::Survey => named(b"SURVEY"),
            Self::Goal {
                count,
                awaits_archive,
                may_evict,
            } => {
                let goal = named(b"GOAL").number(count.into());
                goal.flag(b"AWAIT-ARCHIVE", awaits_archive)
                    .flag(b"EVICT", may_evict)
            }
            Self::Sizes { count, cursor } => named(b"SIZES").number(count.into()).number(cursor),
            Self::Archived { epoch } => named(b"ARCHIVED").number(epoch),
        };
        encoder.0
    }

    fn decode(words: Words<'_>) -> Option<Self> {
        Some(match words {
            [b"STATUS"] => Self::Status,
            [b"SURVEY"] => Self::Survey,
            [b"GOAL", count, flags @ ..] => {
                let (awaits_archive, may_evict) = match flags {
                    [] => (false, false),
                    [b"AWAIT-ARCHIVE"] => (true, false),
                    [b"EVICT"] => (false, true),
                    [b"AWAIT-ARCHIVE", b"EVICT"] => (true, true),
                    _ => return None,
                };
                Self::Goal {
                    count: parse(count)?,
                    awaits_archive,
                    may_evict,
                }
            }
            [b"SIZES", count, cursor] => Self::Sizes {
                count: parse(count)?,
                cursor: parse(cursor)?,
            },
            [b"ARCHIVED", epoch] => Self::Archived {
                epoch: parse(epoch)?,
            },
            _ => return None,
        })
    }
}

impl<'a> Request<'a> {
    /// Decodes what a shard session has sent. The result is never a controller's request.
    pub fn from_shard(words: Words<'a>) -> Option<Self> {
        ShardRequest::decode(strip(words, SHARD)?).map(Self::Shard)
    }

    /// Decodes what an admin session has sent. The result is never a shard's request.
    pub fn from_admin(words: Words<'a>) -> Option<Self> {
        ControllerRequest::decode(strip(words, RESHARD)?).map(Self::Controller)
    }
}

/// Whether `words` start as a request does, and so are not an ordinary command.
pub fn has_prefix(words: Words<'_>) -> bool {
    strip(words, SHARD).or(strip(words, RESHARD)).is_some()
}

fn strip<'a>(words: Words<'a>, prefix: &[u8]) -> Option<Words<'a>> {
    let (first, rest) = words.split_first()?;
    first.eq_ignore_ascii_case(prefix).then_some(rest)
}

fn parse<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

fn parse_origin(word: &[u8]) -> Option<u16> {
    parse::<u16>(word).filter(|number| *number < SHARDS_MAX)
}

/// Collects a request's words without copying them.
struct Encoder<'a>(Vec<Cow<'a, [u8]>>);

impl<'a> Encoder<'a> {
    fn new(prefix: &'a [u8]) -> Self {
        Encoder(vec![Cow::Borrowed(prefix)])
    }

    fn words(mut self, words: &[&'a [u8]]) -> Self {
        self.0.extend(words.iter().copied().map(Cow::Borrowed));
        self
    }

    fn word(self, word: &'a [u8]) -> Self {
        self.words(&[word])
    }

    fn flag(self, word: &'a [u8], is_set: bool) -> Self {
        if is_set { self.word(word) } else { self }
    }

    fn owned(mut self, word: Vec<u8>) -> Self {
        self.0.push(word.into());
        self
    }

    fn number(self, number: u64) -> Self {
        self.owned(number.to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(request: &Request<'_>) -> Vec<u8> {
        match request {
            Request::Shard(request) => request.encode().join(&b' '),
            Request::Controller(request) => request.encode().join(&b' '),
        }
    }

    fn split(line: &[u8]) -> Vec<&[u8]> {
        line.split(|byte| *byte == b' ').collect()
    }

    #[test]
    fn each_request_keeps_its_words_and_has_one_sender() {
        let of_shards = "PING,PUBLISH s a 1  b 2,CHECK CONFIG SET a 1,RUN ACL DELUSER a,RULES 7,\
                         SYNC,MAP m,BEGIN 3,IMPORT 3 4 k keys,ROUTE";
        let of_controllers = "STATUS,SURVEY,GOAL 2,GOAL 2 AWAIT-ARCHIVE,ARCHIVED 3";

        for (prefix, lines) in [("SHARD", of_shards), ("RESHARD", of_controllers)] {
            for line in lines.split(',') {
                let encoded = format!("{prefix} {line}").into_bytes();
                let words = split(&encoded);
                let from_shard = Request::from_shard(&words);
                let from_admin = Request::from_admin(&words);
                assert_eq!(from_shard.is_some(), prefix == "SHARD", "{line}");

                let request = from_shard.xor(from_admin).expect(line);
                assert_eq!(encode(&request), encoded);
            }
        }
    }
}
