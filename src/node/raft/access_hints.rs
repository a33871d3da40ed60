//! Sends access hints (how recently or often keys were used, for eviction) from the primary to its
//! standbys, outside the log; see `keyspace/evict/hints.rs`. Each standby polls the primary. A
//! primary of an earlier release answers that it has no such service, which is treated like any
//! other failure.
//!
//! Invariant: neither clients nor replication wait for hints. A standby requests hints only if
//! `maxmemory` is set, and the service is tiered or its eviction policy ranks keys by their use.

use std::sync::Arc;
use std::time::Duration;

use openraft::rt::WatchReceiver as _;
use tonic::{Request, Response, Status};

use pontoon_engine::{Engine, EngineState, Role, evictor, tiering};
use pontoon_keyspace::evict::hints::{self, Batch, Cursor, Hint, Tuning};
use pontoon_proto::access_hints_client::AccessHintsClient;
use pontoon_proto::access_hints_server::AccessHints;
use pontoon_proto::{HintBatch, HintCursor, HintTuning};

use super::group::Group;
use super::peers::Lane;
use super::types::NodeId;

/// The pause between polls while hints keep arriving. Together with the batch size, it limits the
/// rate of hints.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause between polls after an empty batch or a failure, and while this node needs no hints.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout for one poll, including the wait to apply the log entries that precede its hints.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
const APPLIED_CHECK_INTERVAL: Duration = Duration::from_millis(10);

fn uses_hints(state: &EngineState) -> bool {
    state.settings.maxmemory != 0
        && (pontoon_keyspace::evict::ranks_by_use(state.settings.eviction.policy)
            || tiering::is_active(state))
}

/// The gRPC service through which the primary sends hints.
pub struct HintService(pub Arc<Engine>);

#[tonic::async_trait]
impl AccessHints for HintService {
    async fn fetch(&self, request: Request<HintCursor>) -> Result<Response<HintBatch>, Status> {
        let request = request.into_inner();
        let mut state = self.0.locked().await;
        if !state.is_serving() || !uses_hints(&state) {
            return Err(Status::unavailable(
                "this node is not a primary that evicts by use",
            ));
        }

        let epoch = state.sequence.epoch;
        let applied = state.applied.0;
        let mut cursor = Cursor::default();
        if request.epoch == epoch {
            cursor = Cursor {
                journal: request.journal,
                passes: request.passes,
                db: request.db,
                scan: request.scan,
            };
        }
        let batch = hints::collect(&mut state.ks, &mut cursor);
        drop(state);

        Ok(Response::new(HintBatch {
            next: Some(HintCursor {
                epoch,
                journal: cursor.journal,
                passes: cursor.passes,
                db: cursor.db,
                scan: cursor.scan,
            }),
            applied,
            hashes: batch.hints.iter().map(|hint| hint.hash).collect(),
            dbs: batch.hints.iter().map(|hint| hint.db).collect(),
            words: batch.hints.iter().map(|hint| hint.word).collect(),
            tuning: batch.tuning.map(|tuning| HintTuning {
                clock: tuning.clock,
                exponent: tuning.exponent,
                ghosts: tuning.ghosts,
            }),
        }))
    }
}

fn decode(reply: &HintBatch) -> Batch {
    let columns = reply.hashes.iter().zip(&reply.dbs).zip(&reply.words);
    let hints = columns.map(|((&hash, &db), &word)| Hint { hash, db, word });
    Batch {
        hints: hints.collect(),
        tuning: reply.tuning.map(|tuning| Tuning {
            clock: tuning.clock,
            exponent: tuning.exponent,
            ghosts: tuning.ghosts,
        }),
    }
}

impl Group {
    /// Polls the primary for access hints (key usage statistics for eviction) whenever this node is
    /// a standby.
    pub(super) async fn follow_access_hints(self: Arc<Self>) {
        if self.is_witness() {
            return;
        }
        let mut cursor = HintCursor::default();
        let mut era = self.engine.era();

        loop {
            // After a change of role the keys may have been reloaded without their access
            // statistics, so fetch all hints again.
            if era != self.engine.era() {
                era = self.engine.era();
                cursor = HintCursor::default();
            }

            let poll = tokio::time::timeout(POLL_TIMEOUT, self.poll_hints(&mut cursor));
            let pause = match poll.await {
                Ok(Some(1..)) => POLL_INTERVAL,
                _ => IDLE_POLL_INTERVAL,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Fetches and applies one batch of access hints, and returns the number of hints in it.
    /// Returns `None` if this node needs no hints or the request fails.
    async fn poll_hints(&self, cursor: &mut HintCursor) -> Option<usize> {
        if self.engine.leading() || self.engine.loading() {
            return None;
        }
        {
            let mut state = self.engine.locked().await;
            evictor::maintain(&mut state);
            if !uses_hints(&state) {
                return None;
            }
        }

        let (leader, addr) = self.hint_source()?;
        let mut client = AccessHintsClient::new(self.peers.channel(leader, &addr, Lane::Log));
        let reply = client.fetch(*cursor).await.ok()?.into_inner();
        let batch = decode(&reply);

        // Wait until this standby has caught up with the reply, so that the hinted keys exist here.
        while self.engine.locked().await.applied.0 < reply.applied {
            tokio::time::sleep(APPLIED_CHECK_INTERVAL).await;
        }

        let mut state = self.engine.locked().await;
        if state.role != Role::Standby {
            return None;
        }
        hints::apply(&mut state.ks, &batch);
        *cursor = reply.next?;
        Some(batch.hints.len())
    }

    /// Returns the leader's id and peer address, unless the leader is unknown, is this node or is a
    /// witness.
    fn hint_source(&self) -> Option<(NodeId, String)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|id| *id != self.id)?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        node.data.then(|| (leader, node.peer_addr.clone()))
    }
}
