//! A service for the unit tests of the Kubernetes modules.

use pontoon_console_provisioning::catalog;
use pontoon_console_provisioning::service::new_service;
use pontoon_control::model::{Create, Service};

pub(crate) fn service() -> Service {
    let create = Create {
        name: "Sessions".into(),
        cloud: "aws".into(),
        region: "us-east-1".into(),
        plan: "business".into(),
    };
    let new = new_service("s-1", "o-1", (&create, 1024, catalog::OWN));
    Service {
        created_ms: 1000,
        ..new
    }
}
