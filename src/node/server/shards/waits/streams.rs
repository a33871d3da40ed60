//! XREAD and XREADGROUP with streams on several shards, which each read their own.
//!
//! Invariants:
//! - Each `$` is resolved once, so no entry is missed while the client is not queued.
//! - New entries that a group has delivered reach the client, even if another shard fails.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use pontoon_resp::{Proto, ReplyBuffer};

use super::{Share, Stop, Wait, check, is_nothing};
use crate::shards::router::Failure;
use crate::shards::router::replies::elements;
use crate::shards::steps::Step;

/// The encoded parts of the reply, by the positions of their keys.
type Found = BTreeMap<usize, Vec<u8>>;

impl Wait {
    pub(super) async fn read(&mut self) -> Result<BytesMut, Stop> {
        while self.is_write
            && let Err(stop) = self.check_groups().await
        {
            self.recover(stop).await?;
        }

        let mut keys: Vec<usize> = self.all_keys().collect();
        loop {
            let mut found = Found::new();
            let result = self.read_streams(keys, &mut found).await;
            let has_deliveries = found.keys().any(|key| self.id(*key) == b">");
            match result {
                Err(Stop::Reply(_)) if has_deliveries => {}
                result => result?,
            }
            if !found.is_empty() {
                return Ok(self.merge(found));
            }

            let shard = loop {
                match self.await_any().await {
                    Ok(key) => break self.owner(key),
                    Err(stop) => self.recover(stop).await?,
                }
            };
            keys = self
                .all_keys()
                .filter(|key| self.owner(*key) == shard)
                .collect();
        }
    }

    async fn recover(&mut self, stop: Stop) -> Result<(), Stop> {
        match stop {
            Stop::Replan => self.replan().await,
            stop => Err(stop),
        }
    }

    /// Fails before anything is delivered, if a stream or its group is missing.
    async fn check_groups(&mut self) -> Result<(), Stop> {
        for (call, _) in self.send_all(Step::Peek, self.all_keys()) {
            check(call.await)?;
        }
        Ok(())
    }

    /// Reads each of `keys` once, without blocking.
    async fn read_streams(&mut self, mut keys: Vec<usize>, found: &mut Found) -> Result<(), Stop> {
        loop {
            let mut result: Result<(), Stop> = Ok(());
            for (call, share) in self.send_all(Step::Try, std::mem::take(&mut keys)) {
                let answer = call.await;
                if self.is_write && matches!(answer, Err(Failure::Lost(_))) {
                    return Err(Stop::Unknown);
                }

                match check(answer) {
                    Ok(reply) if is_nothing(&reply) => self.resolve_ids(&share, &reply),
                    Ok(reply) => self.collect(&share, reply, found),
                    Err(Stop::Replan) => keys.extend(share.keys),
                    Err(stop) => result = result.and(Err(stop)),
                }
            }
            if result.is_err() || keys.is_empty() {
                return result;
            }

            keys.sort_unstable();
            self.replan().await?;
        }
    }

    fn id(&self, key: usize) -> &[u8] {
        &self.args[self.layout.keys.end + key]
    }

    fn resolve_ids(&mut self, share: &Share, reply: &[u8]) {
        let Some(ids) = reply.strip_prefix(b"+") else {
            return;
        };

        let mut ids = ids.trim_ascii_end().split(|byte| *byte == b' ');
        for key in &share.keys {
            if self.id(*key) == b"$"
                && let Some(id) = ids.next()
            {
                self.args[self.layout.keys.end + key] = Bytes::copy_from_slice(id);
            }
        }
    }

    /// Adds the streams in a shard's reply, which has them in the order of their keys.
    fn collect(&self, share: &Share, mut reply: BytesMut, found: &mut Found) {
        // RESP3 has a map, whose keys and values are then read as the elements of an array.
        let is_map = std::mem::replace(&mut reply[0], b'*') == b'%';
        let parts: Vec<&[u8]> = elements(&reply).collect();
        let mut streams = parts.chunks(1 + usize::from(is_map)).peekable();

        for key in &share.keys {
            let mut start = ReplyBuffer::new(Proto::Resp2);
            if !is_map {
                start.array(2);
            }
            start.bulk(self.key(*key));

            if let Some(stream) = streams.next_if(|stream| stream[0].starts_with(start.as_slice()))
            {
                found.insert(*key, stream.concat());
            }
        }
    }

    fn merge(&self, found: Found) -> BytesMut {
        let mut out = ReplyBuffer::new(self.caller.proto);
        if out.is_resp3() {
            out.map(found.len());
        } else {
            out.array(found.len());
        }
        found.into_values().for_each(|stream| out.raw(&stream));
        out.take()
    }
}
