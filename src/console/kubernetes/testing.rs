//! A service for the unit tests of the Kubernetes modules.

use pontoon_control::model::{Create, Service};

use crate::catalog;

pub(crate) fn service() -> Service {
    let create = Create {
        name: "Sessions".into(),
        cloud: "aws".into(),
        region: "us-east-1".into(),
        plan: "business".into(),
    };
    let new = crate::kubernetes::new_service("s-1", "o-1", (&create, 1024, catalog::OWN));
    Service {
        created_ms: 1000,
        ..new
    }
}
