//! Checks that a process could use its directories, log file and listen addresses.
//!
//! Invariant: a check creates no file and accepts no connection, so it is safe even while the
//! checked process is running.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use tokio::net::TcpSocket;

/// Why a path or an address cannot be used. Each message suggests a fix.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} is not a directory; choose another path", .0.display())]
    NotDirectory(PathBuf),
    #[error("{} is a directory; specify a file", .0.display())]
    IsDirectory(PathBuf),
    #[error("cannot write to {}: {error}; change its owner or choose another path", path.display())]
    NotWritable { path: PathBuf, error: io::Error },
    #[error("cannot listen on {addr}: {error}; use a port above 1023")]
    PrivilegedPort { addr: SocketAddr, error: io::Error },
    #[error("cannot listen on {addr}: {error}; use an address of this host, or 0.0.0.0")]
    ForeignAddress { addr: SocketAddr, error: io::Error },
}

/// Checks that `path` is a writable directory, or could be created as one.
///
/// # Errors
/// Fails if `path`, or its nearest existing ancestor, is not a writable directory. The message
/// names that path and suggests a fix.
pub fn directory(path: &Path) -> Result<(), Error> {
    let mut ancestors = path.ancestors();
    let existing = ancestors.find(|ancestor| ancestor.symlink_metadata().is_ok());
    let existing = existing.unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(Error::NotDirectory(existing.into()));
    }
    check_access(existing, Access::WRITE_OK | Access::EXEC_OK)
}

fn check_access(path: &Path, mode: Access) -> Result<(), Error> {
    access(path, mode).map_err(|error| Error::NotWritable {
        path: path.into(),
        error: error.into(),
    })
}

/// Checks that the log file `path` could be opened for writing.
///
/// # Errors
/// Fails if `path` is a directory, is not writable or could not be created. The message names the
/// path and suggests a fix.
pub fn log_file(path: &Path) -> Result<(), Error> {
    if path.is_dir() {
        return Err(Error::IsDirectory(path.into()));
    }
    if !path.exists() {
        return directory(path.parent().unwrap_or(path));
    }
    check_access(path, Access::WRITE_OK)
}

/// Checks that this process may listen on `addr`. A port that is already in use is not an error,
/// because the process whose configuration is being checked may be running.
///
/// # Errors
/// Fails if binding fails for any other reason. The message names the address and suggests a fix.
pub fn listen_address(addr: SocketAddr) -> Result<(), Error> {
    let Err(error) = bind(addr) else {
        return Ok(());
    };
    match error.kind() {
        ErrorKind::AddrInUse => Ok(()),
        ErrorKind::PermissionDenied => Err(Error::PrivilegedPort { addr, error }),
        _ => Err(Error::ForeignAddress { addr, error }),
    }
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
        directory(&dir.path().join("a/b")).unwrap();
        log_file(&dir.path().join("a/node.log")).unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
        std::fs::write(dir.path().join("a"), "").unwrap();
        let error = directory(&dir.path().join("a/b")).unwrap_err().to_string();
        assert!(error.contains("/a is not a directory"), "{error}");
        let error = log_file(dir.path()).unwrap_err().to_string();
        assert!(error.contains("is a directory"), "{error}");
    }

    #[test]
    fn a_port_in_use_is_detected_but_is_not_an_error() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        assert!(is_in_use(addr));
        listen_address(addr).unwrap();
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
