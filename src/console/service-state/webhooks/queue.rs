//! The queue of one webhook, and its retries.
//!
//! Invariants:
//! - Events are sent one at a time, oldest first. A pending delivery is deleted from the database
//!   only after the receiver has accepted it or it has been dropped, so a console restart can send
//!   an event twice but does not lose it.
//! - The queue is also held in memory, so delivery continues while the database cannot be written.
//! - Every dropped event is logged.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use pontoon_common::backoff::doubling;
use pontoon_console_db::{Delivery, DeliveryStatus, Store};
use pontoon_console_provisioning::limits::HOOKS_QUEUED_MAX;
use pontoon_console_provisioning::now_ms;

use super::Endpoint;

/// The delay after a failed attempt. It doubles with each further failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Minimum number of delivery attempts before an event is dropped, whatever its age and the
/// response.
const ATTEMPTS_MIN: u32 = 3;
/// How long an event is retried.
pub(super) const RETRY_PERIOD_MS: i64 = 24 * 3600 * 1000;
/// The retry period after status 500. It is shorter, because the event itself may cause the error
/// and block the queue.
const SERVER_ERROR_RETRY_PERIOD_MS: i64 = 3600 * 1000;

#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<VecDeque<Delivery>>,
    added: Notify,
}

impl Queue {
    /// Adds a delivery. If the queue was full, removes and returns the oldest.
    fn push(&self, delivery: Delivery) -> Option<Delivery> {
        let mut waiting = self.waiting.lock();
        waiting.push_back(delivery);
        self.added.notify_one();

        if waiting.len() > HOOKS_QUEUED_MAX {
            return waiting.pop_front();
        }
        None
    }

    async fn pop(&self) -> Delivery {
        loop {
            if let Some(oldest) = self.waiting.lock().pop_front() {
                return oldest;
            }
            self.added.notified().await;
        }
    }
}

impl Endpoint {
    pub(super) fn enqueue(&self, store: &Store, delivery: Delivery) {
        if let Some(oldest) = self.queue.push(delivery) {
            let (webhook, destination) = self.log_fields();
            tracing::warn!(
                webhook,
                destination,
                "webhook queue is full; oldest event dropped"
            );
            let why = "dropped because the queue was full";
            self.update_history(store, &oldest, 0, DeliveryStatus::Failed, why);
            forget(store, &oldest);
        }
    }

    /// Sends the queued events for as long as the console runs.
    pub(super) async fn deliver_all(&self, store: &Store) {
        loop {
            let delivery = self.queue.pop().await;
            self.deliver(store, &delivery).await;
            forget(store, &delivery);
        }
    }

    async fn deliver(&self, store: &Store, delivery: &Delivery) {
        let (webhook, destination) = self.log_fields();
        for attempts in 1.. {
            let result = self.post(delivery.body.clone()).await;
            let why = result.message;
            let record = |status| self.update_history(store, delivery, 1, status, &why);
            if result.delivered {
                return record(DeliveryStatus::Delivered);
            }
            if !is_retried(result.status, attempts, now_ms() - delivery.queued_ms) {
                tracing::warn!(
                    webhook,
                    destination,
                    why,
                    "webhook delivery failed; event dropped"
                );
                return record(DeliveryStatus::Failed);
            }

            record(DeliveryStatus::Pending);
            if attempts == 1 {
                tracing::warn!(
                    webhook,
                    destination,
                    why,
                    "webhook delivery failed; retrying"
                );
            }
            tokio::time::sleep(doubling(RETRY_DELAY, RETRY_DELAY_MAX, attempts - 1)).await;
        }
    }

    /// Identifies the endpoint in the log, by either a webhook's number or a destination's ID.
    fn log_fields(&self) -> (Option<usize>, Option<&str>) {
        match self.guard {
            Some(_) => (None, Some(self.id.as_str())),
            None => (Some(self.webhook.number), None),
        }
    }

    fn update_history(
        &self,
        store: &Store,
        delivery: &Delivery,
        new_attempts: u32,
        status: DeliveryStatus,
        message: &str,
    ) {
        // The operator's webhooks have no history.
        if self.guard.is_none() {
            return;
        }
        if let Err(error) =
            store.update_delivery(&self.id, &delivery.id, new_attempts, status, message)
        {
            tracing::warn!(destination = self.id, %error, "cannot update the delivery history");
        }
    }
}

fn is_retried(status: Option<u16>, attempts: u32, age_ms: i64) -> bool {
    match status {
        _ if attempts < ATTEMPTS_MIN => true,
        // These statuses mean that the receiver rejects this body, so retrying cannot help. 404 is
        // not among them, because a proxy can return it while the receiver is down.
        Some(400 | 409 | 413 | 415 | 422) => false,
        Some(500) => age_ms < SERVER_ERROR_RETRY_PERIOD_MS,
        _ => age_ms < RETRY_PERIOD_MS,
    }
}

pub(super) fn forget(store: &Store, delivery: &Delivery) {
    if let Err(error) = store.remove_delivery(delivery) {
        tracing::warn!(%error, "cannot mark a webhook event as done; a restart repeats it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receiver_that_is_down_is_retried_and_a_refused_event_is_not() {
        for status in [None, Some(404), Some(429), Some(500), Some(503)] {
            assert!(is_retried(status, 100, 30 * 60 * 1000));
            assert!(!is_retried(status, 100, RETRY_PERIOD_MS));
        }
        assert!(is_retried(Some(400), 1, 0));
        assert!(!is_retried(Some(400), ATTEMPTS_MIN, 0));
    }

    #[tokio::test]
    async fn a_full_queue_drops_its_oldest_event() {
        let delivery = |number: usize| Delivery {
            webhook: String::new(),
            id: number.to_string(),
            queued_ms: 0,
            body: String::new(),
        };
        let queue = Queue::default();

        let dropped = (0..=HOOKS_QUEUED_MAX).filter_map(|number| queue.push(delivery(number)));
        assert_eq!(dropped.collect::<Vec<_>>(), [delivery(0)]);
        assert_eq!(queue.pop().await, delivery(1));
    }
}
