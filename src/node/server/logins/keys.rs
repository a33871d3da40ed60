//! Keeps the issuers' signing keys current.
//!
//! Every node fetches them regularly, and soon after a token names an unknown key. The primary also
//! stores them with the service's settings, so that a node which starts during an issuer's outage,
//! or cannot reach the issuer, has them too.
//!
//! Invariant: a failed fetch never removes a key.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use pontoon_engine::region;
use pontoon_login::keys::KeySet;
use pontoon_login::token::{FetchedKeys, Verifier};
use pontoon_login::{KeySource, Rules};

use super::{Settings, TOKEN_RULES};
use crate::commands::config;
use crate::{Server, shards};

/// The entry among the settings that holds the keys, as JSON. CONFIG does not offer it.
const STORED: &str = "token-keys";

const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The interval after a failure, and until the keys are stored.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// The least time between two rounds, because anyone can send a token with an unknown key.
const ROUND_SPACING: Duration = Duration::from_secs(3);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Downloads an issuer's keys.
pub type Fetch = fn(KeySource) -> BoxFuture<'static, anyhow::Result<KeySet>>;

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
        state.rules = Rules::parse(&rules_text).unwrap_or_default();
        state.rules_text = rules_text;
        logins.keys.request_round();
    }

    let stored: BTreeMap<String, KeySet> = serde_json::from_str(&stored_text).unwrap_or_default();
    for (name, keys) in &stored {
        if state.stored.get(name) != Some(keys) || !state.current.contains_key(name) {
            state.current.insert(name.clone(), Arc::new(keys.clone()));
        }
    }
    state.stored = stored;
    state.stored_text = stored_text;

    logins.keys.publish(state);
    logins.changed.notify_one();
    server.live.policy_version.fetch_add(1, Relaxed);
}

/// Fetches the keys until the server stops.
pub(super) async fn refresh(server: Weak<Server>, fetch: Fetch) {
    let mut errors = BTreeMap::new();
    while let Some(server) = server.upgrade() {
        let keys = &server.live.logins.keys;
        let round = keys.rounds_started.fetch_add(1, Relaxed) + 1;
        let sources = keys.state.lock().rules.key_sources();
        let spacing = if sources.is_empty() {
            Duration::ZERO
        } else {
            ROUND_SPACING
        };

        let fetches = sources
            .iter()
            .map(|source| fetch_one(&server, source, fetch));
        let failed = join_all(fetches).await.into_iter().flatten().collect();
        keys.rounds_finished.store(round, Relaxed);
        report(&mut errors, failed);

        let is_settled = store(&server).await && errors.is_empty();
        let interval = if is_settled {
            REFRESH_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        let wanted = keys.wanted.clone();
        drop(server);
        sleep(spacing).await;
        let _ = timeout(interval, wanted.notified()).await;
    }
}

/// Fetches and adopts one source's keys. Returns the source's name and the error if that fails.
async fn fetch_one(server: &Server, source: &KeySource, fetch: Fetch) -> Option<(String, String)> {
    let logins = &server.live.logins;
    let name = source.name().to_string();
    let fetched = timeout(FETCH_TIMEOUT, fetch(source.clone())).await;
    let keys = match fetched.unwrap_or_else(|_| Err(anyhow::anyhow!("timed out"))) {
        Ok(keys) => Arc::new(keys),
        Err(error) => {
            logins.fetch_errors.fetch_add(1, Relaxed);
            return Some((name, format!("{error:#}")));
        }
    };

    let state = &mut *logins.keys.state.lock();
    if state.current.insert(name, keys.clone()) != Some(keys) {
        logins.keys.publish(state);
    }
    None
}

/// Logs how the errors of a round differ from the `known` ones.
fn report(known: &mut BTreeMap<String, String>, errors: BTreeMap<String, String>) {
    for (source, error) in &errors {
        if known.get(source) != Some(error) {
            tracing::warn!(source, "cannot fetch the keys for tokens: {error}");
        }
    }
    *known = errors;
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
    if !region::is_standby(&core) && shards::holds_rules(server) {
        config::store_entry(&mut core, STORED, &text);
    }
    false
}
