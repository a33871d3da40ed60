//! Turns the values that CONFIG SET gives for `tls-client-crl` and `tls-client-crl-remove` into
//! the next stored value of the former. Every change of revocations passes through here.
//!
//! Large lists take too long for the engine's lock, so the command waits until another thread has
//! the result. Invariant: a result depends only on its [`Change`], so it is never outdated.

use std::sync::Arc;

use parking_lot::Mutex;

use pontoon_common::background;
use pontoon_engine::EngineState;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::system::Table;
use pontoon_login::console_cas::CLIENT_CRL;
use pontoon_login::revocation_lists::{self, InvalidChange, REMOVE};
use pontoon_settings::{DOCUMENT_LEN_MAX, Format};

use super::set_error;
use super::table::{self, Parameter};
use crate::logins::documents::{REVOCATIONS, stored_text};

/// A change with fewer bytes is computed under the engine's lock.
const PREPARED_LEN_MIN: usize = 4096;

/// The next value, or the parameter at fault and why.
type Outcome = Arc<Result<String, (&'static str, InvalidChange)>>;

/// The change that another thread has computed last.
static PREPARED: Mutex<Option<(Change, Outcome)>> = Mutex::new(None);

#[derive(PartialEq)]
struct Change {
    current: String,
    removed: String,
    /// `None` if the command does not set `tls-client-crl`, which differs from an empty value.
    added: Option<String>,
}

impl Change {
    /// Returns `None` if `value_of` has neither parameter.
    fn of(core: &EngineState, value_of: impl Fn(&str) -> Option<String>) -> Option<Change> {
        let removed = value_of(REMOVE);
        let added = value_of(CLIENT_CRL);
        removed.as_ref().or(added.as_ref())?;

        let settings = core.ks.system.table(Table::Settings);
        let current = settings.get(CLIENT_CRL.as_bytes());
        let current = current.map(|text| String::from_utf8_lossy(text).into_owned());
        Some(Change {
            current: current.unwrap_or_default(),
            removed: removed.unwrap_or_default(),
            added,
        })
    }

    /// The removal comes first, so that one command can replace a CA's revocations.
    fn compute(&self) -> Outcome {
        let added = self.added.as_deref();
        let rest = revocation_lists::remove_before_adding(&self.current, &self.removed, added);
        Arc::new(rest.map_err(|error| (REMOVE, error)).and_then(|rest| {
            revocation_lists::add(&rest, added.unwrap_or_default())
                .map_err(|error| (CLIENT_CRL, error))
        }))
    }

    fn prepared(&self) -> Option<Outcome> {
        let prepared = PREPARED.lock();
        let (change, outcome) = prepared.as_ref()?;
        (change == self).then(|| outcome.clone())
    }

    fn prepare(self) {
        let outcome = self.compute();
        if let Ok(next) = &*outcome {
            // The node adopts the value under the engine's lock, and then finds it parsed.
            REVOCATIONS.parse(next);
        }
        *PREPARED.lock() = Some((self, outcome));
    }
}

/// Whether `args` is a CONFIG SET with a large change of revocations that has yet to be computed.
/// With `starts`, another thread then computes it.
pub(crate) fn is_pending(core: &EngineState, args: Args<'_>, starts: bool) -> bool {
    let value_of = |name: &str| {
        let mut pairs = args.as_chunks::<2>().0.iter().skip(1);
        let value = pairs.find(|pair| pair[0].eq_ignore_ascii_case(name.as_bytes()))?[1];
        if name == CLIENT_CRL {
            return stored_text(value, Format::RevocationLists).ok();
        }
        (value.len() <= DOCUMENT_LEN_MAX).then(|| String::from_utf8_lossy(value).into_owned())
    };
    let Some(change) = Change::of(core, value_of) else {
        return false;
    };

    let added_len = change.added.as_ref().map_or(0, String::len);
    let len = change.current.len() + change.removed.len() + added_len;
    let is_pending = len >= PREPARED_LEN_MIN && change.prepared().is_none();
    if is_pending && starts {
        tokio::spawn(background::blocking(move || change.prepare()));
    }
    is_pending
}

/// Replaces the two parameters in `changes` with the next value of `tls-client-crl`.
pub(super) fn accumulate(
    core: &EngineState,
    changes: &mut Vec<(&'static Parameter, String)>,
) -> Result<(), CommandError> {
    let value_of = |name: &str| {
        let found = changes.iter().find(|(parameter, _)| parameter.name == name);
        found.map(|(_, value)| value.clone())
    };
    let Some(change) = Change::of(core, value_of) else {
        return Ok(());
    };
    if change.removed.len() > DOCUMENT_LEN_MAX {
        let limit = DOCUMENT_LEN_MAX / 1024;
        let reason = format!("the text is larger than {limit} KiB; send it in several commands");
        return Err(set_error(REMOVE, &reason));
    }

    let outcome = change.prepared().unwrap_or_else(|| change.compute());
    let next = match &*outcome {
        Ok(next) => next.clone(),
        Err((name, error)) => return Err(set_error(name, &error.to_string())),
    };

    changes.retain(|(parameter, _)| ![REMOVE, CLIENT_CRL].contains(&parameter.name));
    changes.extend(table::by_name(CLIENT_CRL.as_bytes()).map(|parameter| (parameter, next)));
    Ok(())
}
