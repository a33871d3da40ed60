//! Lets the replies to one pipeline leave in one write, although they come from several shards.
//! A write to a socket costs as much as several commands.
//!
//! Invariant: a reply waits only for those of its own turn, and for at most `DELAY_MAX`.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use super::Router;
use crate::pending_replies::PendingReplies;

/// How long replies wait for a shard that is slow or has no primary.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// This many bytes fill a TLS record, and are worth a write of their own.
const LEN_MAX: usize = 16 * 1024;

#[derive(Default)]
pub(super) struct Cork {
    /// It is kept between pipelines, because postponing a timer is much cheaper than starting one.
    timer: Option<Pin<Box<Sleep>>>,
    is_waiting: bool,
}

impl Router {
    /// Whether the ready replies should wait for the next ones.
    pub(crate) fn is_corked(&mut self, replies: &PendingReplies, cx: &mut Context<'_>) -> bool {
        let is_worthwhile = (1..LEN_MAX).contains(&replies.ready.len())
            && replies.is_within_turn()
            && !self.ends_with_blocking()
            && !self.has_procedure();
        let was_waiting = std::mem::take(&mut self.cork.is_waiting);
        if !is_worthwhile {
            return false;
        }

        let deadline = || Instant::now() + DELAY_MAX;
        let new_timer = || Box::pin(sleep_until(deadline()));
        let timer = self.cork.timer.get_or_insert_with(new_timer);
        if !was_waiting {
            timer.as_mut().reset(deadline());
        }
        self.cork.is_waiting = timer.as_mut().poll(cx).is_pending();
        self.cork.is_waiting
    }
}
