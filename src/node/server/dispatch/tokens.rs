//! Postpones AUTH and HELLO until their token has been verified, and CONFIG SET until its settings
//! for logins have been parsed. Both take too long for the engine's lock.

use std::time::{Duration, Instant};

use pontoon_engine::command::table::{Flags, Properties};

use super::hooks::CommandHooks;
use super::{Delay, Request, Stop, postpone};
use crate::logins::{self, TOKEN_IN_MULTI, documents, tokens};

const PARSE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// After this time CONFIG SET parses the values itself, because others may have displaced the results.
const PARSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Request<'_> {
    #[inline]
    pub(super) fn await_token(&mut self, queues: bool) -> Result<(), Stop> {
        if !self.spec.has(Flags::NO_AUTH) {
            return Ok(());
        }
        let Some((name, secret)) = logins::credentials(self.spec.full_name, self.args) else {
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

    #[inline]
    pub(super) fn await_documents(&mut self) -> Result<(), Stop> {
        if !self.spec.has_property(Properties::CHANGES_RULES) {
            return Ok(());
        }

        let now = Instant::now();
        let start = &mut self.session.attempts.parse_wait_start;
        let is_first = start.is_none();
        let is_in_time = now < *start.get_or_insert(now) + PARSE_TIMEOUT;

        let pairs = self.args.as_chunks::<2>().0.iter().skip(1);
        let pending = pairs.filter(|pair| documents::is_pending(pair[0], pair[1], is_first));
        let is_merging = self
            .server
            .awaits_revocations(self.core, self.args, is_first);
        let waits = (pending.count() > 0 || is_merging) && is_in_time;
        postpone(Delay::Token, waits.then(|| now + PARSE_POLL_INTERVAL))
    }

    /// Whether the request is a login that this node's users and rules refuse.
    pub(super) fn is_failed_login(&mut self) -> Result<bool, Stop> {
        let Some((name, secret)) = logins::credentials(self.spec.full_name, self.args) else {
            return Ok(false);
        };
        self.await_token(self.session.multi.is_some())?;

        let users = &self.core.users;
        if !tokens::is_token(self.server, users, name, secret) {
            // AUTH without a user name is refused if the default user has no password.
            let has_no_name = self.args.len() == 2;
            let user = users.login(name, secret);
            return Ok(user.is_none_or(|user| has_no_name && user.no_password));
        }
        let outcome = tokens::outcome(self.session, users, name, secret);
        Ok(outcome.is_some_and(|outcome| outcome.is_err()))
    }
}
