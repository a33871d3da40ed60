//! Converts between a setting's value and the form controls that edit it.
//!
//! Invariant: controls that are submitted as they were shown yield the same value.

use pontoon_common::input;
use pontoon_console_controller::operations::settings::save::{Reason, Refusal};
use pontoon_console_service_admin::settings::labels::{
    BACKUP_HOUR, MAINTENANCE_DAY, MAINTENANCE_HOUR, RELEASE,
};
use pontoon_console_service_admin::settings::values::{event_letters, quoted};
use pontoon_control::model::Day;
use pontoon_settings::{Kind, Setting, Unit};

use crate::layout::{Fields, capitalized, field};

/// A check box for one letter of `notify-keyspace-events`: the letter, field name and label.
pub(super) type EventBox = (char, &'static str, &'static str);

/// The kinds of channel on which notifications can be published.
pub(super) const CHANNELS: &[EventBox] = &[
    ('K', "notify-keyspace", "A channel per key (keyspace)"),
    ('E', "notify-keyevent", "A channel per event (keyevent)"),
];

/// The classes of events that can be published.
pub(super) const EVENTS: &[EventBox] = &[
    ('x', "notify-expired", "Expired keys"),
    ('e', "notify-evicted", "Evicted keys"),
    ('n', "notify-new", "New keys"),
    ('m', "notify-miss", "Reads of missing keys"),
    ('g', "notify-generic", "Generic commands such as DEL"),
    ('$', "notify-string", "String commands"),
    ('l', "notify-list", "List commands"),
    ('s', "notify-set", "Set commands"),
    ('h', "notify-hash", "Hash commands"),
    ('z', "notify-sorted-set", "Sorted set commands"),
    ('t', "notify-stream", "Stream commands"),
    ('d', "notify-module", "Module commands such as JSON.SET"),
];

const SOFT_SECONDS: &str = "subscriber-soft-seconds";

/// The field names and labels for the class `pubsub` of `client-output-buffer-limit`. The other
/// classes have no effect, and CONFIG SET keeps the ones that a value omits.
pub(super) const BUFFER_LIMITS: [(&str, &str); 3] = [
    ("subscriber-hard-limit", "Hard limit"),
    ("subscriber-soft-limit", "Soft limit"),
    (SOFT_SECONDS, "Seconds above the soft limit"),
];

/// How a setting is edited.
#[derive(Clone, Copy)]
pub(super) enum Control {
    Text,
    List,
    Document,
    Switch,
    Select,
    Events,
    BufferLimits,
}

impl Control {
    pub(super) fn of(name: &str) -> Control {
        if matches!(
            name,
            BACKUP_HOUR | MAINTENANCE_DAY | MAINTENANCE_HOUR | RELEASE
        ) {
            return Control::Select;
        }
        match kind_of(name) {
            Kind::Addresses | Kind::Commands => Control::List,
            Kind::Document(_) => Control::Document,
            Kind::Bool => Control::Switch,
            Kind::Word(_) => Control::Select,
            Kind::Events => Control::Events,
            Kind::OutputLimits => Control::BufferLimits,
            _ => Control::Text,
        }
    }
}

fn kind_of(name: &str) -> Kind {
    Setting::named(name).map_or(Kind::Text, |setting| setting.kind)
}

/// Returns the values that a setting's drop-down list offers, except for releases.
pub(super) fn choices(name: &str) -> Vec<String> {
    match name {
        BACKUP_HOUR | MAINTENANCE_HOUR => (0..24u8).map(|hour| hour.to_string()).collect(),
        MAINTENANCE_DAY => Day::ALL.map(|day| day.name().to_string()).to_vec(),
        _ => Setting::named(name)
            .map_or_else(Vec::new, Setting::choices)
            .iter()
            .map(ToString::to_string)
            .collect(),
    }
}

/// Returns the contents of the controls that show `value`, by field name.
pub(super) fn fill(name: &str, value: &str) -> Fields {
    match Control::of(name) {
        Control::Events => {
            let letters = event_letters(value);
            let check_box =
                |(letter, name, _): &EventBox| (name.to_string(), yes_no(letters.contains(letter)));
            CHANNELS.iter().chain(EVENTS).map(check_box).collect()
        }
        Control::BufferLimits => {
            let names = BUFFER_LIMITS.map(|(name, _)| name.to_string());
            names.into_iter().zip(subscriber_limits(value)).collect()
        }
        _ => Fields::from([(name.to_string(), value.to_string())]),
    }
}

/// Reads a setting's value from its submitted controls, which were filled with `shown`.
pub(super) fn read(name: &str, shown: &str, fields: &Fields) -> Result<String, Vec<Refusal>> {
    match Control::of(name) {
        Control::Switch => Ok(yes_no(is_checked(fields, name))),
        Control::Events => {
            // Start from the old value, to keep letters that only a newer release knows.
            let mut letters = event_letters(shown);
            for (letter, name, _) in CHANNELS.iter().chain(EVENTS) {
                if is_checked(fields, name) {
                    letters.insert(*letter);
                } else {
                    letters.remove(letter);
                }
            }
            Ok(letters.into_iter().collect())
        }
        Control::BufferLimits => read_buffer_limits(fields),
        _ => Ok(fields.get(name).map_or(shown, String::as_str).to_string()),
    }
}

fn read_buffer_limits(fields: &Fields) -> Result<String, Vec<Refusal>> {
    let mut words = vec!["pubsub".to_string()];
    let mut refusals = Vec::new();
    for (name, _) in BUFFER_LIMITS {
        let parsed = match name {
            SOFT_SECONDS => input::seconds(field(fields, name)),
            _ => input::size(field(fields, name), input::BYTE),
        };
        match parsed.map_err(Reason::Invalid) {
            Ok(number) => words.push(number.to_string()),
            Err(reason) => refusals.push(Refusal { name, reason }),
        }
    }

    if refusals.is_empty() {
        Ok(words.join(" "))
    } else {
        Err(refusals)
    }
}

/// Describes a value in the words of its controls.
pub(super) fn describe(name: &str, value: &str) -> String {
    match (name, Control::of(name)) {
        (BACKUP_HOUR, _) if value.is_empty() => "24 hours after the previous one".into(),
        _ if value.is_empty() => "empty".into(),
        (BACKUP_HOUR | MAINTENANCE_HOUR, _) => format!("{value:0>2}:00"),
        (MAINTENANCE_DAY, _) => capitalized(value),
        (_, Control::Document) => quoted(name, value),
        (_, Control::Switch) => if value == "yes" { "on" } else { "off" }.into(),
        (_, Control::Select) => {
            let labels = Setting::named(name).map_or(&[][..], |setting| setting.choice_labels);
            let found = labels.iter().find(|(choice, _)| *choice == value);
            found.map_or(value, |(_, label)| *label).into()
        }
        (_, Control::Events) => {
            let letters = event_letters(value);
            let boxes = CHANNELS.iter().chain(EVENTS);
            let checked = boxes.filter(|(letter, ..)| letters.contains(letter));
            checked
                .map(|(.., label)| *label)
                .collect::<Vec<_>>()
                .join(", ")
        }
        (_, Control::BufferLimits) => {
            let [hard, soft, seconds] = subscriber_limits(value);
            format!("{hard}, or {soft} for {seconds} s")
        }
        (_, Control::Text | Control::List) => match kind_of(name) {
            Kind::Number(_, _, Unit::Milliseconds) => format!("{value} ms"),
            Kind::Number(_, _, Unit::Seconds) => format!("{value} s"),
            Kind::Number(_, _, Unit::Minutes) => format!("{value} min"),
            _ => value.into(),
        },
    }
}

pub(super) fn is_checked(fields: &Fields, name: &str) -> bool {
    input::switch(field(fields, name)).unwrap_or(false)
}

fn yes_no(is_on: bool) -> String {
    if is_on { "yes" } else { "no" }.into()
}

fn subscriber_limits(value: &str) -> [String; 3] {
    let (_, limits) = value.split_once("pubsub").unwrap_or_default();
    let mut words = limits.split_whitespace();
    let mut next = || words.next().unwrap_or_default();
    [exact_size(next()), exact_size(next()), next().into()]
}

/// Shows a number of bytes in MiB, unless that would round it.
fn exact_size(bytes: &str) -> String {
    match bytes.parse::<u64>() {
        Ok(bytes) if bytes > 0 && bytes.is_multiple_of(1 << 20) => format!("{} MiB", bytes >> 20),
        _ => bytes.into(),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_console_service_admin::settings::values;

    use super::*;

    fn round_trip(name: &str, shown: &str, value: &str) -> String {
        read(name, shown, &fill(name, value)).ok().unwrap()
    }

    #[test]
    fn every_setting_has_labeled_controls_that_keep_its_default() {
        for setting in pontoon_settings::SETTINGS {
            let name = setting.name;
            assert!(!setting.label.is_empty(), "{name} has no label");
            assert!(!setting.about.is_empty(), "{name} has no description");
            for choice in choices(name) {
                assert_ne!(describe(name, &choice), choice, "{name} lacks a label");
            }

            let submitted = round_trip(name, setting.default, setting.default);
            assert!(
                values::is_same(setting, &submitted, setting.default),
                "{name}"
            );
        }
    }

    #[test]
    fn every_event_letter_has_a_check_box_and_unknown_ones_are_kept() {
        let name = "notify-keyspace-events";
        for letter in "g$lshzxeKEtmdn".chars().map(String::from) {
            assert_eq!(round_trip(name, "", &letter), letter);
        }
        assert_eq!(round_trip(name, "", "A"), "$deghlstxz");
        assert_eq!(round_trip(name, "AKo", "Ex"), "Eox");
    }

    #[test]
    fn buffer_limits_are_not_rounded() {
        let value = "normal 1 2 3 slave 4 5 6 pubsub 33554432 1048577 60";
        let read = round_trip("client-output-buffer-limit", value, value);
        assert_eq!(read, "pubsub 33554432 1048577 60");
    }
}
