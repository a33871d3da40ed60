//! Loads the content of Redis's files into an empty server, in the way that a full sync loads a
//! source's copy.
//!
//! Invariant: nothing expires during the load, so a value that takes several batches stays whole.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};

use pontoon_engine::command::generic;
use pontoon_engine::command::table;
use pontoon_engine::{clock, saves};
use pontoon_keyspace::rdb::file::Key;
use pontoon_resp::{Proto, ReplyBuffer};

use super::full_sync::BatchWriter;
use super::guard::EngineAccess;
use crate::{Server, Session, dispatch};

/// Writes keys, function libraries and index definitions to the engine.
pub struct FileLoader<'a> {
    server: &'a Server,
    writer: BatchWriter<'a>,
    session: Session,
    databases: u32,
    /// The cluster time at which the load started, in Unix milliseconds.
    pub now_ms: u64,
}

/// Calls `read` with a loader, and blocks until all that it has loaded is committed. The server
/// must be the primary, and have neither clients nor a replication source.
///
/// # Errors
/// Fails if `read` fails, or the data does not fit in memory or on the disk.
pub fn load<T>(
    server: &Arc<Server>,
    read: impl FnOnce(&mut FileLoader<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let upstream = server.follow.upstream.borrow().clone();
    let mut access = EngineAccess::new(server.clone(), upstream, Arc::default());
    access.start_attempt();

    let mut core = access.engine()?;
    core.settings.follows = true;
    let mut loader = FileLoader {
        server,
        writer: BatchWriter::new(&access),
        session: super::follower::new_session(&access),
        databases: core.ks.selectable(),
        now_ms: clock::cluster_ms(&core),
    };
    drop(core);

    let result = read(&mut loader)?;
    server.clients.remove(loader.session.client.id);
    loader.writer.finish()?;

    let mut core = access.engine()?;
    core.settings.follows = false;
    saves::reset_changes(&mut core);
    Ok(result)
}

impl FileLoader<'_> {
    /// Creates a key.
    ///
    /// # Errors
    /// Fails if its database does not exist, or the key does not fit.
    pub fn key(&mut self, key: &Key) -> anyhow::Result<()> {
        self.check_database(key.db)?;
        let at = (key.db, &key.key[..]);
        generic::build(at, key.value.view(), key.expire_at, &mut |mutation| {
            self.writer.write(&mutation)
        })?;

        let core = self.writer.core()?;
        generic::used(at, key.idle, key.freq, &mut core.ctx(key.db));
        Ok(())
    }

    /// Runs a command that defines a function library, an index or an alias.
    ///
    /// # Errors
    /// Fails with the command's error.
    pub fn define(&mut self, db: u32, args: &[&[u8]]) -> anyhow::Result<()> {
        self.check_database(db)?;
        let spec = table::resolve(args).ok();
        let spec = spec.filter(|spec| spec.accepts(args.len()));
        let spec = spec.context("invalid definition")?;

        let mut out = ReplyBuffer::new(Proto::Resp2);
        self.session.db = db;
        let core = self.writer.core_with_room()?;
        core.within_budget(|core| {
            dispatch::execute(self.server, core, &mut self.session, spec, args, &mut out)
        });
        match out.as_slice().strip_prefix(b"-") {
            Some(error) => bail!("{}", String::from_utf8_lossy(error).trim()),
            None => Ok(()),
        }
    }

    fn check_database(&self, db: u32) -> anyhow::Result<()> {
        let count = self.databases;
        ensure!(
            db < count,
            "the data uses database {db}, but there are only {count}; raise `databases`"
        );
        Ok(())
    }
}
