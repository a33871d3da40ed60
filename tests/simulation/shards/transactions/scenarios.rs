//! Sequences of faults that stall a transaction at its critical moments. Random faults would need
//! hundreds of seeds to produce them.
//!
//! The primary of shard 1 coordinates, and shard 0 is the first participant. A cut link delays its
//! messages until it heals. The history records all operations, so a scenario checks nothing itself.

use std::rc::Rc;
use std::time::{Duration, Instant};

use rand::RngExt;
use tokio::task::JoinHandle;

use super::bank::{Bank, Method, Operation};
use super::workload;
use crate::shards::clients::Client;
use crate::shards::{World, nodes_of};

/// The time in which a request reaches shard 0, and its intent is committed there.
const PREPARE_MS: u64 = 70;
const STALLED: &str = "rest: the scenario does not finish";

pub(super) fn starts_without_shards(seed: u64) -> bool {
    seed % 4 == 3
}

/// Plays the scenario of a seed, and leaves the controller running. Every fourth seed has no
/// failover. Returns `None` after a violation.
pub(super) fn play(world: &mut World, bank: &Rc<Bank>, seed: u64) -> Option<()> {
    let mut scenario = Scenario {
        world,
        bank,
        requests: Vec::new(),
    };
    if starts_without_shards(seed) {
        scenario.world.shared.goal.set(2);
    }
    scenario.world.start_controller(false);
    scenario.world.run_until(STALLED, World::is_settled);

    match seed % 4 {
        1 if seed % 8 == 1 => {
            scenario.delay_decision(Operation::ReadAndTransfer(0, [4, 5], Method::Multi))?;
        }
        1 => scenario.delay_decision(Operation::ReadBoth([0, 4]))?,
        2 => {
            scenario.delay_finish([0, 4], &[1, 2])?;
            scenario.kill_primary()?;
        }
        3 => {
            scenario.delay_finish([4, 2], &[1])?;
            scenario.world.shared.goal.set(3);
            // The controller takes a while to find the holder of the map.
            scenario.run_for(800);
        }
        _ => scenario.delay_finish([0, 4], &[1, 2])?,
    }

    let duration_ms = scenario.world.rng.random_range(600..1400);
    scenario.run_for(duration_ms);
    scenario.world.net.heal();
    let is_over = |_: &World| scenario.requests.iter().all(JoinHandle::is_finished);
    scenario.world.run_until(STALLED, is_over).then_some(())
}

struct Scenario<'a> {
    world: &'a mut World,
    bank: &'a Rc<Bank>,
    requests: Vec<JoinHandle<()>>,
}

impl Scenario<'_> {
    /// A reader and a writer hold keys of shard 0, which fails over before they reach shard 2.
    /// Another writer overtakes the reader on both shards.
    fn delay_decision(&mut self, read: Operation) -> Option<()> {
        let reader = self.client_of(1)?;
        let writer = self.client_of(1)?;

        self.cut(1, 2);
        self.start(reader, read);
        self.start(writer, Operation::Transfer([1, 5]));
        self.run_for(PREPARE_MS);
        self.kill_primary()?;

        let has_primary = |world: &World| world.primary_of(0).is_some();
        self.world.run_until(STALLED, has_primary);
        let overtaker = Client::at(&self.world.shared, self.world.primary_of(0)?);
        self.start(overtaker, Operation::Transfer([0, 4]));
        Some(())
    }

    /// Two transactions commit, but shard 0 does not hear of that from the `silent` shards. Their
    /// keys there are read, and reach their expiry time.
    fn delay_finish(&mut self, pair: [usize; 2], silent: &[u16]) -> Option<()> {
        let reader = Client::at(&self.world.shared, self.world.primary_of(0)?);
        let writer = self.client_of(1)?;
        let mut client = self.client_of(1)?;
        let bank = self.bank.clone();
        let (keys, mut client) = self.world.complete(STALLED, async move {
            // A reader's intent stays for a while, so a failover recovers it beside the writer's.
            let read = Operation::ReadAndTransfer(pair[0], [2, 3], Method::Multi);
            bank.perform(&mut client, read).await;

            let keys = workload::set_expiring_keys(&bank, &mut client, pair).await;
            (keys, client)
        })?;
        self.run_for(PREPARE_MS);

        self.cut(0, 1);
        self.start(writer, Operation::Transfer(pair));
        if let Some(keys) = keys {
            let bank = self.bank.clone();
            let request = async move { workload::persist(&bank, &mut client, keys).await };
            self.requests.push(self.world.local.spawn_local(request));
        }
        self.run_for(PREPARE_MS);

        self.world.net.heal();
        silent.iter().for_each(|shard| self.cut(*shard, 0));
        self.run_for(PREPARE_MS);
        self.start(reader, Operation::Read(pair[0]));
        self.run_for(PREPARE_MS);
        Some(())
    }

    /// A client of a shard's primary. It has used all shards, so it needs no new session on them.
    fn client_of(&mut self, shard: u16) -> Option<Client> {
        let mut client = Client::at(&self.world.shared, self.world.primary_of(shard)?);
        let bank = self.bank.clone();
        let client = self.world.complete(STALLED, async move {
            while bank.perform(&mut client, Operation::Audit).await.is_none() {}
            client
        });
        self.run_for(20);
        client
    }

    fn start(&mut self, mut client: Client, operation: Operation) {
        let bank = self.bank.clone();
        self.requests.push(self.world.local.spawn_local(async move {
            bank.perform(&mut client, operation).await;
            bank.idle.borrow_mut().push(client);
        }));
    }

    /// Delays all messages from one shard to another.
    fn cut(&self, from: u16, to: u16) {
        let trace = &self.world.trace;
        trace.record(|| format!("shard {from} cannot reach shard {to}"));
        for sender in nodes_of(from) {
            for receiver in nodes_of(to) {
                self.world.net.cut(sender, receiver);
            }
        }
    }

    fn kill_primary(&mut self) -> Option<()> {
        let id = self.world.primary_of(0)?;
        self.world.trace.record(|| format!("node {id} is killed"));
        let node = self.world.nodes.iter_mut().find(|node| node.id == id)?;
        node.crash(false);
        node.restart_at = Some(Instant::now() + Duration::from_millis(700));
        Some(())
    }

    fn run_for(&mut self, ms: u64) {
        let end = Instant::now() + Duration::from_millis(ms);
        self.world.run_until(STALLED, |_| Instant::now() >= end);
    }
}
