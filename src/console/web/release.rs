//! Describes a service's release and its scheduled upgrade.

use pontoon_console_controller::Console;
use pontoon_control::model::Service;

use super::layout::capitalized;

/// Returns the name of a release, or its ID if the catalog no longer lists it.
pub(crate) fn release_name<'a>(console: &'a Console, id: &'a str) -> &'a str {
    let release = console.catalog().release(id);
    release.map_or(id, |release| release.name.as_str())
}

/// Describes the service's current release and any scheduled upgrade.
pub(crate) fn upgrade_result(console: &Console, service: &Service) -> String {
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
