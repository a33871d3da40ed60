//! The scenarios: how each prepares a server, and the work during which the waits are measured.
//!
//! Invariant: a scenario fails unless the server reports that the work has happened.

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::ValueEnum;

use pontoon_common::clock::Clock;
use pontoon_control::plan::Plan;

use super::side::Side;
use crate::client::{Client, Target, request};
use crate::fill::{self, DataArgs};
use crate::impact::OPERATION_TIMEOUT;
use crate::probe::{self, Waits};
use crate::workload::{key, value_of};

/// How long the scenario without work lasts, and how long the others go on after theirs.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// INFO takes time too, so it is not sent more often than this.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two requests of a client whose waits are measured.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// The size of the hash fields that fragment memory. Pontoon packs strings and smaller hashes so
/// that they cannot.
const FRAGMENTING_VALUE_LEN: usize = 2500;
/// Fewer such hashes leave too little unused memory to start a defragmentation.
const FRAGMENTING_KEYS_MIN: u64 = 30_000;
/// With fewer keys, half of the data is less than the memory that the clients take.
const EVICTED_KEYS_MIN: u64 = 20_000;
/// Defragmentation is watched for at most this long, because Valkey spreads it over minutes.
const DEFRAG_TIME_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Scenario {
    /// No work, which shows the noise of the machine
    Idle,
    /// All keys expire in the same millisecond
    Expiry,
    /// maxmemory is lowered to half of the data, which has at least 20,000 keys
    Eviction,
    /// Two thirds of at least 30,000 hashes of 2.5 kB are deleted, and memory is defragmented
    Defrag,
    /// All keys are loaded into an empty server
    Growth,
    /// A Bloom filter is reserved for a hundred times as many items as there are keys
    Bloom,
    /// A full backup; BGSAVE on Valkey
    Backup,
    /// A new node receives a snapshot; a replica's full sync on Valkey
    Snapshot,
    /// The primary switches over
    Switchover,
    /// The primary switches over with many connections open
    Connections,
}

impl Scenario {
    pub(super) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the plan on which the scenario runs if the user has `chosen` one.
    pub(super) fn plan(self, chosen: Plan) -> Plan {
        match self {
            Self::Snapshot | Self::Switchover | Self::Connections => Plan::Premium,
            _ => chosen,
        }
    }

    pub(super) fn applies_to_valkey(self) -> bool {
        use Scenario::*;
        !matches!(self, Bloom | Switchover | Connections)
    }

    /// Runs the scenario once. Returns `None` if the server cannot do the work.
    pub(super) async fn run(
        self,
        side: &mut Side<'_>,
        data: DataArgs,
    ) -> anyhow::Result<Option<Waits>> {
        let target = side.target()?;
        let mut client = Client::connect(&target).await?;
        let keeps_data = matches!(self, Self::Backup | Self::Snapshot | Self::Switchover);
        if !keeps_data {
            client.ask(&[b"FLUSHALL"]).await?;
        }
        if self == Self::Eviction {
            let keys = data.keys.max(EVICTED_KEYS_MIN);
            fill::fill(&target, side.name(), DataArgs { keys, ..data }).await?;
        } else if keeps_data && count_keys(&mut client).await? == 0 {
            fill::fill(&target, side.name(), data).await?;
        }
        side.wait_settled().await?;

        let waits = match self {
            Self::Idle | Self::Connections => measure(&target, async { Ok(()) }).await,
            Self::Expiry => expiry(side, &mut client, data).await,
            Self::Eviction => eviction(&target, &mut client).await,
            Self::Defrag if !side.enable_defrag(&mut client).await? => return Ok(None),
            Self::Defrag => defrag(side, &mut client, data).await,
            Self::Growth => measure(&target, fill::fill(&target, side.name(), data)).await,
            Self::Bloom => measure(&target, reserve_filter(&mut client, data)).await,
            Self::Backup => measure(&target, side.back_up()).await,
            Self::Snapshot => {
                side.shorten_log(data).await?;
                measure(&target, side.copy_to_new_node()).await
            }
            Self::Switchover => measure(&target, side.switch_over()).await,
        };
        waits.map(Some)
    }
}

/// Measures the waits during `work`, and while the server cleans up after it.
async fn measure(
    target: &Target,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Waits> {
    let whole = async {
        work.await?;
        tokio::time::sleep(QUIET_TIME).await;
        Ok(())
    };
    probe::during(target, PROBE_INTERVAL, whole).await
}

async fn count_keys(client: &mut Client) -> anyhow::Result<u64> {
    let count = client.ask(&[b"DBSIZE"]).await?.as_int();
    Ok(count.unwrap_or(0).cast_unsigned())
}

/// Waits until a numeric field of INFO satisfies `is_done`.
pub(super) async fn wait_for_info(
    client: &mut Client,
    field: &str,
    mut is_done: impl FnMut(u64) -> bool,
) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let value = client.info_number(field).await?;
        if is_done(value) {
            return Ok(());
        }
        ensure!(
            started.elapsed() < OPERATION_TIMEOUT,
            "{field} is still {value} after {OPERATION_TIMEOUT:?}"
        );
    }
}

async fn expiry(side: &mut Side<'_>, client: &mut Client, data: DataArgs) -> anyhow::Result<Waits> {
    let target = side.target()?;
    let expired_before = client.info_number("expired_keys").await?;

    // The keys must not expire before they are all loaded, so time a tenth of them first.
    let started = Instant::now();
    let keys = data.keys.div_ceil(10);
    fill::fill(&target, side.name(), DataArgs { keys, ..data }).await?;
    let lead = 20 * started.elapsed() + 2 * QUIET_TIME;

    let due = Instant::now() + lead;
    let due_ms = (Clock::system().wall_ms() + lead.as_millis() as u64).to_string();
    let set = |number| {
        let value = value_of(number, data.value_size as usize);
        request(&[b"SET", &key(number), &value, b"PXAT", due_ms.as_bytes()])
    };
    fill::fill_with(&target, side.name(), data.keys, &set).await?;
    ensure!(
        Instant::now() + QUIET_TIME < due,
        "loading the keys took too long; run again on an idle machine"
    );

    tokio::time::sleep_until((due - QUIET_TIME / 2).into()).await;
    let all_expired = |expired| expired >= expired_before + data.keys;
    measure(&target, wait_for_info(client, "expired_keys", all_expired)).await
}

async fn eviction(target: &Target, client: &mut Client) -> anyhow::Result<Waits> {
    let original = client.info_number("maxmemory").await?.to_string();
    let used = client.info_number("used_memory").await?;
    let dataset = client.info_number("used_memory_dataset").await?;
    let limit = (used - dataset / 2).to_string();
    let before = client.info_number("evicted_keys").await?;
    client.config_set("maxmemory-policy", "allkeys-lru").await?;

    let evict = async {
        client.config_set("maxmemory", &limit).await?;
        let mut last = before;
        let has_stopped = |evicted| std::mem::replace(&mut last, evicted) == evicted;
        wait_for_info(client, "evicted_keys", has_stopped).await?;
        ensure!(last > before, "no key was evicted; raise --keys");
        Ok(())
    };
    let waits = measure(target, evict).await?;

    client.config_set("maxmemory", &original).await?;
    Ok(waits)
}

async fn defrag(side: &mut Side<'_>, client: &mut Client, data: DataArgs) -> anyhow::Result<Waits> {
    let target = side.target()?;
    let keys = FRAGMENTING_KEYS_MIN.max(data.keys / 10);
    let set = |number| {
        let value = value_of(number, FRAGMENTING_VALUE_LEN);
        request(&[b"HSET", &key(number), b"field", &value])
    };
    fill::fill_with(&target, side.name(), keys, &set).await?;
    side.wait_settled().await?;
    let time_before = client.info_number("total_active_defrag_time").await?;

    let delete_and_defragment = async {
        let delete = |number: u64| request(&[b"DEL", &key(number / 2 * 3 + number % 2)]);
        fill::fill_with(&target, side.name(), keys / 3 * 2, &delete).await?;

        tokio::time::sleep(QUIET_TIME).await;
        let deadline = Instant::now() + DEFRAG_TIME_MAX;
        let is_over = |running| running == 0 || Instant::now() > deadline;
        wait_for_info(client, "active_defrag_running", is_over).await
    };
    let waits = measure(&target, delete_and_defragment).await?;

    ensure!(
        client.info_number("total_active_defrag_time").await? > time_before
            || client.info_number("active_defrag_running").await? > 0,
        "no memory was defragmented; raise --keys"
    );
    Ok(waits)
}

async fn reserve_filter(client: &mut Client, data: DataArgs) -> anyhow::Result<()> {
    let capacity = (100 * data.keys).to_string();
    let words = ["BF.RESERVE", "filter", "0.001", &capacity];
    client.ask(&words.map(str::as_bytes)).await.map(drop)
}
