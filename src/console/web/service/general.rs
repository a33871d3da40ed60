//! The settings that the console keeps for a service: its name, release and maintenance window.
//! Unlike the server's settings, they can be changed while the service is powered off.

use maud::{Markup, html};

use pontoon_control::model::{Day, Service};

use super::Tab;
use crate::Console;
use crate::web::forms::FormState;
use crate::web::layout::{capitalized, csrf_field};
use crate::web::user::SessionUser;

/// Renders the forms for the service's release, maintenance window and name. They are meant only
/// for users who may change the service.
pub(crate) fn general_settings(
    caller: &SessionUser,
    service: &Service,
    state: &FormState,
) -> Markup {
    let console = caller.console();
    let path = Tab::Overview.path(&service.id);
    let rename = state.of("rename");
    let upgrade = state.of("upgrade");
    let window = state.of("window");
    let releases = console.catalog().releases.iter().map(|r| (&r.id, &r.name));
    let release = match service.next_release.as_str() {
        "" => &service.release,
        _ => &service.next_release,
    };
    let times = [("window", "In the maintenance window"), ("now", "Now")];
    let days = Day::ALL.map(|day| (day.name(), capitalized(day.name())));
    let hours = (0..24).map(|hour| (hour, format!("{hour:02}:00")));

    html! {
        section.card {
            h2 { "Upgrade and maintenance" }
            p.hint.intro {
                (upgrade_result(console, service)) " An upgrade restarts one node at a time."
            }
            form.fields method="post" action=(path) {
                (csrf_field(caller))
                (upgrade.select("release", "release", "Release", releases).value(release))
                (upgrade.select("when", "when", "When", times))
                button.plain name="action" value="upgrade" { "Upgrade" }
                (upgrade.error_at(""))
            }
            form.fields method="post" action=(path) {
                (csrf_field(caller))
                (window.select("day", "day", "Maintenance day", days)
                    .value(service.window.day.name()))
                (window.select("hour", "hour", "Maintenance hour (UTC)", hours)
                    .value(service.window.hour))
                button.plain name="action" value="window" { "Save window" }
                (window.error_at(""))
            }
        }
        section.card {
            h2 { "Service name" }
            form.fields method="post" action=(path) {
                (csrf_field(caller))
                (rename.input("rename", "name", "Name").value(&service.name).required()
                    .hint("Renaming does not change the URI or the service ID."))
                button.plain name="action" value="rename" { "Rename" }
                (rename.error_at(""))
            }
        }
    }
}

pub(super) fn release_name<'a>(console: &'a Console, id: &'a str) -> &'a str {
    let release = console.catalog().release(id);
    release.map_or(id, |release| release.name.as_str())
}

/// Describes the service's current release and any scheduled upgrade.
pub(super) fn upgrade_result(console: &Console, service: &Service) -> String {
    let current = release_name(console, &service.release);
    match service.next_release.as_str() {
        "" => format!("The release is set to {current}. No upgrade is scheduled."),
        next => format!(
            "The release is set to {current}. An upgrade to {} is scheduled for {}.",
            release_name(console, next),
            capitalized(&service.window.text())
        ),
    }
}
