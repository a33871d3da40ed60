//! Chooses the organization of a service that exists, but that the database lacks.
//!
//! Invariant: a service whose organization is known never goes to another one.

use anyhow::anyhow;

use pontoon_common::secret;
use pontoon_console_db::Store;
use pontoon_console_provisioning::names::MAIN;
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::EventLog;
use pontoon_control::model::Organization;

use crate::auth;

/// Returns the organization that has `created` the service, or else Main. Creates it again if the
/// database has lost it. Nobody knows its admin's password then, and only the token file resets it.
pub fn organization<'a>(
    store: &Store,
    events: &EventLog,
    created: Option<&'a str>,
) -> anyhow::Result<&'a str> {
    let id = created.filter(|id| !id.is_empty()).unwrap_or(MAIN);
    if store.organizations()?.iter().any(|org| org.id == id) {
        return Ok(id);
    }

    let org = Organization {
        id: id.into(),
        name: id.into(),
    };
    let hash = auth::hash(&secret::make())?;
    let added = store.add_organization(&org, id, &hash, now_ms())?;
    added.map_err(|why| anyhow!("cannot create the organization {id}: {}", why.0))?;

    let text = format!(
        "the organization {id} has services but was missing from the database, so it was created \
         again without its members; to sign in as its admin, run `pontoon service \
         reset-admin-password {id}` on the console's machine"
    );
    events.note(None, "problem", &text);
    Ok(id)
}
