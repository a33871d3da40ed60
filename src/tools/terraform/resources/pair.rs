//! Plans, changes and destroys the services of a pair of regions, whichever is the source.
//!
//! The configuration says only how a service has joined its pair, in `standby_of` or
//! `standby_invitation`. The other service declares the users and settings of both.
//!
//! Invariants:
//! - No plan depends on a service's role unless the configuration has changed.
//! - A new `standby_of` or `standby_invitation` replaces only a standby that is following its
//!   source, because any other service may hold the only copy of the data.
//! - A source is detached only by a run that also destroys its standby.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use reqwest::Method;
use serde_json::Value as Json;

use super::protection::Plan;
use super::run::{Run, record_destruction};
use super::{Warning, status};
use crate::api::Api;
use crate::value::{is_known, text};

/// The attributes with which a service joins a pair.
pub(super) const ORIGINS: [&str; 2] = ["standby_of", "standby_invitation"];
/// The attributes that a standby gets from its source.
pub(super) const REPLICATED: [&str; 2] = ["settings", "allow_list"];
/// How long Terraform may take from planning the destruction of a source to that of its standby.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a service's users and settings can be changed.
pub(super) enum Source {
    /// The service is a source, or is not paired.
    Itself,
    /// The ID of its source, which is on the same console.
    Local(String),
    /// The endpoint of its source, which this console does not manage.
    Remote(String),
}

impl Source {
    pub(super) async fn of(api: &Api, id: &str) -> anyhow::Result<Source> {
        let overview = status::overview(api, id).await?.unwrap_or_default();
        Source::from_overview(api, &overview).await
    }

    pub(super) async fn from_overview(api: &Api, overview: &Json) -> anyhow::Result<Source> {
        let own = &overview["standby"];
        if let Some(id) = own["peer_service"].as_str()
            && let Some(peer) = status::overview(api, id).await?
            && !status::is_being_deleted(&peer)
            && is_source_of(&peer["standby"], own)
        {
            return Ok(Source::Local(id.into()));
        }

        Ok(match text(&own["role"]) {
            "standby" => Source::Remote(text(&own["peer"]).into()),
            _ => Source::Itself,
        })
    }

    /// Returns the ID of the service that accepts changes of the users and settings of `id`.
    pub(super) fn writable<'a>(&'a self, id: &'a str) -> anyhow::Result<&'a str> {
        match self {
            Source::Itself => Ok(id),
            Source::Local(source) => Ok(source),
            Source::Remote(endpoint) => bail!(
                "the service {id} is a standby, and gets its users and settings from its source \
                 at {endpoint}, which this console does not manage; make the change there, or \
                 promote {id} first"
            ),
        }
    }

    /// Announces in a plan that `writable` would fail. An error would also hide any drift.
    pub(super) fn warning(&self, id: &str) -> Option<Warning> {
        self.writable(id).err().map(|error| Warning {
            summary: "This change cannot be applied to a standby",
            detail: error.to_string(),
        })
    }
}

/// Whether a service should defer to its peer. An old source that has not seen a forced promotion
/// still reports its old role, but with an earlier generation.
fn is_source_of(peer: &Json, own: &Json) -> bool {
    let is_newer = peer["generation"].as_u64() > own["generation"].as_u64();
    own["role"] == "standby" || (peer["role"] == "source" && is_newer)
}

/// Returns the ID of a service from which the users and settings of the service in `overview` can
/// be read at present. A source is preferred, because its standby may lack the latest change.
pub(super) async fn readable(api: &Api, overview: &Json) -> anyhow::Result<Option<String>> {
    if let Source::Local(id) = Source::from_overview(api, overview).await?
        && let Some(source) = status::overview(api, &id).await?
        && status::is_available(&source)
    {
        return Ok(Some(id));
    }
    Ok(status::is_available(overview).then(|| text(&overview["service"]["id"]).into()))
}

/// Whether an attribute has a value, which may be unknown. A module's variable is often empty.
pub(super) fn is_given(value: &Json) -> bool {
    !value.is_null() && value != ""
}

/// Whether the service was created as a standby, whatever its role is now.
pub(super) fn has_joined(state: &Json) -> bool {
    ORIGINS.iter().any(|name| is_given(&state[name]))
}

/// Warns if a new service joins no pair because its origin is empty, as an empty file would be.
pub(super) fn warn_of_empty_origin(planned: &Json) -> Option<Warning> {
    let name = ORIGINS.into_iter().find(|name| planned[name] == "")?;
    (!has_joined(planned)).then(|| Warning {
        summary: "This service will not be a standby",
        detail: format!("Its {name} is empty, so it is created on its own, and accepts writes."),
    })
}

/// Returns an attribute that a configuration must not have beside the others, and the reason.
pub(super) fn conflict(config: &Json) -> Option<(&'static str, String)> {
    let is_set = |name: &&str| is_known(&config[name]) && is_given(&config[name]);
    if ORIGINS.iter().all(is_set) {
        let reason = "give standby_of or standby_invitation, not both";
        return Some(("standby_invitation", reason.into()));
    }

    let has_entries = |name: &&str| match &config[name] {
        Json::Array(items) => !items.is_empty(),
        Json::Object(map) => !map.is_empty() && is_known(&config[name]),
        _ => false,
    };
    let name = REPLICATED.into_iter().find(has_entries)?;
    let reason = format!("a standby gets its {name} from its source; declare it there");
    ORIGINS.iter().any(is_set).then_some((name, reason))
}

/// Leaves the replicated attributes of a service that has joined a pair as they are, unless the
/// configuration has taken them over. Returns the attributes that require a replacement.
pub(super) fn adjust_plan(prior: &Json, config: &Json, planned: &mut Json) -> Vec<&'static str> {
    if prior.is_null() || planned.is_null() {
        return Vec::new();
    }

    for name in REPLICATED {
        if has_joined(config) || (has_joined(planned) && config[name].is_null()) {
            planned[name] = prior[name].clone();
        }
    }

    // A paired service without an origin was imported, or has become a standby by a promotion.
    let is_described = !has_joined(prior) && !prior["standby_role"].is_null();
    let origins = new_origin(prior, planned).filter(|_| !is_described);
    origins.into_iter().collect()
}

fn new_origin(prior: &Json, next: &Json) -> Option<&'static str> {
    let is_new = |name: &&str| is_given(&next[name]) && next[name] != prior[name];
    ORIGINS.into_iter().find(is_new)
}

/// Checks a change of how a service has joined its pair. Returns whether that replaces it.
pub(super) async fn check_origin(api: &Api, plan: &Plan<'_>) -> anyhow::Result<bool> {
    let Plan { prior, next, .. } = *plan;
    let Some(name) = new_origin(prior, next) else {
        return Ok(false);
    };
    let id = text(&prior["id"]);
    let pair = &status::overview(api, id).await?.unwrap_or_default()["standby"];

    if !has_joined(prior) && !prior["standby_role"].is_null() {
        ensure!(
            name != "standby_of" || next[name] == pair["peer_service"],
            "the service {id} is paired with {}, so standby_of cannot name another service",
            text(&pair["peer"])
        );
        return Ok(false);
    }
    ensure!(
        pair["role"] == "standby" && pair["link_up"] == true,
        "a new {name} would replace the service {id}, which is not following a source, and so may \
         hold the only copy of its data; remove {name} to keep the service, or taint it to \
         discard the data"
    );
    Ok(true)
}

/// Records the planned destruction of a service, and refuses it if that would leave its standby
/// without a source.
pub(super) async fn plan_destruction(api: &Api, state: &Json) -> anyhow::Result<Option<Warning>> {
    let id = text(&state["id"]);
    let overview = status::overview(api, id).await?.unwrap_or_default();
    let pair = &overview["standby"];
    record(state, pair);
    if !has_standby(api, &overview).await? || is_peer_destroyed(&Run::current(), pair) {
        return Ok(None);
    }

    // This service refers to its peer, whose destruction Terraform therefore plans later.
    if has_joined(state) {
        return Ok(Some(Warning {
            summary: "This service is the source of a standby region",
            detail: format!("The service {id} is destroyed only if this plan destroys both."),
        }));
    }

    let deadline = Instant::now() + PLAN_TIMEOUT;
    while !is_peer_destroyed(&Run::current(), pair) {
        ensure!(Instant::now() < deadline, refusal(id, pair));
        api.pause().await?;
    }
    Ok(None)
}

/// Prepares the deletion of a service, which the console refuses while that is a source.
pub(super) async fn release(api: &Api, state: &Json, run: &Run) -> anyhow::Result<()> {
    let id = text(&state["id"]);
    let overview = status::overview(api, id).await?.unwrap_or_default();
    let pair = &overview["standby"];
    // A replacement has no plan of its own for the destruction.
    record(state, pair);

    if overview["deletion_protection"] != true && has_standby(api, &overview).await? {
        ensure!(is_peer_destroyed(run, pair), refusal(id, pair));
        detach(api, id).await?;
    }
    Ok(())
}

/// Ends the pair of a source, or revokes its invitation.
pub(super) async fn detach(api: &Api, id: &str) -> anyhow::Result<()> {
    let request = api.request(Method::POST, &["services", id, "standby", "detach"], None);
    let result = api.send(request).await.map(drop);
    result.with_context(|| format!("cannot detach the service {id} from its standby"))
}

fn is_peer_destroyed(run: &Run, pair: &Json) -> bool {
    let mut names = [&pair["peer_service"], &pair["peer"]].into_iter();
    names.any(|name| is_given(name) && run.destroys(text(name)))
}

/// Whether a service is a source that the console would refuse to delete.
async fn has_standby(api: &Api, overview: &Json) -> anyhow::Result<bool> {
    Ok(overview["standby"]["role"] == "source"
        && !status::is_being_deleted(overview)
        && matches!(Source::from_overview(api, overview).await?, Source::Itself))
}

/// Records a destruction under each name by which other resources know the service.
fn record(state: &Json, pair: &Json) {
    if pair.is_null() && !has_joined(state) {
        return;
    }

    let endpoint = format!("{}:{}", text(&state["host"]), state["port"]);
    let invitation = text(&state["standby_invitation"]);
    for name in [text(&state["id"]), &endpoint, invitation] {
        if !name.is_empty() {
            // In a read-only directory, the source is refused as if its standby were kept.
            let _ = record_destruction(name);
        }
    }
}

fn refusal(id: &str, pair: &Json) -> String {
    let standby = pair["peer_service"].as_str().or(pair["peer"].as_str());
    format!(
        "the service {id} is the source of the standby {}, and cannot be destroyed without it; \
         destroy both in one run, promote the standby, or detach {id} first",
        standby.unwrap_or("on another console")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::value::unknown;

    #[test]
    fn an_old_source_defers_to_a_later_generation() {
        let side = |role, generation| json!({ "role": role, "generation": generation });
        assert!(is_source_of(&side("source", 2), &side("source", 1)));
        assert!(is_source_of(&side("source", 1), &side("standby", 1)));
        assert!(!is_source_of(&side("source", 1), &side("source", 2)));
        assert!(!is_source_of(&side("standby", 2), &side("source", 1)));
    }

    #[test]
    fn only_the_other_service_manages_replicated_settings() {
        let prior = json!({ "standby_of": "s-1", "settings": { "timeout": "5" } });
        let settings_for = |config: Json| {
            let mut planned = json!({ "standby_of": "s-1", "settings": {} });
            assert!(adjust_plan(&prior, &config, &mut planned).is_empty());
            planned["settings"].take()
        };

        assert_eq!(
            settings_for(json!({ "standby_of": "s-1" })),
            prior["settings"]
        );
        assert_eq!(settings_for(json!({})), prior["settings"]);
        assert_eq!(settings_for(json!({ "settings": {} })), json!({}));
    }

    #[test]
    fn only_another_origin_requires_a_replacement() {
        let replacing = |prior: Json, mut next: Json| adjust_plan(&prior, &next.clone(), &mut next);
        let joined = json!({ "standby_of": "s-1", "standby_role": "source" });
        assert!(replacing(joined.clone(), joined.clone()).is_empty());
        assert_eq!(
            replacing(joined, json!({ "standby_of": unknown() })),
            ["standby_of"]
        );

        let imported = json!({ "standby_role": "standby" });
        assert!(replacing(imported, json!({ "standby_invitation": "text" })).is_empty());
        assert!(replacing(json!({}), json!({ "standby_of": "" })).is_empty());
    }

    #[test]
    fn an_empty_origin_is_pointed_out_unless_the_other_is_given() {
        let warns = |planned| warn_of_empty_origin(&planned).is_some();
        assert!(warns(json!({ "standby_invitation": "" })));
        assert!(!warns(
            json!({ "standby_invitation": "", "standby_of": "s-1" })
        ));
        assert!(!warns(json!({})));
    }

    #[test]
    fn a_standby_declares_no_settings() {
        let at_fault = |config| conflict(&config).map(|(name, _)| name);
        let settings = json!({ "timeout": "5" });
        let standby = json!({ "standby_of": "s-1", "settings": settings });
        assert_eq!(at_fault(standby), Some("settings"));
        assert_eq!(
            at_fault(json!({ "standby_of": "", "settings": settings })),
            None
        );
        assert_eq!(
            at_fault(json!({ "standby_of": "s-1", "allow_list": [] })),
            None
        );
    }
}
