//! Checks that a process could use its directories, log file and listen addresses.
//!
//! Invariant: a check creates no file and accepts no connection, so it is safe even while the
//! checked process is running.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::Path;

use rustix::fs::{Access, access};
use tokio::net::TcpSocket;

/// Checks that `path` is a writable directory, or could be created as one.
///
/// # Errors
/// Fails if `path`, or its nearest existing ancestor, is not a writable directory. The message
/// names that path and suggests a fix.
pub fn directory(path: &Path) -> Result<(), String> {
    let mut ancestors = path.ancestors();
    let existing = ancestors.find(|ancestor| ancestor.symlink_metadata().is_ok());
    let existing = existing.unwrap_or(Path::new("."));
    let shown = existing.display();
    if !existing.is_dir() {
        return Err(format!("{shown} is not a directory; choose another path"));
    }
    access(existing, Access::WRITE_OK | Access::EXEC_OK).map_err(|error| {
        format!("cannot write to {shown}: {error}; change its owner or choose another path")
    })
}

/// Checks that the log file `path` could be opened for writing.
///
/// # Errors
/// Fails if `path` is a directory, is not writable or could not be created. The message names the
/// path and suggests a fix.
pub fn log_file(path: &Path) -> Result<(), String> {
    let shown = path.display();
    if path.is_dir() {
        return Err(format!("{shown} is a directory; specify a file"));
    }
    if !path.exists() {
        return directory(path.parent().unwrap_or(path));
    }
    access(path, Access::WRITE_OK).map_err(|error| {
        format!("cannot write to {shown}: {error}; change its owner or choose another path")
    })
}

/// Checks that this process may listen on `addr`. A port that is already in use is not an error,
/// because the process whose configuration is being checked may be running.
///
/// # Errors
/// Fails if binding fails for any other reason. The message names the address and suggests a fix.
pub fn listen_address(addr: SocketAddr) -> Result<(), String> {
    let Err(error) = bind(addr) else {
        return Ok(());
    };
    let fix = match error.kind() {
        ErrorKind::AddrInUse => return Ok(()),
        ErrorKind::PermissionDenied => "use a port above 1023",
        _ => "use an address of this host, or 0.0.0.0",
    };
    Err(format!("cannot listen on {addr}: {error}; {fix}"))
}

/// Whether another socket listens on `addr`.
pub fn is_in_use(addr: SocketAddr) -> bool {
    bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Whether two listen addresses conflict: they have the same nonzero port, and either the same IP
/// address or a wildcard address.
pub fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let same_host = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    same_host && a.port() == b.port() && a.port() != 0
}

fn bind(addr: SocketAddr) -> io::Result<()> {
    let socket = match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(addr)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_may_be_missing_but_not_below_a_file() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(directory(&dir.path().join("a/b")), Ok(()));
        assert_eq!(log_file(&dir.path().join("a/node.log")), Ok(()));
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        std::fs::write(dir.path().join("a"), "").unwrap();
        let error = directory(&dir.path().join("a/b")).unwrap_err();
        assert!(error.contains("/a is not a directory"), "{error}");
        assert!(log_file(dir.path()).unwrap_err().contains("is a directory"));
    }

    #[test]
    fn a_port_in_use_is_detected_but_is_not_an_error() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        assert!(is_in_use(addr));
        assert_eq!(listen_address(addr), Ok(()));
        assert!(!is_in_use("127.0.0.1:0".parse().unwrap()));
    }

    #[test]
    fn two_listeners_may_share_a_port_only_on_different_addresses() {
        let overlaps = |a: &str, b: &str| overlap(a.parse().unwrap(), b.parse().unwrap());
        assert!(overlaps("127.0.0.1:6379", "127.0.0.1:6379"));
        assert!(overlaps("0.0.0.0:6379", "127.0.0.1:6379"));
        assert!(!overlaps("127.0.0.2:6379", "127.0.0.1:6379"));
        assert!(!overlaps("0.0.0.0:6379", "0.0.0.0:16379"));
        assert!(!overlaps("127.0.0.1:0", "127.0.0.1:0"));
    }
}
