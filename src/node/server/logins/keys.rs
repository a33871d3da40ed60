//! Keeps the issuers' signing keys current.
//!
//! Every node fetches them regularly, and soon after a token names an unknown key. The primary also
//! stores them with the service's settings, so that a node which starts during an issuer's outage,
//! or cannot reach the issuer, has them too.
//!
//! Invariants: a failed fetch never removes a key, but every key set that an issuer publishes
//! removes the keys that it lacks. A slow issuer delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use pontoon_engine::region;
use pontoon_login::keys::KeySet;
use pontoon_login::token::{FetchedKeys, Verifier};
use pontoon_login::{KeySource, Rules};

use super::documents::RULES;
use super::{Settings, TOKEN_RULES};
use crate::hooks::ShardMembership;
use crate::{Server, runtime_config};

/// The entry among the settings that holds the keys, as JSON. CONFIG does not offer it.
const STORED: &str = "token-keys";

const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The interval after a failure, and until the keys are stored.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The least time between two rounds, because anyone can send a token with an unknown key.
const ROUND_SPACING: Duration = Duration::from_secs(3);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The characters of an error that [`key_errors`] reports.
const ERROR_LEN_MAX: usize = 1000;

/// Downloads an issuer's keys.
pub(super) type Fetch = fn(KeySource) -> BoxFuture<'static, anyhow::Result<KeySet>>;

#[derive(Default)]
pub(super) struct Keys {
    /// The current rules with their keys.
    pub verifier: ArcSwap<Verifier>,
    state: Mutex<State>,
    wanted: Arc<Notify>,
    rounds_started: AtomicU64,
    rounds_finished: AtomicU64,
}

#[derive(Default)]
struct State {
    rules_text: String,
    rules: Rules,
    stored_text: String,
    stored: BTreeMap<String, KeySet>,
    /// For each source, the keys that this node has fetched or seen stored most recently.
    current: FetchedKeys,
    /// The sources with a fetch under way.
    fetching: BTreeSet<String>,
    /// Why the last fetch from a source has failed.
    errors: BTreeMap<String, String>,
}

impl Keys {
    /// Asks for a round of fetches that starts after now, and returns its number.
    pub(super) fn request_round(&self) -> u64 {
        let round = self.rounds_started.load(Relaxed) + 1;
        self.wanted.notify_one();
        round
    }

    pub(super) fn has_finished(&self, round: u64) -> bool {
        self.rounds_finished.load(Relaxed) >= round
    }

    /// Drops the keys that no rule needs, and puts the others into effect.
    fn publish(&self, state: &mut State) {
        let sources = state.rules.key_sources();
        let is_needed = |name: &str| sources.iter().any(|source| source.name() == name);
        state.current.retain(|name, _| is_needed(name));
        state.errors.retain(|name, _| is_needed(name));

        let verifier = Verifier::new(&state.rules, &state.current);
        self.verifier.store(Arc::new(verifier));
    }
}

pub(super) fn adopt(server: &Server, settings: &Settings) {
    let logins = &server.live.logins;
    let rules_text: String = TOKEN_RULES.read(settings);
    let stored_text = settings.get(STORED).cloned().unwrap_or_default();
    let state = &mut *logins.keys.state.lock();
    if rules_text == state.rules_text && stored_text == state.stored_text {
        return;
    }

    if rules_text != state.rules_text {
        let parsed = RULES.parse(&rules_text);
        state.rules = (*parsed).as_ref().cloned().unwrap_or_default();
        state.rules_text = rules_text;
        logins.keys.request_round();
    }

    let stored: BTreeMap<String, KeySet> = serde_json::from_str(&stored_text).unwrap_or_default();
    let sources = state.rules.key_sources();
    for source in &sources {
        let name = source.name();
        if let Some(keys) = stored_keys(&stored, source, &sources)
            && (stored_keys(&state.stored, source, &sources) != Some(keys)
                || !state.current.contains_key(name))
        {
            state.current.insert(name.into(), Arc::new(keys.clone()));
        }
    }
    state.stored = stored;
    state.stored_text = stored_text;

    logins.keys.publish(state);
    logins.changed.notify_one();
    server.live.policy_version.fetch_add(1, Relaxed);
}

/// The value of the read-only parameter `token-key-errors`: a JSON object that has, for each source
/// of keys, why this node's last fetch has failed, or null. A source without keys or an error is
/// still being fetched, and is left out.
pub(crate) fn key_errors(server: &Server) -> String {
    let state = server.live.logins.keys.state.lock();
    let shortened = |error: &String| String::from_iter(error.chars().take(ERROR_LEN_MAX));
    let names = state.current.keys().chain(state.errors.keys());
    let errors = names.map(|name| (name, state.errors.get(name).map(shortened)));
    serde_json::to_string(&errors.collect::<BTreeMap<_, _>>()).unwrap_or_default()
}

/// The stored keys of a source. Release 0.5.0 stores them under the address alone, for any CA.
fn stored_keys<'a>(
    stored: &'a BTreeMap<String, KeySet>,
    source: &KeySource,
    sources: &[KeySource],
) -> Option<&'a KeySet> {
    let address = source.address();
    let is_taken = || sources.iter().any(|other| other.name() == address);
    let unclaimed = || stored.get(address).filter(|_| !is_taken());
    stored.get(source.name()).or_else(unclaimed)
}

/// Fetches the keys until the server stops.
pub(super) async fn refresh(server: Weak<Server>, fetch: Fetch) {
    while let Some(server) = server.upgrade() {
        let keys = &server.live.logins.keys;
        let round = keys.rounds_started.fetch_add(1, Relaxed) + 1;
        let fetches = start_fetches(&server, fetch);
        let spacing = if fetches.is_empty() {
            Duration::ZERO
        } else {
            ROUND_SPACING
        };

        // A fetch that takes longer continues beside the next rounds.
        let next_round = Instant::now() + spacing;
        let _ = timeout_at(next_round, join_all(fetches)).await;
        let is_finished = keys.state.lock().fetching.is_empty();
        if is_finished {
            keys.rounds_finished.store(round, Relaxed);
        }

        let is_stored = store(&server).await;
        let interval = if is_finished && is_stored && keys.state.lock().errors.is_empty() {
            REFRESH_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        let wanted = keys.wanted.clone();
        drop(server);
        sleep_until(next_round).await;
        let _ = timeout(interval, wanted.notified()).await;
    }
}

/// Starts a fetch from each source that has none under way.
fn start_fetches(server: &Arc<Server>, fetch: Fetch) -> Vec<JoinHandle<()>> {
    let state = &mut *server.live.logins.keys.state.lock();
    let mut sources = state.rules.key_sources();
    sources.retain(|source| state.fetching.insert(source.name().into()));

    let start = |source| tokio::spawn(fetch_one(server.clone(), source, fetch));
    sources.into_iter().map(start).collect()
}

/// Fetches and adopts one source's keys. An error is logged unless it repeats the previous one.
async fn fetch_one(server: Arc<Server>, source: KeySource, fetch: Fetch) {
    let logins = &server.live.logins;
    let name = source.name().to_string();
    let fetched = timeout(FETCH_TIMEOUT, fetch(source)).await;

    let state = &mut *logins.keys.state.lock();
    state.fetching.remove(&name);
    let previous_error = state.errors.remove(&name);
    let error = match fetched.unwrap_or_else(|_| Err(anyhow::anyhow!("timed out"))) {
        Ok(published) => {
            let problem = published.problem();
            let keys = Arc::new(published.replacing(state.current.get(&name).map(Arc::as_ref)));
            if state.current.insert(name.clone(), keys.clone()) != Some(keys) {
                logins.keys.publish(state);
            }
            problem.map(|problem| problem.to_string())
        }
        Err(error) => Some(format!("{error:#}")),
    };

    if let Some(error) = error {
        logins.fetch_errors.fetch_add(1, Relaxed);
        if previous_error.as_ref() != Some(&error) {
            tracing::warn!(source = name, "cannot fetch the keys for tokens: {error}");
        }
        state.errors.insert(name, error);
    }
}

/// Stores the current keys if this node may change the settings. Returns whether they were stored
/// already.
async fn store(server: &Server) -> bool {
    let text = {
        let state = server.live.logins.keys.state.lock();
        let current = state.current.iter().map(|(name, keys)| (name, &**keys));
        if current.clone().eq(&state.stored) {
            return true;
        }
        serde_json::to_string(&current.collect::<BTreeMap<_, _>>()).unwrap_or_default()
    };

    let mut core = server.engine.locked().await;
    if !region::is_standby(&core) && server.holds_rules() {
        runtime_config::store_entry(&mut core, STORED, &text);
    }
    false
}
