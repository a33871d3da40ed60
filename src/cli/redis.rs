//! The options that select the service for `pontoon import` and `pontoon export`.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};
use std::time::Duration;

use anyhow::Context;

pub use pontoon_psync::{Conn, Uri};
use pontoon_resp::Value;

/// The service that data are carried into or out of.
#[derive(Debug, clap::Args)]
pub struct Service {
    /// Service URI; alternatively, use --dir
    #[arg(long, value_name = "URI", env = "PONTOON_URI", hide_env_values = true)]
    #[arg(value_parser = crate::cli::lenient::trimmed)]
    service: Option<String>,
    /// CA certificate that verifies the service (PEM)
    #[arg(long, value_name = "FILE", env = "PONTOON_CA")]
    ca: Option<PathBuf>,
    /// Cluster directory from which to read the service URI and CA
    #[arg(long, value_name = "DIR", conflicts_with_all = ["service", "ca"])]
    dir: Option<PathBuf>,
}

impl Service {
    /// Whether the options name a service.
    pub fn is_given(&self) -> bool {
        self.service.is_some() || self.dir.is_some()
    }

    /// Where the service is.
    ///
    /// # Errors
    /// When the options do not say, or what they name cannot be read.
    pub fn place(&self) -> anyhow::Result<(Uri, Option<PathBuf>)> {
        if let Some(uri) = &self.service {
            return Ok((Uri::parse(uri).context("--service")?, self.ca.clone()));
        }
        let dir = self.dir.clone();
        let dir =
            dir.context("specify the service with --service URI and --ca FILE, or with --dir DIR")?;
        let path = dir.join("service.json");
        let text = std::fs::read(&path).with_context(|| {
            format!(
                "{} is not the directory of a cluster that has been started",
                dir.display()
            )
        })?;
        let service: serde_json::Value = serde_json::from_slice(&text)?;
        let field = |name: &str| {
            let text = service[name].as_str().map(str::to_string);
            text.with_context(|| format!("{} has no field {name:?}", path.display()))
        };
        Ok((Uri::parse(&field("uri")?)?, Some(field("ca")?.into())))
    }

    /// A connection to it.
    ///
    /// # Errors
    /// When it cannot be entered.
    pub fn open(&self) -> anyhow::Result<Conn> {
        self.open_until(Arc::default())
    }

    /// Likewise; it fails soon after `halt` is raised.
    ///
    /// # Errors
    /// The same.
    pub fn open_until(&self, halt: Arc<AtomicBool>) -> anyhow::Result<Conn> {
        let (uri, ca) = self.place()?;
        let mut conn = Conn::open_until(&uri, ca.as_deref(), Duration::from_secs(1), halt)?;
        request_sync(&mut conn).context("CLIENT DURABILITY")?;
        Ok(conn)
    }
}

/// Makes the connection synchronous, because an import takes a reply as proof that a write is
/// durable, and an export must hold only committed data. Redis and earlier releases refuse this.
fn request_sync(conn: &mut Conn) -> anyhow::Result<()> {
    static WARNING: Once = Once::new();

    conn.queue(&[b"CLIENT", b"DURABILITY", b"SYNC"]);
    conn.send()?;

    if matches!(conn.reply()?, Value::Error(text) if text.starts_with("NOPERM")) {
        WARNING.call_once(|| {
            eprintln!(
                "warning: this user may not run CLIENT DURABILITY SYNC; if its mode is async, a \
                 crash can undo the last writes that this command makes or reads"
            );
        });
    }
    Ok(())
}
