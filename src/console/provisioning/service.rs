//! Builds the description of a service that is not in the database or has not been observed yet.

use pontoon_control::model::{Create, Day, DesiredState, Health, Overview, Service, Window};

use crate::now_ms;

/// The client port of every service in Kubernetes, where each service has an address of its own.
pub const KUBERNETES_PORT: u16 = 6379;

/// Builds the record of a new service, without storing it in the database.
pub fn new_service(
    id: &str,
    org: &str,
    (create, memory_mib, release): (&Create, u32, &str),
) -> Service {
    Service {
        id: id.into(),
        name: create.name.clone(),
        cloud: create.cloud.clone(),
        region: create.region.clone(),
        plan: create.plan.clone(),
        port: KUBERNETES_PORT,
        wanted: DesiredState::On,
        created_ms: now_ms(),
        org: org.into(),
        memory_mib,
        restore: String::new(),
        release: release.into(),
        next_release: String::new(),
        window: Window {
            day: Day::Sunday,
            hour: 3,
        },
        backup_hour: None,
    }
}

/// Returns a placeholder overview for a service whose status has not been observed yet.
pub fn unobserved(service: Service) -> Overview {
    Overview {
        service,
        health: Health::Starting,
        doing: String::new(),
        connection: None,
        nodes: Vec::new(),
        limits: Vec::new(),
        left: Vec::new(),
        forks: Vec::new(),
        archive_due: false,
        segment_due: false,
    }
}
