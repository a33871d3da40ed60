//! Orders subscription changes with the messages that wait for a commit.
//!
//! PUBLISH counts its receivers when it runs, but its message is delivered later. Each command that
//! changes subscriptions therefore gets a number, and puts a *marker* with that number into the
//! engine's queue of events. Commands see the change at once. Delivery sees it only when it has
//! reached the marker.
//!
//! Invariants:
//! - A message goes to the subscriptions that existed when it was published, unless their client
//!   has disconnected.
//! - Changes are made under the engine's lock, and delivery eventually reaches every one of them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use pontoon_engine::EngineState;
use pontoon_engine::command::batch::Event;
use pontoon_engine::state::events;

use super::{Kind, Maps, PubSub, State, Subscription};
use crate::clients::Client;

/// The changes that delivery has not reached. A connection runs no further requests until it has
/// reached theirs, which limits their number.
#[derive(Default)]
pub(super) struct Order {
    /// The number of the latest change.
    latest: u64,
    /// The number of the last change that delivery has reached.
    pub(super) reached: u64,
    /// The ended subscriptions that earlier messages still go to, each under the number of the
    /// change that ended it.
    pub(super) ending: Maps,
    /// The entries of `ending`, oldest first.
    ended: VecDeque<(u64, Kind, Bytes)>,
    /// The clients to signal, each with the change that it waits for, oldest first.
    waiting: VecDeque<(u64, Arc<Client>)>,
    /// The same for tasks, of which a client has at most one.
    waiting_tasks: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Order {
    pub(super) fn reach_latest(&mut self) {
        self.reach(self.latest);
    }

    pub(super) fn reach(&mut self, change: u64) {
        self.reached = self.reached.max(change);

        while self
            .ended
            .front()
            .is_some_and(|(at, ..)| *at <= self.reached)
            && let Some((at, kind, name)) = self.ended.pop_front()
        {
            self.ending.remove(kind, &name, at);
        }
        while self
            .waiting
            .front()
            .is_some_and(|(at, _)| *at <= self.reached)
            && let Some((_, client)) = self.waiting.pop_front()
        {
            client.send_within(Bytes::new(), usize::MAX);
        }

        let count = self
            .waiting_tasks
            .partition_point(|(at, _)| *at <= self.reached);
        for (_, task) in self.waiting_tasks.drain(..count) {
            let _ = task.send(());
        }
    }

    /// Queues the marker of the latest change, or reaches it at once if no event precedes it.
    fn mark_latest(&mut self, core: &mut EngineState) {
        if !events::has_undelivered(core) {
            return self.reach_latest();
        }
        core.publish(Event::SubscriptionChange(self.latest));
    }
}

impl PubSub {
    /// Starts a change of one client's subscriptions, and returns its number. The caller must then
    /// schedule the engine's events, as every request does.
    pub(crate) fn begin_change(&self, core: &mut EngineState) -> u64 {
        let order = &mut self.state.lock().order;
        order.latest += 1;
        order.mark_latest(core);
        order.latest
    }

    /// Queues the marker of the latest change again, because a rollback may have discarded it.
    pub(crate) fn repeat_marker(&self, core: &mut EngineState) {
        self.state.lock().order.mark_latest(core);
        core.schedule_events();
    }

    /// Returns a receiver that is ready once the engine has released all messages so far.
    pub(crate) fn delivered(&self, core: &mut EngineState) -> oneshot::Receiver<()> {
        let change = self.begin_change(core);
        core.schedule_events();

        let (sender, receiver) = oneshot::channel();
        let order = &mut self.state.lock().order;
        order.waiting_tasks.push_back((change, sender));
        order.reach(order.reached);
        receiver
    }

    /// Subscribes a client to the messages that are published after `change`.
    pub(crate) fn start(&self, kind: Kind, name: &[u8], client: &Arc<Client>, change: u64) {
        let subscription = Subscription {
            client: client.clone(),
            since: change,
            proto: None,
        };
        let State {
            current, census, ..
        } = &mut *self.state.lock();
        current.insert(kind, name, client.id, subscription);
        census.report(current, kind, name);
    }

    /// Ends a subscription for the messages that are published after `change`. `name` is kept until
    /// the earlier ones are delivered, so that its memory stays charged to the client.
    pub(crate) fn end(&self, kind: Kind, name: Bytes, client: u64, change: u64) {
        let State {
            current,
            order,
            census,
        } = &mut *self.state.lock();
        let removed = current.remove(kind, &name, client);
        census.report(current, kind, &name);

        if let Some(mut subscription) = removed
            && change > order.reached
        {
            subscription.proto = Some(subscription.proto());
            order.ending.insert(kind, &name, change, subscription);
            order.ended.push_back((change, kind, name));
        }
    }

    /// Puts an empty message into a client's inbox, behind all messages that were published before
    /// the latest change. The confirmation of that change belongs in its place.
    pub(crate) fn signal_when_delivered(&self, client: &Arc<Client>) {
        let order = &mut self.state.lock().order;
        order.waiting.push_back((order.latest, client.clone()));
        order.reach(order.reached);
    }
}
