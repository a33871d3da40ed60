//! The released form of a blocked client, which names its command by a released ID.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;

use pontoon_resp::Proto;

use super::table::{CommandId, current, view};
use crate::command::blocking::{self, Block, Blocking, ReplySlot, UnservedRequest};

/// A blocked client and its request. [`blocking::Waiter`] describes the fields.
pub struct Waiter {
    pub client: u64,
    pub command: CommandId,
    pub args: Vec<Bytes>,
    pub db: u32,
    pub proto: Proto,
    pub no_touch: bool,
    pub caching: bool,
    pub user: Bytes,
    pub block: Block,
    pub wait: u64,
    pub gone: Arc<AtomicBool>,
    pub parcel: Arc<ReplySlot>,
}

impl Waiter {
    /// Returns the request to retry on the next leader, or `None` for WAIT.
    pub fn unserved(self) -> Option<UnservedRequest> {
        to_current(self).unserved()
    }
}

#[cfg_attr(clippy, deprecated)]
impl Blocking {
    /// Appends a waiter to the queue of each of its keys.
    #[doc(hidden)]
    pub fn add(&mut self, waiter: Waiter) {
        blocking::add(self, to_current(waiter));
    }

    /// Removes a client from all queues. Returns `None` if it is not blocked.
    #[doc(hidden)]
    pub fn remove(&mut self, client: u64) -> Option<Waiter> {
        blocking::remove(self, client).map(to_released)
    }

    /// Removes all waiters and returns them in arrival order.
    #[doc(hidden)]
    pub fn drain(&mut self) -> Vec<Waiter> {
        self.remove_all().into_iter().map(to_released).collect()
    }

    #[doc(hidden)]
    pub fn get(&self, client: u64) -> Option<&Waiter> {
        let entry = self.waiters.get(&client)?;
        let copy = || Box::new(to_released(entry.waiter.clone()));
        Some(entry.released_view.get_or_init(copy))
    }
}

fn to_current(waiter: Waiter) -> blocking::Waiter {
    blocking::Waiter {
        client: waiter.client,
        command: current(waiter.command.spec()).id,
        args: waiter.args,
        db: waiter.db,
        proto: waiter.proto,
        no_touch: waiter.no_touch,
        caching: waiter.caching,
        user: waiter.user,
        block: waiter.block,
        wait: waiter.wait,
        gone: waiter.gone,
        parcel: waiter.parcel,
    }
}

fn to_released(waiter: blocking::Waiter) -> Waiter {
    Waiter {
        client: waiter.client,
        command: view(waiter.command.spec()).id,
        args: waiter.args,
        db: waiter.db,
        proto: waiter.proto,
        no_touch: waiter.no_touch,
        caching: waiter.caching,
        user: waiter.user,
        block: waiter.block,
        wait: waiter.wait,
        gone: waiter.gone,
        parcel: waiter.parcel,
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use super::*;
    use crate::command::blocking::Kind;

    #[test]
    fn a_waiter_keeps_its_command_and_its_reply_slot() {
        let reply_slot = Arc::<ReplySlot>::default();
        let mut blocking = Blocking::default();
        blocking.add(Waiter {
            client: 7,
            command: CommandId::Brpop,
            args: Vec::new(),
            db: 0,
            proto: Proto::Resp2,
            no_touch: false,
            caching: false,
            user: Bytes::new(),
            block: Block {
                keys: vec![b"k"[..].into()],
                kind: Kind::List,
                timeout_ms: 0,
                timeout_at: 2,
                on_gone: false,
                null_array: true,
                args: None,
            },
            wait: 0,
            gone: Arc::default(),
            parcel: reply_slot.clone(),
        });

        let stored = blocking::get(&blocking, 7).unwrap();
        assert_eq!(stored.command.spec().full_name, "brpop");
        assert!(Arc::ptr_eq(&blocking.get(7).unwrap().parcel, &reply_slot));
        assert_eq!(blocking.remove(7).unwrap().command, CommandId::Brpop);
        assert!(blocking.get(7).is_none());
    }
}
