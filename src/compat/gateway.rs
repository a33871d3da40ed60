//! The released names under `pontoon::gateway`.

pub use pontoon_admin_client::{
    Address, ObservedNode as Observed, Topology as View, Watcher as Watch,
};
pub use pontoon_gateway::{Gateway, Options};
pub mod limits {
    pub use pontoon_gateway::limits::{
        ACCEPT_BACKLOG, GATEWAY_CHUNK, GATEWAY_CONNECT_MAX, GATEWAY_HANDOVER,
        LOADING_CONNECTIONS_MAX as STAND_IN_CONNECTIONS_MAX,
    };
}
pub mod listen {
    pub use pontoon_gateway::listen::{Gateway, Options};
}
pub mod loading_responder {
    pub use pontoon_gateway::loading_responder::{LoadingResponder, PROGRESS};
}
pub mod operator {
    pub use pontoon_admin_client::grpc::{Client, Error, LAG_MAX, chain, connect};
}
pub mod stand_in {
    pub use pontoon_gateway::loading_responder::{
        LoadingResponder, LoadingResponder as StandIn, PROGRESS,
    };
}
pub mod talk {
    pub use pontoon_admin_client::resp_client::{AdminSession, AdminSession as Talk};
}
pub mod view {
    pub use pontoon_admin_client::topology::{
        Address, GRACE, ObservedNode as Observed, ObservedNode, SILENCE, Topology, Topology as View,
    };
}
pub mod watch {
    pub use pontoon_admin_client::watcher::{Watcher as Watch, Watcher};
}
