//! The form fields that select the point to restore or fork. There are four alternatives: a radio
//! button for a state such as the newest full backup, a date and time picker with a time zone, a
//! time as text, or a log index.
//!
//! Invariant: a form with more than one alternative filled in is rejected, so no input is silently
//! ignored.

use std::sync::LazyLock;

use maud::{Html, html};

use pontoon_common::input::{self, Zone};
use pontoon_console_backups::RestoreOption;
use pontoon_console_provisioning::restore_target::{
    PointInTime, RestoreChoice, RestoreTarget, point_in_zone,
};

use crate::forms::{AtField, FieldError, FormState};
use crate::layout::{Fields, field, stamp};

/// The form fields that can specify the restore point. At most one may be filled in.
const ALTERNATIVES: [&str; 4] = ["state", "at", "time", "index"];

/// The named time zones in the drop-down list, besides UTC. `backups.js` adds the browser's own
/// zone. For any other zone, the user can append its name to a time in the text field.
const NAMED_ZONES: [&str; 14] = [
    "America/Los_Angeles",
    "America/Denver",
    "America/Chicago",
    "America/New_York",
    "America/Sao_Paulo",
    "Europe/London",
    "Europe/Berlin",
    "Europe/Helsinki",
    "Asia/Dubai",
    "Asia/Kolkata",
    "Asia/Singapore",
    "Asia/Tokyo",
    "Australia/Sydney",
    "Pacific/Auckland",
];

/// All time zones in the drop-down list. Named zones are included only if the host has tzdata for
/// them; UTC offsets always work.
static ZONES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let named = NAMED_ZONES
        .into_iter()
        .filter(|name| Zone::parse(name).is_ok());
    let hours = (-12..=14_i32).filter(|hours| *hours != 0);
    let offsets = hours.map(|hours| format!("UTC{hours:+03}:00"));
    let names = ["UTC"].into_iter().chain(named).map(String::from);
    names.chain(offsets).collect()
});

/// Returns the `value` attribute of a restore option's radio button. A full backup is identified by
/// its log index, so that a backup taken after the page was loaded is never restored instead.
fn value_of(option: &RestoreOption) -> String {
    match (option.full_backup, option.kept_until_ms) {
        (true, _) => format!("{}@{}", option.timeline, option.index),
        (false, Some(_)) => option.timeline.clone(),
        (false, None) => String::new(),
    }
}

/// Renders the radio buttons for the states that can be restored on every plan.
pub(super) fn states(form: &FormState, options: &[RestoreOption], has_history: bool) -> Html {
    let (latest, earlier): (Vec<_>, Vec<_>) = options
        .iter()
        .partition(|option| value_of(option).is_empty());
    let chosen = form.value("state", "");

    html! {
        fieldset {
            legend { "Use the data of" }
            label.choice {
                input type="radio" name="state" value="" checked[chosen.is_empty()];
                @if has_history { "the time below, or " }
                (latest.first().map_or("the latest state", |option| &option.description))
            }
            @for option in earlier {
                @let value = value_of(option);
                label.choice {
                    input type="radio" name="state" value=(value) checked[chosen == value];
                    (option.description)
                    @if let Some(ms) = option.kept_until_ms { " (kept until " (utc(ms)) ")" }
                }
            }
            (form.error_at("state"))
        }
    }
}

/// Renders the inputs for a restore time or log index, with element IDs that start with `prefix`.
/// Shards have no common log index.
pub(super) fn fields(form: &FormState, prefix: &str, has_history: bool, has_shards: bool) -> Html {
    if !has_history {
        return html! {
            p.hint { "This plan keeps no history, so there is no time to choose." }
            @for name in ["at", "zone", "time", "index"] { (form.error_at(name)) }
        };
    }

    let ids = ["at", "zone", "time", "index", "shift"].map(|name| format!("{prefix}-{name}"));
    let [at, zone, time, index, shift] = &ids;
    let sent = form.value("zone", "UTC");
    let is_listed = ZONES.iter().any(|zone| zone == sent);
    let zones = ZONES.iter().map(String::as_str);
    let zones = zones.chain((!is_listed).then_some(sent));
    let has_options = ["index", "shift-expiry"].map(|name| form.value(name, "")) != ["", ""];

    html! {
        div.fields {
            (form.input(at, "at", "Date and time").kind("datetime-local").attr_step("1"))
            (form.select(zone, "zone", "Time zone", zones.map(|zone| (zone, zone))).value("UTC"))
        }
        (form.input(time, "time", "Or type a time")
            .placeholder("10m ago")
            .hint("Leave both empty for the latest state."))
        details open[has_options] {
            summary { "More options" }
            @if has_shards {
                (form.error_at("index"))
            } @else {
                (form.input(index, "index", "Log index, instead of a time"))
            }
            (form.checkbox(shift, "shift-expiry", "Give keys the TTL that they had at that point"))
        }
    }
}

/// Renders a hidden slider along the recovery window. `backups.js` reveals it, and copies its
/// position into the date and time pickers.
pub(super) fn slider() -> Html {
    html! {
        div #point-slider hidden {
            label for="point-position" { "Choose a point to restore or fork" }
            input #point-position type="range" min="0" max="1000" value="1000";
        }
    }
}

fn filled(fields: &Fields) -> impl Iterator<Item = &'static str> {
    let all = ALTERNATIVES.into_iter();
    all.filter(move |name| !input::trim(field(fields, name)).is_empty())
}

/// Returns the name of the form field that specifies the restore point, or an empty string if none
/// is filled in, which means the latest state.
pub(super) fn field_of(fields: &Fields) -> &'static str {
    filled(fields).next().unwrap_or_default()
}

/// Parses a submitted form into the state to restore or fork.
pub(super) fn choice(fields: &Fields) -> Result<RestoreChoice, FieldError> {
    if let Some(second) = filled(fields).nth(1) {
        let why =
            "fill in only one of a listed state, the date and time, a typed time and an index";
        return Err(why.to_string()).at(second);
    }
    let name = field_of(fields);
    let state = input::trim(field(fields, "state"));
    let (timeline, index) = state.split_once('@').unwrap_or((state, ""));

    let moment = match name {
        "state" if !index.is_empty() => PointInTime::Index(input::number(index).at(name)?),
        "" | "state" => PointInTime::Newest,
        "index" => PointInTime::Index(input::number(field(fields, name)).at(name)?),
        _ => {
            let zone = Zone::parse(field(fields, "zone")).at("zone")?;
            point_in_zone(None, Some(field(fields, name)), &zone).at(name)?
        }
    };

    Ok(RestoreChoice {
        target: RestoreTarget {
            moment,
            shift_expiry: field(fields, "shift-expiry") == "yes",
        },
        full_backup: false,
        timeline: (!timeline.is_empty()).then(|| timeline.into()),
    })
}

/// Returns the name and value of the hidden field that carries `choice` through the confirmation
/// form.
pub(super) fn hidden_field(choice: &RestoreChoice) -> (&'static str, String) {
    match (&choice.timeline, &choice.target.moment) {
        (Some(timeline), PointInTime::Index(index)) => ("state", format!("{timeline}@{index}")),
        (timeline, PointInTime::Newest) => ("state", timeline.clone().unwrap_or_default()),
        (_, PointInTime::Index(index)) => ("index", index.to_string()),
        (_, PointInTime::Time(text, _)) => ("time", text.clone()),
    }
}

/// Formats Unix milliseconds as, for example, `2026-12-26 14:03:07 UTC`.
pub(super) fn utc(ms: u64) -> String {
    format!("{} UTC", stamp(ms.cast_signed()).trim_end_matches('Z'))
}

/// Describes `choice` for a page: as a formatted time if it is a time, and otherwise as
/// `description`.
pub(super) fn text(choice: &RestoreChoice, description: &str) -> String {
    match choice.target.moment {
        PointInTime::Time(_, ms) => utc(ms),
        _ => description.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(sent: &[(&str, &str)]) -> Result<String, &'static str> {
        let owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
        let choice = choice(&sent.iter().map(owned).collect()).map_err(|error| error.0)?;
        Ok(text(&choice, &choice.target.moment.to_string()))
    }

    #[test]
    fn a_point_is_read_in_its_zone_and_an_error_names_its_field() {
        let picked = [
            ("at", "2020-02-03T14:03"),
            ("zone", "UTC+01:00"),
            ("time", " "),
        ];
        assert_eq!(read(&picked).unwrap(), "2020-02-03 13:03:00 UTC");
        assert_eq!(read(&[("time", "now")]).unwrap(), "the latest state");
        assert_eq!(read(&[("state", "c-1@9")]).unwrap(), "log index 9");
        assert_eq!(read(&[("state", "c-1"), ("time", "now")]), Err("time"));
        assert_eq!(read(&[("index", " 7")]).unwrap(), "log index 7");
        assert_eq!(read(&[("time", "soon")]), Err("time"));
        assert_eq!(read(&[("time", "14:03"), ("zone", "Moon")]), Err("zone"));
        assert_eq!(read(&[picked[0], ("index", "7")]), Err("index"));
        assert!(ZONES.iter().all(|zone| Zone::parse(zone).is_ok()));
    }
}
