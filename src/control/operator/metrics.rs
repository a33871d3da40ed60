//! The operator's HTTP endpoint: probes and Prometheus metrics.

use std::sync::Arc;

use anyhow::Context as _;
use axum::Router;
use axum::http::StatusCode;
use axum::http::{Request, header};
use axum::routing::get;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::client::{Body, ClientBuilder};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tower::util::MapRequestLayer;

use pontoon_kube::CacheStatus;
use pontoon_kube::names::Names;
use pontoon_kube::status::condition;

use crate::limits;
use crate::readiness::Readiness;
use crate::region::AWAITING_STANDBY;

type CacheGauge = Family<[(&'static str, String); 2], Gauge>;

/// The operator's metrics.
#[derive(Default)]
pub(crate) struct Metrics {
    pub readiness: Arc<Readiness>,
    pub leader: Gauge,
    pub reconciles: Counter,
    pub reconcile_errors: Counter,
    api_requests: Family<[(&'static str, String); 1], Counter>,
    ready: CacheGauge,
    degraded: CacheGauge,
    archiving: CacheGauge,
    replicating: CacheGauge,
    region_lag: CacheGauge,
}

impl Metrics {
    /// A Kubernetes client whose requests are counted.
    pub(crate) async fn counting_client(&self) -> anyhow::Result<kube::Client> {
        // The client needs a process-wide rustls crypto provider. Installing one fails harmlessly
        // if there is one already.
        let _ = (*pontoon_net::tls::provider()).clone().install_default();
        let mut config = kube::Config::infer()
            .await
            .context("no Kubernetes configuration: run in a pod, or set KUBECONFIG")?;
        // Disable the client's retries, which would repeat a refused eviction for minutes. A failed
        // reconcile pass is retried with its own backoff.
        config.default_retry = false;

        let requests = self.api_requests.clone();
        let count = MapRequestLayer::new(move |request: Request<Body>| {
            let is_watch = request.uri().query().unwrap_or("").contains("watch=true");
            let method = request.method().as_str();
            let method = if is_watch { "WATCH" } else { method };
            requests.get_or_create(&[("method", method.into())]).inc();
            request
        });
        Ok(ClientBuilder::try_from(config)?.with_layer(&count).build())
    }

    /// Sets a cache's gauges from its conditions, or removes the gauges if `status` is `None`.
    pub(crate) fn report(&self, names: Names<'_>, status: Option<&CacheStatus>) {
        let labels = [
            ("namespace", names.namespace.to_string()),
            ("cache", names.cache.to_string()),
        ];
        let archiving = status.filter(|s| s.backup.is_some() && s.phase != "Stopped");
        let is_expected =
            |c: &Condition| c.type_ == condition::REPLICATING && c.reason != AWAITING_STANDBY;
        let paired =
            status.filter(|s| s.phase != "Stopped" && s.conditions.iter().any(is_expected));

        if let Some(lag) = paired.and_then(|status| status.region.as_ref()?.lag_seconds) {
            self.region_lag
                .get_or_create(&labels)
                .set(lag.cast_signed());
        } else {
            self.region_lag.remove(&labels);
        }

        for (gauge, status, condition) in [
            (
                &self.ready,
                status.filter(|s| s.phase != "Stopped"),
                condition::READY,
            ),
            (&self.degraded, status, condition::DEGRADED),
            (&self.archiving, archiving, condition::ARCHIVING),
            (&self.replicating, paired, condition::REPLICATING),
        ] {
            if let Some(status) = status {
                let value = i64::from(status.is(condition));
                gauge.get_or_create(&labels).set(value);
            } else {
                gauge.remove(&labels);
            }
        }
    }

    fn text(&self) -> String {
        let mut registry = Registry::with_prefix("pontoon");
        let help = "1 if this replica holds the Lease";
        registry.register("operator_leader", help, self.leader.clone());
        let help = "Passes over a cache";
        registry.register("operator_reconciles", help, self.reconciles.clone());
        let errors = self.reconcile_errors.clone();
        registry.register("operator_reconcile_errors", "Passes that failed", errors);
        let help = "Requests to the Kubernetes API";
        registry.register("operator_api_requests", help, self.api_requests.clone());

        let help = "1 if clients can write to the cache; absent while it is stopped";
        registry.register("cache_ready", help, self.ready.clone());
        let help = "1 if a node is missing or something needs attention";
        registry.register("cache_degraded", help, self.degraded.clone());
        let help = "1 if the log is archived on schedule; absent without a backup store";
        registry.register("cache_archiving", help, self.archiving.clone());
        let help = "1 if the standby region is following; absent without one";
        registry.register("cache_replicating", help, self.replicating.clone());
        let help = "Age of the oldest write that the standby region may lack";
        registry.register("cache_region_lag_seconds", help, self.region_lag.clone());

        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }

    /// Serves the probes and metrics forever.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
        let readiness = self.readiness.clone();
        let readyz = || async move {
            match readiness.failing().join(", ").as_str() {
                "" => (StatusCode::OK, "ok\n".to_string()),
                kinds => (
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("cannot watch {kinds}; see the log\n"),
                ),
            }
        };

        let app = Router::new()
            .route("/livez", get(|| async { "ok\n" }))
            .route("/readyz", get(readyz))
            .route(
                "/metrics",
                get(|| async move { (content_type, self.text()) }),
            );
        pontoon_net::http::serve(listener, app, limits::HTTP_CONNECTIONS_MAX).await;
    }
}
