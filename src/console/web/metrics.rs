//! The console's Prometheus endpoint: service health, the primaries' latest samples, and event
//! counts. Like the rest of the API it needs a token and shows that token's organization.
//!
//! The response is in the Prometheus text format 0.0.4, not OpenMetrics, which would drop `_total`
//! from a counter's `# TYPE` line.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeGaugeValue, EncodeMetric, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_controller::standby::StandbyStatus;
use pontoon_console_monitoring::metrics_history::Sample;
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::pairs::PairRole;
use pontoon_control::durability::DurabilityStatus;
use pontoon_control::model::Health;
use pontoon_control::shards::service_of;

use super::problem::{CommonErrors, Problem};
use super::user::TokenUser;

/// Maximum age of a metrics sample that is exported. An older one is stale, and is omitted.
const SAMPLE_MAX_AGE_MS: i64 = 30_000;

/// The monitoring routes: this endpoint, the metric history and the webhooks.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(metrics))
        .merge(super::metrics_tab::api())
        .merge(super::webhooks::api())
}

/// Returns metrics for the organization's services in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", security(("token" = [])),
    responses((status = 200, body = String, content_type = "text/plain"), CommonErrors))]
async fn metrics(
    TokenUser(operations): TokenUser,
    State(console): State<Arc<Console>>,
) -> Result<impl IntoResponse, Problem> {
    let mut services = Vec::new();
    for overview in operations.shard_overviews()? {
        let id = overview.service.id;
        let latest = operations.samples(&id).ok().and_then(|mut all| all.pop());
        let reachable = overview.nodes.iter().filter(|node| node.answers).count();
        let standby = operations.standby_status(&id).unwrap_or_default();
        services.push(ServiceMetrics {
            standby: standby.filter(|_| service_of(&id) == id),
            name: overview.service.name,
            health: overview.health,
            reachable,
            unreachable: overview.nodes.len() - reachable,
            sample: latest.filter(|sample| now_ms() - sample.at_ms < SAMPLE_MAX_AGE_MS),
            archived_ms: console.services.archived_ms(&id)?,
            verified_ms: console.backups.verified_ms(&id)?,
            durability: console.services.durabilities.get(&id),
            id,
        });
    }

    let mut events = console.events.counts_of(&operations.who.org);
    // Export these counters from 0. Alert rules depend on them, and Prometheus sees no increase in
    // a series that first appears at 1.
    events.entry("problem".into()).or_default();
    events.entry("outage".into()).or_default();

    let text = Scrape { services, events }.into_text();
    let text = text.map_err(anyhow::Error::from)?;
    Ok((
        [(header::CONTENT_TYPE, prometheus_text::CONTENT_TYPE)],
        text,
    ))
}

/// The values of one scrape.
#[derive(Debug)]
struct Scrape {
    services: Vec<ServiceMetrics>,
    /// Event counts by kind.
    events: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct ServiceMetrics {
    id: String,
    name: String,
    health: Health,
    reachable: usize,
    unreachable: usize,
    /// The primary's latest sample. The console exports it because nodes in containers have no
    /// metrics endpoint of their own.
    sample: Option<Sample>,
    archived_ms: Option<i64>,
    verified_ms: Option<i64>,
    durability: Option<DurabilityStatus>,
    standby: Option<StandbyStatus>,
}

impl Scrape {
    fn into_text(self) -> Result<String, fmt::Error> {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self));
        let mut page = String::new();
        prometheus_text::encode(&mut page, &registry)?;
        Ok(page)
    }

    fn encode_health(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let name = "pontoon_service_health";
        let help = "1 for the service's current health state, 0 for the other states.";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for service in &self.services {
            for health in Health::ALL {
                let labels = [
                    ("service", service.id.as_str()),
                    ("name", service.name.as_str()),
                    ("health", health.name()),
                ];
                let value = u32::from(health == service.health);
                family.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }
        Ok(())
    }

    fn encode_nodes(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let name = "pontoon_service_nodes";
        let help = "Number of nodes, by whether they are reachable.";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for service in &self.services {
            for (answers, count) in [("true", service.reachable), ("false", service.unreachable)] {
                let labels = [("service", service.id.as_str()), ("answers", answers)];
                family.encode_family(&labels)?.encode_gauge(&count)?;
            }
        }
        Ok(())
    }

    /// Encodes a gauge with one series for each service that has a value.
    fn encode_per_service<V: EncodeGaugeValue>(
        &self,
        encoder: &mut DescriptorEncoder,
        name: &str,
        help: &str,
        value_of: impl Fn(&ServiceMetrics) -> Option<V>,
    ) -> fmt::Result {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for service in &self.services {
            if let Some(value) = value_of(service) {
                let labels = [("service", service.id.as_str())];
                family.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }
        Ok(())
    }

    fn encode_pairs(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        self.encode_per_service(
            encoder,
            "pontoon_service_standby",
            "1 if the service is the standby in a pair of regions, 0 if it is the source.",
            |service| {
                Some(u32::from(
                    service.standby.as_ref()?.role == PairRole::Standby,
                ))
            },
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_standby_link_up",
            "1 while the standby region is following its source.",
            |service| Some(u32::from(service.standby.as_ref()?.link_up)),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_standby_lag_seconds",
            "Age of the oldest write that the standby region may lack.",
            |service| service.standby.as_ref()?.lag_seconds,
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_standby_lag_bytes",
            "Size of the log that the standby region lacked at its last report.",
            |service| service.standby.as_ref()?.lag_bytes,
        )
    }

    fn encode_events(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        // The encoder appends `_total`.
        let name = "pontoon_events";
        let help = "Events recorded since the console started, by kind.";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (kind, count) in &self.events {
            let labels = [("kind", kind.as_str())];
            ConstCounter::new(*count).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let encoder = &mut encoder;
        self.encode_health(encoder)?;
        self.encode_nodes(encoder)?;

        self.encode_per_service(
            encoder,
            "pontoon_service_commands_per_second",
            "Commands executed per second.",
            |service| Some(service.sample.as_ref()?.operations),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_memory_used_bytes",
            "Memory used by the service's data.",
            |service| Some(service.sample.as_ref()?.used_memory),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_memory_max_bytes",
            "Memory limit for the service's data.",
            |service| Some(service.sample.as_ref()?.maxmemory),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_clients",
            "Clients connected to the primary.",
            |service| Some(service.sample.as_ref()?.clients),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_lag_entries",
            "Replication lag of the slowest standby, in log entries.",
            |service| Some(service.sample.as_ref()?.lag),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_archived_timestamp_seconds",
            "Unix time at which the service's log was last archived.",
            |service| Some(service.archived_ms? / 1000),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_verified_timestamp_seconds",
            "Unix time at which a full backup of the service was last verified.",
            |service| Some(service.verified_ms? / 1000),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_durability_async",
            "1 if the service's durability setting is async, 0 if it is sync.",
            |service| Some(u32::from(service.durability.as_ref()?.is_async())),
        )?;
        self.encode_per_service(
            encoder,
            "pontoon_service_async_lag_seconds",
            "The longest that an acknowledged write was recently uncommitted.",
            |service| Some(service.durability.as_ref()?.lag_ms as f64 / 1000.0),
        )?;
        self.encode_pairs(encoder)?;
        self.encode_events(encoder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service() -> ServiceMetrics {
        ServiceMetrics {
            id: "s-1".into(),
            name: "sessions".into(),
            health: Health::Degraded,
            reachable: 2,
            unreachable: 1,
            sample: None,
            archived_ms: None,
            verified_ms: None,
            durability: None,
            standby: None,
        }
    }

    fn scrape(service: ServiceMetrics) -> String {
        let scrape = Scrape {
            services: vec![service],
            events: BTreeMap::from([("problem".into(), 0)]),
        };
        scrape.into_text().unwrap()
    }

    #[test]
    fn names_labels_and_types_are_stable() {
        let sample = Sample {
            at_ms: 0,
            operations: 12.5,
            p50_us: 0.0,
            p99_us: 0.0,
            used_memory: 1024,
            maxmemory: 4096,
            hit_rate: 0.0,
            clients: 3,
            lag: 7,
        };
        let text = scrape(ServiceMetrics {
            sample: Some(sample),
            archived_ms: Some(1_795_615_200_999),
            verified_ms: Some(1_795_600_000_000),
            durability: DurabilityStatus::from_info("loading:0\ndurability:async\nasync_lag_ms:25"),
            ..service()
        });

        let lines = text.lines().filter(|line| !line.starts_with("# HELP "));
        let expected = r#"# TYPE pontoon_service_health gauge
pontoon_service_health{service="s-1",name="sessions",health="starting"} 0
pontoon_service_health{service="s-1",name="sessions",health="running"} 0
pontoon_service_health{service="s-1",name="sessions",health="changing"} 0
pontoon_service_health{service="s-1",name="sessions",health="degraded"} 1
pontoon_service_health{service="s-1",name="sessions",health="down"} 0
pontoon_service_health{service="s-1",name="sessions",health="off"} 0
pontoon_service_health{service="s-1",name="sessions",health="deleting"} 0
# TYPE pontoon_service_nodes gauge
pontoon_service_nodes{service="s-1",answers="true"} 2
pontoon_service_nodes{service="s-1",answers="false"} 1
# TYPE pontoon_service_commands_per_second gauge
pontoon_service_commands_per_second{service="s-1"} 12.5
# TYPE pontoon_service_memory_used_bytes gauge
pontoon_service_memory_used_bytes{service="s-1"} 1024
# TYPE pontoon_service_memory_max_bytes gauge
pontoon_service_memory_max_bytes{service="s-1"} 4096
# TYPE pontoon_service_clients gauge
pontoon_service_clients{service="s-1"} 3
# TYPE pontoon_service_lag_entries gauge
pontoon_service_lag_entries{service="s-1"} 7
# TYPE pontoon_service_archived_timestamp_seconds gauge
pontoon_service_archived_timestamp_seconds{service="s-1"} 1795615200
# TYPE pontoon_service_verified_timestamp_seconds gauge
pontoon_service_verified_timestamp_seconds{service="s-1"} 1795600000
# TYPE pontoon_service_durability_async gauge
pontoon_service_durability_async{service="s-1"} 1
# TYPE pontoon_service_async_lag_seconds gauge
pontoon_service_async_lag_seconds{service="s-1"} 0.025
# TYPE pontoon_service_standby gauge
# TYPE pontoon_service_standby_link_up gauge
# TYPE pontoon_service_standby_lag_seconds gauge
# TYPE pontoon_service_standby_lag_bytes gauge
# TYPE pontoon_events_total counter
pontoon_events_total{kind="problem"} 0"#;
        assert_eq!(lines.collect::<Vec<_>>().join("\n"), expected);
    }

    #[test]
    fn a_service_without_a_sample_has_no_series_for_it() {
        let text = scrape(service());
        assert!(text.contains("# TYPE pontoon_service_clients gauge\n"));
        assert!(!text.contains("pontoon_service_clients{"), "{text}");
        assert!(!text.contains("timestamp_seconds{"), "{text}");
    }

    #[test]
    fn service_names_are_escaped() {
        let text = scrape(ServiceMetrics {
            name: r#"a"b\c"#.into(),
            ..service()
        });
        assert!(text.contains(r#"name="a\"b\\c",health="#), "{text}");
    }
}
