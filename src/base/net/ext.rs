//! The methods of released types that only Pontoon's other crates may call; see `extension_trait!`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::net::TcpStream;

use pontoon_common::extension_trait;

use crate::allowlist::Allow;
use crate::tls::proxy::Key;

extension_trait! {
    pub trait AllowExt for Allow {
        fn allows(self: &Self, addr: IpAddr) -> bool;
        fn allows_client(self: &Self, addr: &str) -> bool;
    }
}

extension_trait! {
    pub trait KeyExt for Key {
        fn generate() -> String;
        fn read_header(
            self: &Self,
            tcp: &mut TcpStream,
        ) -> impl Future<Output = io::Result<Option<SocketAddr>>>;
    }
}
