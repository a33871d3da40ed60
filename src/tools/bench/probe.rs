//! The two clients whose waits are measured.
//!
//! Invariant: they run on a thread of their own, so that the benchmark's other work, such as
//! generating a million requests, is not counted as a wait.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::oneshot;

use crate::client::{Client, Target};
use crate::stats::rounded;

/// The longest wait of each client.
pub(crate) struct Waits {
    pub get_ms: f64,
    pub set_ms: f64,
}

/// Measures the waits while `work` runs. A client pauses for `interval` after each reply.
pub(crate) async fn during(
    target: &Target,
    interval: Duration,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Waits> {
    // The clients stop once this reference is dropped, also if the work fails or is interrupted.
    let working = Arc::new(());
    let is_working = {
        let working = Arc::downgrade(&working);
        move || working.strong_count() > 0
    };
    let (connected, is_connected) = oneshot::channel();

    let target = target.clone();
    let probing = tokio::task::spawn_blocking(move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build()?;
        runtime.block_on(probe(&target, interval, connected, is_working))
    });

    if is_connected.await.is_ok() {
        work.await?;
    }
    drop(working);
    probing.await?
}

async fn probe(
    target: &Target,
    interval: Duration,
    connected: oneshot::Sender<()>,
    is_working: impl Fn() -> bool,
) -> anyhow::Result<Waits> {
    let reader = Client::connect(target).await?;
    let writer = Client::connect(target).await?;
    let _ = connected.send(());

    let (get_ms, set_ms) = tokio::try_join!(
        longest_wait(reader, &[b"GET", b"read"], interval, &is_working),
        longest_wait(writer, &[b"SET", b"written", b"1"], interval, &is_working),
    )?;
    Ok(Waits { get_ms, set_ms })
}

async fn longest_wait(
    mut client: Client,
    words: &[&[u8]],
    interval: Duration,
    is_working: impl Fn() -> bool,
) -> anyhow::Result<f64> {
    let mut longest = Duration::ZERO;
    loop {
        let sent = Instant::now();
        let reply = client.ask(words).await;
        reply.context("a client whose waits are measured failed")?;
        longest = longest.max(sent.elapsed());

        if !is_working() {
            return Ok(rounded(longest.as_secs_f64() * 1000.0));
        }
        tokio::time::sleep(interval).await;
    }
}
