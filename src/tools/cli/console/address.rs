//! The file in which a console records its address, so that `pontoon service --dir` finds it.
//!
//! The file remains when the console stops, so that an error can name the right address.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::Context;

use pontoon_common::{fs, input};

const FILE: &str = "address";

/// Records the address at which this machine reaches a console that listens on `listen`.
pub(crate) fn record(dir: &Path, listen: SocketAddr) -> anyhow::Result<()> {
    let mut addr = listen;
    match listen {
        _ if !listen.ip().is_unspecified() => {}
        SocketAddr::V4(_) => addr.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => addr.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    let path = dir.join(FILE);
    let written = fs::replace_unsynced(&path, format!("{addr}\n").as_bytes(), 0o644);
    written.with_context(|| path.display().to_string())
}

/// Reads the console's recorded address. Returns `None` if the file is missing, as it is with
/// earlier releases.
pub(crate) fn read(dir: &Path) -> anyhow::Result<Option<SocketAddr>> {
    let path = dir.join(FILE);
    let text = match input::read_text(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.with_context(|| path.display().to_string())?,
    };
    let addr = input::trim(&text).parse().with_context(|| {
        format!(
            "{} does not contain an IP address and port; restart the console, or pass --url",
            path.display()
        )
    })?;
    Ok(Some(addr))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_recorded_as_loopback() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        for (listen, recorded) in [
            ("0.0.0.0:9000", "127.0.0.1:9000"),
            ("[::]:9000", "[::1]:9000"),
            ("10.0.0.5:8443", "10.0.0.5:8443"),
        ] {
            record(dir.path(), listen.parse().unwrap()).unwrap();
            assert_eq!(read(dir.path()).unwrap().unwrap().to_string(), recorded);
        }
    }
}
