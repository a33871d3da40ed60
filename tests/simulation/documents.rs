//! Clients that edit JSON documents and a Bloom filter, and look for their writes with JSON.GET,
//! BF.EXISTS, FT.SEARCH and FT.AGGREGATE. `documents/history.rs` checks the replies.
//!
//! Each write has a unique number and is sent only once. No write removes an earlier number, so a
//! write that has taken effect must stay visible.

mod history;
mod requests;

use std::io;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

pub(crate) use self::history::History;
use self::history::Read;
use self::requests::{CREATE_INDEX, PROBES, Probe};
use crate::clients::{Client, REPLY_TIMEOUT, command};
use crate::multi_key::STALENESS_LIMIT;

const CLIENTS: [Kind; 4] = [Kind::Writer, Kind::Writer, Kind::Reader, Kind::Readonly];
const PAUSE_MS_MAX: u64 = 80;
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a client waits for a reply. It is short, so that the client reaches a new primary soon.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(600);
/// The average number of requests after which a client chooses a node again.
const REQUESTS_PER_CONNECTION: u32 = 25;
/// The pipeline depth of the final reads.
const FINAL_READS_PER_BATCH: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Writer,
    Reader,
    /// A reader on a READONLY connection, which a standby answers from its own index.
    Readonly,
}

struct DocumentClient {
    client: Client,
    kind: Kind,
    /// A separate stream, so that this workload consumes none of the others' random numbers.
    rng: SmallRng,
}

pub(crate) fn start(tasks: &LocalSet, seed: u64, client: impl Fn() -> Client) {
    for (stream, kind) in (1_u64..).zip(CLIENTS) {
        let client = DocumentClient {
            client: client(),
            kind,
            rng: SmallRng::seed_from_u64(seed ^ stream),
        };
        tasks.spawn_local(client.run());
    }
}

impl DocumentClient {
    async fn run(mut self) {
        while !self.client.observed.lock().stop {
            let pause = Duration::from_millis(self.rng.random_range(1..=PAUSE_MS_MAX));
            sleep(pause).await;

            let done = timeout(REQUEST_TIMEOUT, self.act()).await;
            if !matches!(done, Ok(Ok(()))) || self.rng.random_ratio(1, REQUESTS_PER_CONNECTION) {
                self.client.stream = None;
            }
        }
    }

    async fn act(&mut self) -> io::Result<()> {
        if self.client.stream.is_none() {
            self.connect().await?;
        }

        let created_at = self.client.observed.lock().documents.index_created_at;
        match (self.kind, created_at) {
            (Kind::Writer, None) => self.create_index().await,
            (Kind::Writer, Some(_)) => self.write().await,
            (Kind::Reader, Some(_)) => self.read(Duration::ZERO).await,
            (Kind::Readonly, Some(at)) if at.elapsed() > STALENESS_LIMIT => {
                self.read(STALENESS_LIMIT).await
            }
            _ => Ok(()),
        }
    }

    async fn connect(&mut self) -> io::Result<()> {
        let nodes = self.client.observed.lock().nodes.clone();
        let node = nodes[self.rng.random_range(0..nodes.len())];
        self.client.connect_to(node).await?;

        if self.kind == Kind::Readonly {
            self.client.call(&command("READONLY")).await?;
        }
        Ok(())
    }

    async fn create_index(&mut self) -> io::Result<()> {
        let request = command(CREATE_INDEX);
        let reply = self.client.exchange(&request).await?;
        // The other writer, or an attempt that timed out, may have created the index.
        let error = reply.as_error().unwrap_or_default();
        if !error.contains("already exists") {
            self.client.check_reply(&request, reply)?;
        }

        self.client.observed.lock().documents.index_created_at = Some(Instant::now());
        Ok(())
    }

    async fn write(&mut self) -> io::Result<()> {
        let write = self.client.observed.lock().documents.next_write();
        self.client.call(&requests::edit(write)).await?;

        let observed = &mut *self.client.observed.lock();
        history::confirm(observed, write, "the reply to a document's edit");
        Ok(())
    }

    async fn read(&mut self, staleness: Duration) -> io::Result<()> {
        let writes = self.client.observed.lock().documents.writes();
        if writes.is_empty() {
            return Ok(());
        }

        // The newest writes are the ones that may be uncommitted or only just acknowledged.
        let span = [1, 4, u64::MAX][self.rng.random_range(0..3)];
        let oldest = writes.end.saturating_sub(span).max(writes.start);
        let write = self.rng.random_range(oldest..writes.end);
        let probe = PROBES[self.rng.random_range(0..PROBES.len())];
        look_for(&mut self.client, &[(write, probe)], staleness).await
    }
}

/// Looks for every write with every probe, after the last fault.
pub(crate) async fn read_all(client: &mut Client) {
    let writes = client.observed.lock().documents.writes();
    let reads: Vec<_> = writes
        .flat_map(|write| PROBES.map(|probe| (write, probe)))
        .collect();

    for batch in reads.chunks(FINAL_READS_PER_BATCH) {
        loop {
            let attempt = async {
                if client.stream.is_none() {
                    client.connect().await?;
                }
                look_for(client, batch, Duration::ZERO).await
            };
            if matches!(timeout(REPLY_TIMEOUT, attempt).await, Ok(Ok(()))) {
                break;
            }

            client.stream = None;
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Sends the probes in one pipeline, and checks their replies.
async fn look_for(
    client: &mut Client,
    reads: &[(u64, Probe)],
    staleness: Duration,
) -> io::Result<()> {
    let sent_at = Instant::now();
    let requests = reads
        .iter()
        .flat_map(|(write, probe)| probe.request(*write));
    let mut unsent: Vec<u8> = requests.collect();

    for &(write, probe) in reads {
        let reply = client.exchange(&std::mem::take(&mut unsent)).await?;
        let reply = client.check_reply(&probe.request(write), reply)?;
        let read = Read {
            write,
            probe,
            sent_at,
            staleness,
        };

        let found = read.check(&reply, &mut client.observed.lock());
        let event = || format!("{} for write {write}: {found}", probe.name());
        client.trace.record(event);
    }
    Ok(())
}
