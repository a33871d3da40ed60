//! Elects one operator replica through a Lease.
//!
//! Invariants: updates of the Lease are conditional on its `resourceVersion`. Each replica measures
//! the Lease's expiry on its own clock, so clocks need not agree. A holder that cannot renew the
//! Lease stops working before another replica may take over.

use std::time::Duration;

use anyhow::anyhow;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use tokio::time::{Instant, sleep, timeout};

use pontoon_kube::names::OPERATOR;

use crate::Options;

/// How long the Lease must stay unchanged before another replica takes it.
const LEASE_DURATION: Duration = Duration::from_secs(15);
/// How long the holder keeps working without a successful renewal.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// The pause between attempts to acquire or renew the Lease, and also the timeout of each attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// This operator replica's state in the leader election.
pub(crate) struct Election {
    api: Api<Lease>,
    identity: String,
    /// The Lease as last read or written, and when this replica first saw that version.
    seen: Option<(Lease, Instant)>,
    /// When the last successful write was sent, while this replica holds the Lease.
    renewed: Option<Instant>,
}

impl Election {
    pub(crate) fn new(client: kube::Client, options: &Options) -> Election {
        Election {
            api: Api::namespaced(client, &options.namespace),
            identity: options.identity.clone(),
            seen: None,
            renewed: None,
        }
    }

    /// Returns once this replica holds the Lease.
    pub(crate) async fn acquire(&mut self) {
        tracing::info!(identity = self.identity, "waiting for the Lease");
        let mut logged = String::new();
        loop {
            match self.attempt().await {
                Ok(true) => return tracing::info!("acquired the Lease"),
                Err(error) if error.to_string() != logged => {
                    tracing::warn!("cannot acquire the Lease: {error:#}");
                    logged = error.to_string();
                }
                _ => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Keeps renewing the Lease. Returns only when the Lease is lost, with the reason.
    pub(crate) async fn hold(&mut self) -> anyhow::Error {
        loop {
            sleep(RETRY_INTERVAL).await;
            let is_late = |e: &Self| e.renewed.is_none_or(|at| at.elapsed() > RENEW_DEADLINE);
            match self.attempt().await {
                Ok(true) => {}
                Ok(false) => return anyhow!("another replica has taken the Lease"),
                Err(error) if is_late(self) => return error.context("cannot renew the Lease"),
                Err(error) => tracing::warn!("cannot renew the Lease: {error:#}"),
            }
        }
    }

    /// Releases the Lease, so that another replica can take over without waiting for it to expire.
    pub(crate) async fn release(&mut self) {
        if self.renewed.take().is_none() {
            return;
        }

        let release = async {
            let mut lease = self.api.get(OPERATOR).await?;
            let spec = lease.spec.get_or_insert_default();
            if spec.holder_identity.take().as_ref() == Some(&self.identity) {
                let params = PostParams::default();
                self.api.replace(OPERATOR, &params, &lease).await?;
            }
            kube::Result::<()>::Ok(())
        };
        // If this fails, the Lease expires.
        let _ = timeout(RETRY_INTERVAL, release).await;
    }

    /// Takes or renews the Lease. False if another replica holds it.
    async fn attempt(&mut self) -> anyhow::Result<bool> {
        let started = Instant::now();
        let was_holder = self.renewed.is_some();
        let written = timeout(RETRY_INTERVAL, self.write()).await;
        let written = written.unwrap_or_else(|_| Err(anyhow!("the API server did not respond")));
        match written {
            Ok(true) => self.renewed = Some(started),
            // The write may have succeeded, so the next attempt reads the Lease again.
            Err(_) if was_holder => self.seen = None,
            _ => {}
        }
        written
    }

    async fn write(&mut self) -> anyhow::Result<bool> {
        if self.renewed.is_none() || self.seen.is_none() {
            let current = self.api.get_opt(OPERATOR).await?.unwrap_or_default();
            if self.seen.as_ref().is_none_or(|(seen, _)| *seen != current) {
                self.seen = Some((current, Instant::now()));
            }
        }

        let (mut lease, since) = self.seen.clone().expect("it was read above");
        let spec = lease.spec.get_or_insert_default();
        let now = Some(MicroTime(Timestamp::now()));
        let holder = spec.holder_identity.as_deref().unwrap_or("");
        if holder != self.identity {
            if !holder.is_empty() && since.elapsed() < LEASE_DURATION {
                return Ok(false);
            }
            spec.holder_identity = Some(self.identity.clone());
            spec.acquire_time.clone_from(&now);
            spec.lease_transitions = Some(spec.lease_transitions.map_or(0, |n| n + 1));
        }

        spec.renew_time = now;
        spec.lease_duration_seconds = Some(LEASE_DURATION.as_secs() as i32);
        let params = PostParams::default();
        let written = if lease.metadata.name.replace(OPERATOR.into()).is_some() {
            self.api.replace(OPERATOR, &params, &lease).await?
        } else {
            self.api.create(&params, &lease).await?
        };
        self.seen = Some((written, Instant::now()));
        Ok(true)
    }
}
