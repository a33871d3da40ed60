//! The commands to which `rename-command` has given another name.
//!
//! A request is translated where it enters: in dispatch, in a script, or from a source's stream.
//! Everything after that, such as ACL rules and statistics, sees the original name.
//!
//! Invariant: a new name is never the original name of a command, so the append-only file and the
//! replication stream may contain either.

use pontoon_engine::command::table::{self, Spec, Unknown};
use pontoon_engine::command::{Args, CommandError};

use super::hooks::DropinHooks;
use crate::{Server, Session};

/// The original name and the new name of each renamed command.
#[derive(Clone, Default)]
pub struct Renames(Vec<(&'static str, Vec<u8>)>);

/// What `rename-command` has made of a name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Meaning {
    Unchanged,
    /// It is the original name of a renamed command, which clients cannot use.
    Hidden,
    /// It is the new name of the command with this original name.
    NewNameOf(&'static str),
}

impl Renames {
    /// Gives a command a new name, or with `None` its original name.
    pub fn set(&mut self, command: &'static Spec, new_name: Option<&[u8]>) {
        self.0.retain(|(other, _)| *other != command.name());
        self.0
            .extend(new_name.map(|name| (command.name(), name.to_vec())));
    }

    /// Finds the command that has this new name.
    pub fn command_named(&self, name: &[u8]) -> Option<&'static Spec> {
        let found = self
            .0
            .iter()
            .find(|(_, new)| new.eq_ignore_ascii_case(name));
        table::by_name(found?.0.as_bytes())
    }

    /// The original name and the new name of each renamed command.
    pub fn pairs(&self) -> &[(&'static str, Vec<u8>)] {
        &self.0
    }

    #[inline]
    pub(crate) fn meaning_of(&self, name: &[u8]) -> Meaning {
        for (original, new) in &self.0 {
            if new.eq_ignore_ascii_case(name) {
                return Meaning::NewNameOf(original);
            }
            if original.as_bytes().eq_ignore_ascii_case(name) {
                return Meaning::Hidden;
            }
        }
        Meaning::Unchanged
    }
}

impl Meaning {
    /// Returns the request with the original name of its command, which `buffer` then holds.
    #[inline]
    pub(crate) fn translate<'a, 'b>(
        self,
        args: &'b [&'a [u8]],
        buffer: &'b mut Vec<&'a [u8]>,
    ) -> &'b [&'a [u8]] {
        let Meaning::NewNameOf(original) = self else {
            return args;
        };
        buffer.push(original.as_bytes());
        buffer.extend_from_slice(&args[1..]);
        buffer
    }
}

#[inline]
pub(crate) fn meaning(server: &Server, name: &[u8]) -> Meaning {
    let renames = server.renames();
    renames.map_or(Meaning::Unchanged, |renames| renames.meaning_of(name))
}

/// Like [`meaning`], for a request of this session.
#[inline]
pub(crate) fn meaning_for(server: &Server, session: &Session, name: &[u8]) -> Meaning {
    match meaning(server, name) {
        Meaning::Hidden if session.login.is_admin || session.replication.is_source => {
            Meaning::Unchanged
        }
        // HTTP refuses the commands that change a connection, and knows them by their usual names.
        Meaning::NewNameOf(_) if session.client.is_http() => Meaning::Unchanged,
        meaning => meaning,
    }
}

/// The error for a command that `rename-command` has hidden or disabled.
#[cold]
pub(crate) fn unknown_command(args: Args<'_>) -> CommandError {
    let text = Unknown::Command.message(args);
    CommandError::text(String::from_utf8_lossy(&text).into_owned())
}
