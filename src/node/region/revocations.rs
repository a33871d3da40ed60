//! Carries the revocations of client certificates from a superseded source to its successor, which
//! may not have received the latest ones before its forced promotion.
//!
//! Invariant: a superseded service asks for no copy until its successor has committed them.

use pontoon_common::background;
use pontoon_engine::EngineState;
use pontoon_engine::region::{self, Role};
use pontoon_keyspace::SystemTables;
use pontoon_keyspace::region::Stage;
use pontoon_keyspace::system::Table;
use pontoon_login::console_cas::CLIENT_CRL;
use pontoon_login::revocation_lists;

use crate::Region;
use crate::primary::Primary;
use crate::wire::Error;

fn stored(core: &EngineState) -> String {
    let settings = core.ks.system.table(Table::Settings);
    let lists = settings.get(CLIENT_CRL.as_bytes());
    lists.map_or_else(String::new, |text| String::from_utf8_lossy(text).into())
}

/// The lists that this service has yet to send to its successor; empty if there are none. The other
/// shards only copy those of shard 0.
pub(crate) fn unsent(region: &Region, core: &EngineState) -> String {
    if region::role(core) != Role::Standby(Stage::Superseded) || region.shards.own() != 0 {
        return String::new();
    }

    let lists = Some(stored(core)).filter(|lists| *lists != *region.sent_revocations.borrow());
    lists.unwrap_or_default()
}

/// Adds the revocations in the other region's `lists`, unless this service is a standby.
pub(crate) async fn receive(
    region: &Region,
    primary: Primary<'_>,
    lists: String,
) -> Result<(), Error> {
    if lists.is_empty() || primary.with(|core| region::is_standby(core)).await? {
        return Ok(());
    }

    let before = primary.commit(|core| stored(core)).await?;
    let current = before.clone();
    let merged = background::blocking(move || {
        let has_new = !revocation_lists::covers(&current, &lists);
        has_new.then(|| revocation_lists::add(&current, &lists))
    });
    let Some(merged) = merged.await.map_err(Error::interrupted)? else {
        return Ok(());
    };
    let next = merged.map_err(|error| {
        Error::refused(format!(
            "the new source cannot add the old source's revocations to {CLIENT_CRL}: {error}"
        ))
    })?;

    let is_stored = primary.commit(|core| {
        if stored(core) == before {
            region.shards.service.store_setting(core, CLIENT_CRL, &next);
        }
        stored(core) == next
    });
    if !is_stored.await? {
        return Err(Error::interrupted("the revocations are being changed"));
    }
    tracing::warn!("added the revocations of client certificates that only the old source had");
    Ok(())
}
