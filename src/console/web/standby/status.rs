//! Shows a service's part in a pair of regions: on its own tab, in its header and in the list.
//!
//! Invariant: nothing here has an input, because live updates replace it.

use maud::{Html, html};

use pontoon_console_controller::standby::{NO_PRIMARY, RESTORED, SUSPENDED, StandbyStatus};
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::pairs::{PairRole, Unreplicated};
use pontoon_control::model::{DesiredState, Role, Service};
use pontoon_control::shards::service_of;

use crate::layout::{bytes, capitalized, csrf_field, link, time};
use crate::parts::Part;
use crate::tabs::Tab;
use crate::user::SessionUser;

/// The live part of the tab, and the value of the parameter `parts` that asks for it.
pub(crate) const CARD: &str = "standby";
/// The same for the lag that the confirmation of a forced promotion shows.
pub(crate) const LOSS: &str = "standby-loss";

/// Renders the live part `name`, if it is one of this module's.
pub(crate) fn live_part(
    caller: &SessionUser,
    service: &Service,
    name: &str,
) -> Result<Option<Part>, Error> {
    let pair = || caller.operations.standby_status(&service.id);
    Ok(match name {
        CARD => Some((CARD, card(caller, service, pair()?.as_ref()))),
        LOSS => Some((LOSS, pair()?.as_ref().map(loss).unwrap_or_default())),
        _ => None,
    })
}

/// The service's part in a pair. Other pages than the pair's own tab do without it after an error.
pub(crate) fn of(caller: &SessionUser, id: &str) -> Option<StandbyStatus> {
    caller.operations.standby_status(id).unwrap_or_default()
}

pub(crate) fn is_standby(caller: &SessionUser, id: &str) -> bool {
    of(caller, id).is_some_and(|pair| pair.role == PairRole::Standby)
}

pub(super) fn is_suspended(pair: &StandbyStatus) -> bool {
    let problem = pair.problem.as_deref();
    problem.is_some_and(|text| text.contains(SUSPENDED))
}

pub(crate) fn role_name(role: PairRole) -> &'static str {
    match role {
        PairRole::Source => "source",
        PairRole::Standby => "standby",
    }
}

/// Renders the notice that every page of a standby has in its header.
pub(crate) fn notice(caller: &SessionUser, id: &str) -> Html {
    html! {
        @if of(caller, id).as_ref().is_some_and(is_suspended) {
            p.notice.warning {
                "This service refuses writes until it reaches its "
                a href=(Tab::Standby.path(service_of(id))) { "standby region" } "."
            }
        } @else if is_standby(caller, id) {
            p.notice {
                "This service is a "
                a href=(Tab::Standby.path(service_of(id))) { "standby region" }
                ". It serves reads, and gets its data, users and server settings from its source."
            }
        }
    }
}

/// Renders the value of the Overview's fact about the pair.
pub(crate) fn summary(id: &str, pair: &StandbyStatus) -> Html {
    html! {
        a href=(Tab::Standby.path(id)) { (capitalized(role_name(pair.role))) }
        " " (link_badge(pair))
    }
}

fn link_badge(pair: &StandbyStatus) -> Html {
    html! {
        @if pair.link_up {
            span.badge.good { "link up" }
        } @else if pair.copy.is_some() || pair.generation == 0 {
            span.badge.warn { "copying" }
        } @else {
            span.badge.bad { "link down" }
        }
    }
}

pub(super) fn card(caller: &SessionUser, service: &Service, pair: Option<&StandbyStatus>) -> Html {
    let may_change =
        caller.operations.may(Role::Operator).is_ok() && service.wanted != DesiredState::Gone;
    let path = Tab::Standby.path(&service.id);
    let Some(pair) = pair else {
        return unpaired(caller, &path, may_change);
    };

    html! {
        section.card {
            h2 { "Standby region" }
            (facts(caller, pair))
            @if let Some(problem) = &pair.problem {
                p.notice.warning role="status" { (capitalized(problem)) }
            }
            @if let Some(warning) = &pair.warning {
                p.notice.warning role="status" { (capitalized(warning)) }
            }
            @if may_change { (actions(&path, pair)) }
        }
        @if let Some(data) = &pair.unreplicated { (unreplicated(&path, data, may_change)) }
    }
}

fn unpaired(caller: &SessionUser, path: &str, may_change: bool) -> Html {
    html! {
        section.card {
            h2 { "No standby region" }
            p {
                "A standby region is a second service, with its own nodes, URI and backups, that "
                "follows this one asynchronously. It serves reads, and you can promote it if this "
                "region is lost."
            }
            @if may_change {
                form.actions method="post" action=(path) {
                    (csrf_field(caller))
                    a.button href=(link(path, &[("action", "create")])) { "Create a standby" }
                    (opener(path, "invite", "Invite another console", false))
                    button.plain name="action" value="revoke" { "Revoke an invitation" }
                }
            }
        }
    }
}

fn facts(caller: &SessionUser, pair: &StandbyStatus) -> Html {
    let (role, other) = match pair.role {
        PairRole::Source if is_suspended(pair) => ("Source: refuses writes", "Standby"),
        PairRole::Source => ("Source: accepts writes", "Standby"),
        PairRole::Standby => ("Standby: refuses writes", "Source"),
    };

    html! {
        dl.facts {
            dt { "Role" } dd { (role) }
            dt { (other) } dd { (peer(caller, pair)) }
            dt { "Link" } dd { (link_badge(pair)) }
            @if let Some(progress) = &pair.copy { dt { "Copy" } dd { (capitalized(progress)) } }
            dt { "Lag" } dd { (lag(pair).unwrap_or("Unknown".into())) }
            @if let Some(at) = &pair.current_at { dt { "Replicated up to" } dd { (moment(at)) } }
            dt { "Generation" } dd { (pair.generation) }
        }
    }
}

fn peer(caller: &SessionUser, pair: &StandbyStatus) -> Html {
    let id = pair.peer_service.as_deref();
    let local = id.and_then(|id| caller.operations.overview(id).ok());

    html! {
        @if let Some(overview) = local {
            a href=(Tab::Standby.path(&overview.service.id)) { (overview.service.name) }
        } @else {
            (pair.peer.as_deref().unwrap_or("Not known yet"))
        }
    }
}

fn lag(pair: &StandbyStatus) -> Option<String> {
    let seconds = pair.lag_seconds?;
    let size = bytes(pair.lag_bytes?);
    // Without the link, the source's log grows unseen.
    let when = if pair.link_up {
        ""
    } else {
        " at the last report"
    };
    Some(format!("{seconds:.1} s, and {size}{when}"))
}

/// Renders an RFC 3339 time in UTC like all other times.
fn moment(stamp: &str) -> Html {
    html! { time datetime=(stamp) { (stamp.replace('T', " ").replace('Z', " UTC")) } }
}

/// Renders what a forced promotion would leave behind at present.
pub(super) fn loss(pair: &StandbyStatus) -> Html {
    html! {
        div.notice.warning {
            @if let Some((seconds, at)) = pair.lag_seconds.zip(pair.current_at.as_ref()) {
                p { strong { "This standby is behind by " (format!("{seconds:.1}")) " s." } }
                p {
                    "It has the source's writes up to " span.nowrap { (moment(at)) } "."
                    @if let Some(size) = pair.lag_bytes {
                        " At the last report it lacked " (bytes(size)) " of the source's log, "
                        "which may have grown since."
                    }
                }
            } @else {
                p { strong { "It is not known how far behind this standby is." } }
            }
            @if pair.link_up {
                p { "The source is reachable, so a planned promotion would lose nothing." }
            } @else if let Some(problem) = &pair.problem {
                p { (capitalized(problem)) }
            }
        }
    }
}

fn actions(path: &str, pair: &StandbyStatus) -> Html {
    let problem = pair.problem.as_deref().unwrap_or_default();
    html! {
        @if pair.generation > 0 {
            @match pair.role {
                PairRole::Standby => div.actions {
                    (opener(path, "promote", "Promote", false))
                    (opener(path, "force", "Promote by force", true))
                    (opener(path, "resync", "Resync", true))
                    @if pair.peer_service.is_none() {
                        (opener(path, "password", "Update the password", false))
                    }
                },
                PairRole::Source => {
                    @if pair.link_up {
                        p.hint { "To swap the roles, promote the standby on its own page." }
                    }
                    div.actions {
                        @if is_suspended(pair) {
                            (opener(path, "force", "Promote by force", true))
                        }
                        @if problem == RESTORED || problem.starts_with(NO_PRIMARY) {
                            (opener(path, "resync", "Resync", true))
                        }
                        (opener(path, "detach", "Detach", true))
                    }
                }
            }
        }
    }
}

fn unreplicated(path: &str, data: &Unreplicated, may_change: bool) -> Html {
    html! {
        section.card {
            h2 { "Unreplicated writes" }
            p {
                "A copy from the other region has replaced this service's data, which may have had "
                "writes that the other region lacks. The replaced data is kept until "
                span.nowrap { (time(data.kept_until_ms)) } "."
            }
            @if may_change {
                div.actions { (opener(path, "fork", "Fork the lost writes", false)) }
            }
        }
    }
}

/// Renders a button that opens the form for `action`.
fn opener(path: &str, action: &str, label: &str, is_dangerous: bool) -> Html {
    // With an ID, a live update never turns a focused link into one for another action.
    html! {
        a.button.plain.danger[is_dangerous] id={ "open-" (action) }
            href=(link(path, &[("action", action)])) { (label) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut_off() -> StandbyStatus {
        StandbyStatus {
            role: PairRole::Standby,
            generation: 1,
            peer: None,
            peer_service: None,
            link_up: false,
            lag_seconds: Some(12.34),
            lag_bytes: Some(1536),
            current_at: Some("2026-12-26T14:03:07Z".into()),
            problem: Some("cannot reach <b>".into()),
            warning: None,
            copy: None,
            unreplicated: None,
        }
    }

    #[test]
    fn a_forced_promotion_shows_what_it_leaves_behind() {
        let shown = loss(&cut_off()).into_string();
        for part in [
            "behind by 12.3 s",
            "lacked 1.5 KiB",
            "2026-12-26 14:03:07 UTC",
            "Cannot reach &lt;b&gt;",
        ] {
            assert!(shown.contains(part), "{shown}");
        }
    }

    #[test]
    fn an_unknown_lag_is_not_shown_as_none() {
        let pair = StandbyStatus {
            lag_seconds: None,
            ..cut_off()
        };
        assert!(loss(&pair).into_string().contains("is not known"));
    }
}
