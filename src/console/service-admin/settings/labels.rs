//! The labels and groups under which the pages, the API and the CLI present settings.
//!
//! Invariant: every server setting is in exactly one group.

use std::sync::LazyLock;

use pontoon_settings::{Kind, SETTINGS, Setting, Unit};

// The settings that the console stores itself, which can be changed without a primary.
pub const SERVICE_NAME: &str = "service-name";
pub const BACKUP_HOUR: &str = "backup-hour";
pub const MAINTENANCE_DAY: &str = "maintenance-day";
pub const MAINTENANCE_HOUR: &str = "maintenance-hour";
pub const RELEASE: &str = "release";

/// Settings that are shown together.
pub struct Group {
    pub title: &'static str,
    /// The name and the label of each setting.
    pub settings: Vec<(&'static str, &'static str)>,
}

/// All groups, in the order of the page.
pub static GROUPS: LazyLock<Vec<Group>> = LazyLock::new(|| {
    let mut groups = vec![Group {
        title: "General",
        settings: vec![
            (SERVICE_NAME, "Name"),
            (BACKUP_HOUR, "Daily full backup (UTC)"),
        ],
    }];

    for &title in pontoon_settings::GROUPS {
        let rows = SETTINGS.iter().filter(|row| row.group == title);
        let settings = rows.map(|row| (row.name, row.label)).collect();
        groups.push(Group { title, settings });
    }

    groups.push(Group {
        title: "Upgrade and maintenance",
        settings: vec![
            (MAINTENANCE_DAY, "Maintenance day"),
            (MAINTENANCE_HOUR, "Maintenance hour (UTC)"),
            (RELEASE, "Release"),
        ],
    });
    groups
});

/// Returns the title of a setting's group, and its label.
pub fn group_and_label(name: &str) -> (&'static str, &str) {
    let found = GROUPS.iter().find_map(|group| {
        let (_, label) = group.settings.iter().find(|(own, _)| *own == name)?;
        Some((group.title, *label))
    });
    found.unwrap_or(("", name))
}

/// Describes a server setting, and how its value is written in the console.
pub fn description(setting: &Setting) -> String {
    let syntax = match setting.kind {
        Kind::Number(min, max, _) if max < i128::from(i32::MAX) => {
            return format!("{}. The range is {min} to {max}", setting.about);
        }
        Kind::Number(_, _, Unit::Milliseconds | Unit::Seconds | Unit::Minutes) => {
            ". A duration such as 5m is accepted too"
        }
        Kind::Addresses | Kind::Commands | Kind::Subcommands => {
            ". Separate the entries with spaces or commas"
        }
        Kind::OutputLimits => ": pubsub HARD_BYTES SOFT_BYTES SOFT_SECONDS",
        _ => "",
    };
    format!("{}{syntax}", setting.about)
}
