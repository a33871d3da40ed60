//! The load generator. Each connection sends a batch, waits for all its replies and sends the next.
//!
//! - One thread does all the work, so the generator has a measurable maximum rate and uses at most
//!   one core.
//! - A request's latency is the time from sending its batch to receiving its reply. If the load has
//!   a fixed rate, latency starts at the batch's scheduled time instead, so that a slow reply also
//!   counts against the requests that it delays (avoiding coordinated omission).
//! - Only replies within the measured window, after the warm-up, are counted.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::oneshot;

use super::client::{Client, Target};
use super::process::stolen_seconds;
use super::replies::Counter;
use super::tls_stream::DirectTlsStream;
use super::workload::{CHANNEL, Random, Requests, Workload};

/// The parameters of a load.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Shape {
    pub mix: Workload,
    pub connections: usize,
    /// The number of requests in a batch.
    pub pipeline: u64,
    /// The size of each value, in bytes.
    pub value_size: usize,
    /// The number of keys to choose from.
    pub keys: u64,
    /// The time before the measured window starts.
    pub warm_up: Duration,
    /// The length of the measured window, unless [`Load::finish`] shortens it.
    pub duration: Duration,
    /// Requests per second over all connections. `None` sends as fast as possible.
    pub rate: Option<f64>,
}

/// The results of a load's measured window.
#[derive(Debug, Clone)]
pub(crate) struct Measurement {
    pub replies: u64,
    /// The duration of the measurement, excluding the warm-up.
    pub seconds: f64,
    /// Latencies in microseconds.
    pub latency: Histogram<u64>,
    /// Latencies measured from the actual send time instead of the scheduled one. For a load with a
    /// fixed rate, this excludes the delay of the generator's timer, about a millisecond.
    pub from_send: Histogram<u64>,
    /// The share of one core that the generator used.
    pub generator_cpu: f64,
    /// The fraction of CPU time that the hypervisor took from this machine (steal time).
    pub stolen: f64,
}

impl Measurement {
    /// Replies per second.
    pub(crate) fn rate(&self) -> f64 {
        self.replies as f64 / self.seconds
    }

    /// A percentile of the latency, in microseconds.
    pub(crate) fn percentile(&self, percent: f64) -> f64 {
        self.latency.value_at_quantile(percent / 100.0) as f64
    }
}

/// Creates a histogram for latencies in microseconds, up to one minute, with three significant
/// digits.
pub(crate) fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000, 3).expect("sound bounds")
}

/// A load that runs on its own thread. Dropping it stops the load.
pub(crate) struct Load {
    /// Receives the start time of the warm-up, once all clients have connected.
    started: Option<oneshot::Receiver<Instant>>,
    done: oneshot::Receiver<anyhow::Result<Measurement>>,
    stop: Arc<AtomicBool>,
    finish: Arc<AtomicBool>,
}

/// How often the thread checks the `stop` and `finish` flags.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for outstanding replies after the measurement has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit on concurrent connection attempts, because TLS handshakes are expensive for the
/// server.
const CONNECT_AT_ONCE: usize = 50;

impl Load {
    pub(crate) fn start(target: Target, shape: Shape, seed: u64) -> anyhow::Result<Load> {
        let (started_sender, started) = oneshot::channel();
        let (result_sender, done) = oneshot::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let stopping = stop.clone();
        let finish = Arc::new(AtomicBool::new(false));
        let finishing = finish.clone();

        std::thread::Builder::new()
            .name("load".into())
            .spawn(move || {
                let measured = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .map_err(anyhow::Error::from)
                    .and_then(|rt| {
                        rt.block_on(tokio::task::LocalSet::new().run_until(async {
                            tokio::select! {
                                measured = run_load(&target, shape, seed, started_sender, &finishing) => measured,
                                () = wait_for_flag(&stopping) => Err(anyhow!("the load was stopped")),
                            }
                        }))
                    });
                let _ = result_sender.send(measured);
            })?;

        Ok(Load {
            started: Some(started),
            done,
            stop,
            finish,
        })
    }

    /// Closes the measured window early. [`Load::wait`] returns the results.
    pub(crate) fn finish(&self) {
        self.finish.store(true, Ordering::Relaxed);
    }

    /// Waits until all clients have connected, and returns the start time of the warm-up.
    pub(crate) async fn wait_started(&mut self) -> anyhow::Result<Instant> {
        let started = self
            .started
            .take()
            .context("the load's start time was already read")?;
        match started.await {
            Ok(at) => Ok(at),
            Err(_) => match (&mut self.done).await? {
                Err(why) => Err(why),
                Ok(_) => bail!("the load generator stopped before it started"),
            },
        }
    }

    /// Waits for the results. Fails if a connection or a request failed.
    pub(crate) async fn wait(mut self) -> anyhow::Result<Measurement> {
        (&mut self.done)
            .await
            .context("the load generator's thread exited")?
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

async fn wait_for_flag(stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
    }
}

/// The start and end of the measurement, and the reply count and latencies of all connections.
struct Totals {
    from: Instant,
    until: Instant,
    replies: u64,
    latency: Histogram<u64>,
    /// Latencies from the actual send time instead of the scheduled one. They are recorded only if
    /// the load has a fixed rate.
    from_send: Histogram<u64>,
}

/// Connects the clients, runs the load and collects the results.
async fn run_load(
    target: &Target,
    shape: Shape,
    seed: u64,
    started_sender: oneshot::Sender<Instant>,
    finish: &Arc<AtomicBool>,
) -> anyhow::Result<Measurement> {
    let mut clients = Vec::with_capacity(shape.connections);
    while clients.len() < shape.connections {
        let n = CONNECT_AT_ONCE.min(shape.connections - clients.len());
        clients.extend(try_join_all((0..n).map(|_| Client::connect(target))).await?);
    }

    // The subscribers discard messages until this set is dropped.
    let mut subscribers = tokio::task::JoinSet::new();
    for _ in 0..shape.mix.subscribers() {
        let mut client = Client::connect(target).await?;
        client.ask(&[b"SUBSCRIBE", CHANNEL]).await?;
        let (tcp, tls) = client.into_parts();
        subscribers.spawn_local(async move {
            let mut stream = DirectTlsStream::new(tcp, tls);
            let mut counter = Counter::default();
            while stream.receive(&mut counter).await.is_ok() {}
        });
    }

    let started = Instant::now();
    let from = started + shape.warm_up;
    let until = from + shape.duration;
    let totals = Rc::new(RefCell::new(Totals {
        from,
        until,
        replies: 0,
        latency: latency_histogram(),
        from_send: latency_histogram(),
    }));
    let requests = Rc::new(Requests::new(shape.mix, shape.value_size, shape.keys));
    let _ = started_sender.send(started);

    let mut seeds = Random::new(seed);
    let mut tasks = tokio::task::JoinSet::new();
    let interval = shape.rate.map(|rate| {
        Duration::from_secs_f64((shape.connections as u64 * shape.pipeline) as f64 / rate)
    });
    for (i, client) in clients.into_iter().enumerate() {
        let (tcp, tls) = client.into_parts();
        // Stagger the connections evenly over one interval.
        let due = interval.map(|interval| {
            (
                started + interval.mul_f64(i as f64 / shape.connections as f64),
                interval,
            )
        });
        let session = Session {
            stream: DirectTlsStream::new(tcp, tls),
            requests: requests.clone(),
            random: Random::new(seeds.next()),
            pipeline: shape.pipeline,
            totals: totals.clone(),
            due,
        };
        tasks.spawn_local(session.run());
    }

    let window = totals.clone();
    let finish = finish.clone();
    let cpu = tokio::task::spawn_local(async move {
        tokio::time::sleep_until(from.into()).await;
        let before = (thread_cpu(), stolen_seconds());
        tokio::select! {
            () = tokio::time::sleep_until(until.into()) => {}
            () = wait_for_flag(&finish) => window.borrow_mut().until = Instant::now(),
        }
        let used = thread_cpu().saturating_sub(before.0);
        (used, stolen_seconds() - before.1)
    });

    let all = async {
        while let Some(result) = tasks.join_next().await {
            result??;
        }
        anyhow::Ok(())
    };
    match tokio::time::timeout_at((until + DRAIN_TIMEOUT).into(), all).await {
        Ok(result) => result?,
        Err(_) => bail!(
            "replies were still missing {} s after the run",
            DRAIN_TIMEOUT.as_secs()
        ),
    }

    let (cpu, stolen) = cpu.await?;
    let totals = totals.borrow();
    let seconds = (totals.until - from).as_secs_f64();
    Ok(Measurement {
        replies: totals.replies,
        seconds,
        latency: totals.latency.clone(),
        from_send: interval
            .map_or(&totals.latency, |_| &totals.from_send)
            .clone(),
        generator_cpu: cpu.as_secs_f64() / seconds,
        stolen: stolen / seconds,
    })
}

/// Returns the CPU time that the calling thread has used.
fn thread_cpu() -> Duration {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(
        t.tv_sec.unsigned_abs(),
        u32::try_from(t.tv_nsec).unwrap_or(0),
    )
}

/// One connection of the load.
struct Session {
    stream: DirectTlsStream<rustls::ClientConnection>,
    requests: Rc<Requests>,
    random: Random,
    pipeline: u64,
    totals: Rc<RefCell<Totals>>,
    /// At a fixed rate, the time at which the next batch is due and the interval between batches.
    due: Option<(Instant, Duration)>,
}

impl Session {
    async fn run(mut self) -> anyhow::Result<()> {
        let mut batch = Vec::new();
        let mut counter = Counter::default();
        loop {
            batch.clear();
            for _ in 0..self.pipeline {
                self.requests.write(&mut batch, &mut self.random);
            }

            let sent = match &mut self.due {
                None => Instant::now(),
                Some((due, interval)) => {
                    let at = *due;
                    *due += *interval;
                    tokio::time::sleep_until(at.into()).await;
                    at
                }
            };
            let actually_sent = self.due.map(|_| Instant::now());
            self.stream.send(&batch).await?;

            let mut left = self.pipeline;
            while left > 0 {
                let received = self.stream.receive(&mut counter).await?;
                if received == 0 {
                    continue;
                }
                left = left
                    .checked_sub(received)
                    .context("received more replies than requests")?;

                let now = Instant::now();
                let totals = &mut *self.totals.borrow_mut();
                if now >= totals.until {
                    return Ok(());
                }
                if now >= totals.from {
                    totals.replies += received;
                    let us = (now - sent).as_micros() as u64;
                    totals.latency.saturating_record_n(us.max(1), received);
                    if let Some(sent) = actually_sent {
                        totals
                            .from_send
                            .saturating_record_n((now - sent).as_micros() as u64, received);
                    }
                }
            }

            if let Some(error) = counter.first_error() {
                bail!("a request failed: {error}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::noop_server::NoopServer;
    use super::*;

    fn shape(mix: Workload, connections: usize, pipeline: u64) -> Shape {
        Shape {
            mix,
            connections,
            pipeline,
            value_size: 100,
            keys: 1000,
            warm_up: Duration::from_millis(50),
            duration: Duration::from_millis(250),
            rate: None,
        }
    }

    #[test]
    fn percentiles_match_the_recorded_latencies() {
        let mut latency = latency_histogram();
        latency.saturating_record_n(100, 980);
        latency.saturating_record_n(5_000, 19);
        latency.saturating_record_n(900_000_000, 1);
        let measured = Measurement {
            from_send: latency_histogram(),
            replies: 1000,
            seconds: 2.0,
            latency,
            generator_cpu: 0.5,
            stolen: 0.0,
        };

        assert_eq!(measured.rate(), 500.0);
        assert_eq!(measured.percentile(50.0), 100.0);
        let p99 = measured.percentile(99.0);
        assert!((4_990.0..5_010.0).contains(&p99), "{p99}");
        // Latencies above a minute are recorded as a minute.
        assert!(measured.percentile(100.0) >= 59_000_000.0);
    }

    #[tokio::test]
    async fn a_load_counts_replies() {
        for (mix, pipeline) in [
            (Workload::Set, 1),
            (Workload::Get90, 16),
            (Workload::Mget, 3),
            (Workload::Publish, 2),
        ] {
            let server = NoopServer::start(mix, 100).unwrap();
            let mut load = Load::start(server.target.clone(), shape(mix, 4, pipeline), 1).unwrap();
            load.wait_started().await.unwrap();
            let measured = load.wait().await.unwrap();

            assert!(measured.replies > 100, "{mix:?}: {}", measured.replies);
            assert_eq!(measured.replies, measured.latency.len());
            assert!(measured.percentile(50.0) <= measured.percentile(99.0));
            assert!(measured.generator_cpu > 0.0 && measured.generator_cpu < 1.2);
        }
    }

    #[tokio::test]
    async fn a_load_respects_its_rate_and_can_finish_early() {
        let server = NoopServer::start(Workload::Set, 100).unwrap();
        let shape = Shape {
            rate: Some(1000.0),
            duration: Duration::from_secs(600),
            ..shape(Workload::Set, 4, 1)
        };

        let mut load = Load::start(server.target.clone(), shape, 1).unwrap();
        load.wait_started().await.unwrap();
        tokio::time::sleep(Duration::from_millis(500)).await;
        load.finish();
        let measured = load.wait().await.unwrap();

        assert!(measured.seconds < 60.0, "{}", measured.seconds);
        // Check only the upper bound of the rate, because a slow machine may not reach the set
        // rate.
        assert!(
            measured.replies > 0 && measured.rate() < 1100.0,
            "{}",
            measured.rate()
        );
    }

    #[tokio::test]
    async fn a_connection_error_names_the_address() {
        let server = NoopServer::start(Workload::Set, 100).unwrap();
        let mut target = server.target.clone();
        // Nothing listens on port 1.
        target.addr.set_port(1);
        let mut load = Load::start(target, shape(Workload::Set, 2, 1), 1).unwrap();
        let error = format!("{:#}", load.wait_started().await.unwrap_err());
        assert!(error.contains("127.0.0.1:1"), "{error}");
    }
}
