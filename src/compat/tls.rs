//! The released names under `pontoon::tls`.

pub use pontoon_net::tls::{Error, Identity, provider, trusting};
pub mod ca {
    pub use pontoon_net::tls::ca::{Authority, CA_CERT, CA_KEY, Issued, LEAF_VALID};
}
pub mod check {
    pub use pontoon_net::tls::check::{certificate, pair, peer_issuer, server_issuer, validity};
}
pub mod client {
    pub use pontoon_net::tls::client::{Certificate, SESSION_CACHE_LEN};
}
pub mod files {
    pub use pontoon_net::tls::files::{
        POLL_EVERY, Pair, Reload, Stamps, certificates, earliest_expiry as ends, names, overdue,
        pem, renewal, roots, roots_of, watch,
    };
}
pub mod identity {
    pub use pontoon_net::tls::identity::{Identity, check_cluster_id, is_reserved};
}
pub mod peer {
    pub use pontoon_net::tls::peer::{ALPN_GRPC, ALPN_RELAY, Accepted, Credentials, Files};
}
pub mod proxy {
    pub use pontoon_net::tls::proxy::Key;
}
