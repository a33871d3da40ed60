//! Completes transactions without their coordinators. A primary asks the deciders of its parts
//! that are in doubt. As a decider, it sends its decisions to their participants, and deletes those
//! that they have applied.
//!
//! Invariants: a decision or an answer leaves a shard only once it is committed. A shard gives up
//! its last slots only while it has neither parts nor decisions, so a removed one needs no message.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

use pontoon_common::fault_injection;
use pontoon_engine::transactions::{self, decisions, parts, queue};
use pontoon_engine::{Engine, EngineState, durability, region};
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::transactions::{self as stored, Stamp, Ticket};
use pontoon_net::shard_directory::SHARDS_MAX;
use pontoon_net::shard_requests::ShardRequest;

use super::check_replicas;
use crate::Server;
use crate::shards::Shards;
use crate::shards::link::Link;
use crate::shards::maps::{lock_in_any_region, lock_primary, refusal};

/// How often a primary looks for work, and how often if the service has no shards.
const INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The most tickets in one request.
const TICKETS_MAX: usize = 2048;

#[derive(Default)]
pub(in crate::shards) struct State {
    has_work: Notify,
    /// The link to each shard. Its lock admits one exchange at a time.
    links: [Arc<Mutex<Option<Link>>>; SHARDS_MAX as usize],
}

impl State {
    pub(in crate::shards) fn wake(&self) {
        self.has_work.notify_one();
    }
}

impl Shards {
    /// Maintains this shard's parts and decisions until the server stops.
    pub(in crate::shards) async fn recover_transactions(self: Arc<Self>) {
        while let Ok(server) = self.server() {
            let era = server.engine.era();
            let mut needed = BTreeSet::new();
            if server.engine.leading()
                && let Ok(mut core) = lock_in_any_region(&server.engine, era).await
            {
                needed = self.maintain_parts(&mut core);
            }
            drop(server);

            for number in needed {
                self.start_exchange(number, era);
            }

            let interval = if self.listed() > 1 {
                INTERVAL
            } else {
                IDLE_INTERVAL
            };
            let _ = timeout(interval, self.participant.has_work.notified()).await;
        }
    }

    /// Applies the timeouts, and returns the shards with which something must be settled.
    fn maintain_parts(&self, core: &mut EngineState) -> BTreeSet<u16> {
        let unavailable = self
            .others()
            .filter(|number| self.peer(*number).is_unavailable());
        queue::maintain(core, unavailable.collect());
        parts::maintain(core);

        // A restored shard first learns which shards there are.
        let own = Ownership::of(&core.ks.system);
        if own.is_some_and(|own| !self.is_confirmed(own)) || region::is_standby(core) {
            return BTreeSet::new();
        }
        let open = parts::in_doubt(core).chain(stored::decisions(&core.ks.system));
        open.map(|(number, _)| number).collect()
    }

    fn start_exchange(self: &Arc<Self>, number: u16, era: u64) {
        let link = self.participant.links.get(usize::from(number));
        let Some(mut link) = link.and_then(|link| link.clone().try_lock_owned().ok()) else {
            return;
        };

        let shards = self.clone();
        tokio::spawn(async move {
            let exchange = Exchange {
                shards: &shards,
                number,
                era,
                link: &mut link,
            };
            if let Err(error) = exchange.run().await {
                tracing::debug!(
                    shard = number,
                    "cannot settle transactions (will retry): {error:#}"
                );
            }
        });
    }
}

/// The work that one primary has with shard `number`.
struct Exchange<'a> {
    shards: &'a Shards,
    number: u16,
    era: u64,
    link: &'a mut Option<Link>,
}

impl Exchange<'_> {
    async fn run(mut self) -> anyhow::Result<()> {
        let server = self.shards.server()?;
        loop {
            let resolved = self.resolve_parts(&server).await?;
            let delivered = self.deliver_decisions(&server).await?;
            if resolved.max(delivered) < TICKETS_MAX {
                return Ok(());
            }
        }
    }

    /// Ends the parts for whose outcome the shard must be asked. Returns their number.
    async fn resolve_parts(&mut self, server: &Server) -> anyhow::Result<usize> {
        let (tickets, epoch, is_removed) = {
            let core = lock_primary(&server.engine, self.era).await?;
            (
                self.select(parts::in_doubt(&core)),
                core.sequence.epoch,
                self.is_removed(&core),
            )
        };

        let (outcomes, stamp) = if is_removed || tickets.is_empty() {
            (vec![0; tickets.len()], Stamp::default())
        } else {
            let participant = self.shards.number;
            let tickets = &encode(&tickets);
            self.ask(ShardRequest::Inquire {
                participant,
                epoch,
                tickets,
            })
            .await?
        };

        for (ticket, outcome) in tickets.iter().zip(outcomes) {
            let core = &mut *lock_primary(&server.engine, self.era).await?;
            parts::resolve(core, *ticket, (outcome != 0).then_some(stamp)).map_err(refusal)?;
            check_replicas(server, core);
        }
        Ok(tickets.len())
    }

    /// Has the shard apply this one's decisions, and deletes them. Returns their number.
    async fn deliver_decisions(&mut self, server: &Server) -> anyhow::Result<usize> {
        let engine = &server.engine;
        let (tickets, is_removed) = {
            let core = lock_primary(engine, self.era).await?;
            (
                self.select(stored::decisions(&core.ks.system)),
                self.is_removed(&core),
            )
        };
        if tickets.is_empty() {
            return Ok(0);
        }

        let decided = confirm(engine, self.era).await?;
        let mut finished = None;
        if !is_removed && !fault_injection::is("decision-deleted-early") {
            let stamp = &decided.encode();
            let tickets = &encode(&tickets);
            finished = Some(
                self.ask(ShardRequest::Decisions { stamp, tickets })
                    .await?
                    .1,
            );
        }

        let core = &mut *lock_primary(engine, self.era).await?;
        decisions::forget(core, self.number, &tickets, finished).map_err(refusal)?;
        Ok(tickets.len())
    }

    fn select(&self, all: impl Iterator<Item = (u16, Ticket)>) -> Vec<Ticket> {
        let own = all.filter(|(number, _)| *number == self.number);
        own.map(|(_, ticket)| ticket).take(TICKETS_MAX).collect()
    }

    fn is_removed(&self, core: &EngineState) -> bool {
        self.number >= self.shards.listed()
            && Ownership::of(&core.ks.system)
                .is_none_or(|own| !own.map.members().contains(&self.number))
    }

    /// Sends a request, and returns the outcomes and the stamp in its reply.
    async fn ask(&mut self, request: ShardRequest<'_>) -> anyhow::Result<(Vec<u8>, Stamp)> {
        let mut link = self
            .shards
            .reuse_link(self.link.take(), self.number)
            .await?;
        let answer = self
            .shards
            .peer(self.number)
            .during(link.term, link.require(request))
            .await;
        let answer = answer.context("the shard has another primary")??;
        *self.link = Some(link);

        let fields = answer
            .as_bytes()
            .and_then(|bytes| bytes.split_at_checked(Stamp::LEN));
        let (stamp, outcomes) = fields.context("malformed reply")?;
        Ok((
            outcomes.to_vec(),
            Stamp::decode(stamp).context("malformed reply")?,
        ))
    }
}

fn encode(tickets: &[Ticket]) -> Vec<u8> {
    tickets.iter().flat_map(|ticket| ticket.encode()).collect()
}

fn decode(tickets: &[u8]) -> Vec<Ticket> {
    tickets
        .chunks(Ticket::LEN)
        .filter_map(Ticket::decode)
        .collect()
}

impl Shards {
    /// Answers [`ShardRequest::Inquire`].
    pub(in crate::shards) async fn answer_inquiry(
        &self,
        participant: u16,
        epoch: u64,
        tickets: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        let server = self.server()?;
        let era = server.engine.era();

        let mut outcomes = Vec::new();
        for ticket in decode(tickets) {
            let mut core = lock_primary(&server.engine, era).await?;
            let is_committed = decisions::inquire(&mut core, participant, epoch, ticket);
            outcomes.push(u8::from(is_committed.map_err(refusal)?));
        }
        Ok([confirm(&server.engine, era).await?.encode(), outcomes].concat())
    }

    /// Answers [`ShardRequest::Decisions`]. Usually the coordinators have finished these parts.
    pub(in crate::shards) async fn apply_decisions(
        &self,
        stamp: &[u8],
        tickets: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        let stamp = Stamp::decode(stamp).context("malformed request")?;
        let server = self.server()?;
        let era = server.engine.era();

        for ticket in decode(tickets) {
            let mut core = lock_primary(&server.engine, era).await?;
            parts::finish(&mut core, ticket, stamp).map_err(refusal)?;
            check_replicas(&server, &mut core);
        }
        Ok(confirm(&server.engine, era).await?.encode())
    }
}

/// Waits until everything that this primary has executed is committed, and returns its last step.
async fn confirm(engine: &Engine, era: u64) -> anyhow::Result<Stamp> {
    let batch = {
        let mut core = lock_primary(engine, era).await?;
        transactions::confirming_batch(&mut core, engine.lease_valid())
    };

    let is_committed = durability::committed(engine, era, batch).await;
    ensure!(is_committed, "this node is no longer the primary");
    Ok(transactions::last_step(&*lock_primary(engine, era).await?))
}
