//! Postpones AUTH and HELLO until their token has been verified, which takes too long for the
//! engine's lock.

use pontoon_engine::command::table::Flags;

use super::{Delay, Request, Stop, postpone};
use crate::commands::connection::{self, TOKEN_IN_MULTI};
use crate::logins::tokens;

impl Request<'_> {
    #[inline]
    pub(super) fn await_token(&mut self, queues: bool) -> Result<(), Stop> {
        if !self.spec.has(Flags::NO_AUTH) {
            return Ok(());
        }
        let Some((name, secret)) = connection::credentials(self.spec.full_name, self.args) else {
            return Ok(());
        };

        self.core.refresh_users();
        if !tokens::is_token(self.server, &self.core.users, name, secret) {
            return Ok(());
        }
        if queues {
            return Err(TOKEN_IN_MULTI.into());
        }
        postpone(
            Delay::Token,
            tokens::verify(self.server, self.session, name, secret),
        )
    }

    /// Whether the request is a login that this node's users and rules refuse.
    pub(super) fn is_failed_login(&mut self) -> Result<bool, Stop> {
        let Some((name, secret)) = connection::credentials(self.spec.full_name, self.args) else {
            return Ok(false);
        };
        self.await_token(self.session.multi.is_some())?;

        let users = &self.core.users;
        if !tokens::is_token(self.server, users, name, secret) {
            return Ok(users.login(name, secret).is_none());
        }
        let outcome = tokens::outcome(self.session, users, name, secret);
        Ok(outcome.is_some_and(|outcome| outcome.is_err()))
    }
}
