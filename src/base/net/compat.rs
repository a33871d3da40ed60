//! Items that exist only because a past release exported them. Product code must not use them.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::net::TcpStream;

use crate::allowlist::{Allow, ParseError};
use crate::tls::proxy::{self, Key};

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Allow {
    pub fn holds(&self, addr: IpAddr) -> bool {
        self.allows(addr)
    }

    pub fn holds_client(&self, addr: &str) -> bool {
        self.allows_client(addr)
    }

    pub fn parse(text: &str) -> Result<Allow, String> {
        text.parse().map_err(|error: ParseError| error.to_string())
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Key {
    pub fn make() -> String {
        proxy::generate_key_file()
    }

    pub async fn take(&self, tcp: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
        Ok(proxy::read(self, tcp).await?.map(|header| header.client))
    }
}
