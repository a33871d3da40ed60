//! Connects to the service that data is imported into or exported from.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};
use std::time::Duration;

use anyhow::{Context, bail};

use pontoon_psync::{Conn, Uri};
use pontoon_resp::{Value, slot};

/// Makes a session see each shard by itself, also where plain clients see one server.
const CAPA_SHARDS: &[&[u8]] = &[b"CLIENT", b"CAPA", b"SHARDS"];

/// The location of a service. It is resolved again for each connection.
#[derive(Default)]
pub enum Service {
    /// No service was given, which is valid only for a dry run.
    #[default]
    Unspecified,
    /// A URI with credentials, and the CA certificate that verifies the service (PEM).
    Uri { uri: String, ca: Option<PathBuf> },
    /// The directory of a cluster that has been started.
    Directory(PathBuf),
    /// One shard of a service.
    Shard { uri: Uri, ca: Option<PathBuf> },
}

impl Service {
    pub(crate) fn is_given(&self) -> bool {
        !matches!(self, Service::Unspecified)
    }

    pub(crate) fn open(&self) -> anyhow::Result<Conn> {
        self.open_until(Arc::default())
    }

    /// Opens a connection whose reads fail within a second after `halt` is set.
    pub(crate) fn open_until(&self, halt: Arc<AtomicBool>) -> anyhow::Result<Conn> {
        let (uri, ca) = self.endpoint()?;
        let mut conn = Conn::open_until(&uri, ca.as_deref(), Duration::from_secs(1), halt)?;
        request_sync(&mut conn).context("CLIENT DURABILITY")?;
        if matches!(self, Service::Shard { .. }) {
            conn.ask(CAPA_SHARDS).context("CLIENT CAPA")?;
        }
        Ok(conn)
    }

    fn endpoint(&self) -> anyhow::Result<(Uri, Option<PathBuf>)> {
        match self {
            Service::Uri { uri, ca } => Ok((Uri::parse(uri).context("--service")?, ca.clone())),
            Service::Directory(dir) => read_endpoint(dir),
            Service::Shard { uri, ca } => Ok((uri.clone(), ca.clone())),
            Service::Unspecified => {
                bail!("specify the service with --service URI and --ca FILE, or with --dir DIR")
            }
        }
    }

    /// Returns the shards by number, or none if the service has no shards. `conn` is a connection
    /// to this service.
    pub(crate) fn shards(&self, conn: &mut Conn) -> anyhow::Result<Vec<Service>> {
        // While a service shrinks to one shard, the count is already 1.
        let resharding = conn.info("cluster", "cluster_resharding").ok().flatten();
        anyhow::ensure!(
            resharding.as_deref() != Some("1"),
            "slots are being moved between the shards; try again when that has finished"
        );
        let count = shard_count(conn);
        if count == 1 {
            return Ok(Vec::new());
        }

        let (uri, ca) = self.endpoint()?;
        let shard = |range: &Value| {
            let primary = range.as_slice()?.get(2)?.as_slice()?;
            let uri = Uri {
                host: String::from_utf8_lossy(primary.first()?.as_bytes()?).into(),
                port: primary.get(1)?.as_int()?.try_into().ok()?,
                ..uri.clone()
            };
            Some(Service::Shard {
                uri,
                ca: ca.clone(),
            })
        };

        conn.ask(CAPA_SHARDS).context("CLIENT CAPA")?;
        let map = conn.ask(&[b"CLUSTER", b"SLOTS"])?;
        let of_number = |number: u16| {
            let first = i64::from(
                *slot::ranges_of(slot::layout(count), number)
                    .first()?
                    .start(),
            );
            let starts = |range: &&Value| {
                range.as_slice().and_then(<[_]>::first) == Some(&Value::Int(first))
            };
            shard(map.as_slice()?.iter().find(starts)?)
        };
        let shards: Option<Vec<Service>> = (0..count).map(of_number).collect();
        shards.context("the service's reply to CLUSTER SLOTS does not list its shards")
    }
}

/// The number of the service's shards. A user who may not run INFO fails at a later step.
pub(crate) fn shard_count(service: &mut Conn) -> u16 {
    let count = service.info("cluster", "cluster_shards").ok().flatten();
    count.and_then(|count| count.parse().ok()).unwrap_or(1)
}

/// The reason why a service lacks database `db`, from the `error` with which it refused SELECT.
pub(crate) fn missing_database(db: u32, error: &str) -> String {
    let fix = if error.contains("cluster mode") {
        "with shards or `redirect`, there is only database 0"
    } else {
        "raise `databases`"
    };
    format!("the service has no database {db}; {fix}")
}

/// Reads the service's URI and the path of its CA certificate from a cluster directory.
fn read_endpoint(dir: &Path) -> anyhow::Result<(Uri, Option<PathBuf>)> {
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

/// Requests `sync` durability, because an import takes a reply as proof that a write is durable,
/// and an export must hold only committed data. Redis and earlier Pontoon releases lack the
/// command; their error is ignored.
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

/// Selects database `db` at the service. The error suggests a fix.
pub(crate) fn select_database(service: &mut Conn, db: u32) -> anyhow::Result<()> {
    let selected = service.ask(&[b"SELECT", db.to_string().as_bytes()]);
    selected.map(drop).map_err(|error| {
        let reason = missing_database(db, &format!("{error:#}"));
        error.context(reason)
    })
}

/// Makes sure that the service has these databases.
pub(crate) fn check_databases(service: &mut Conn, databases: &BTreeSet<u32>) -> anyhow::Result<()> {
    databases
        .last()
        .map_or(Ok(()), |db| select_database(service, *db))
}
