//! The command-line reference, from the clap definitions.

use clap::{Arg, Command};

use pontoon_config as config;

use super::{Page, escape};

/// A table row: an option or subcommand, and its description.
type Row = [String; 2];

pub(super) fn page() -> Page {
    let mut root = crate::command().disable_help_subcommand(true);
    root.build();
    let mut page = Page::new("Command-line reference");
    page.text("Every command also prints this text with `--help`.");
    section(&mut page, &root, "pontoon", &[]);
    page
}

/// Appends the sections for a command and its subcommands. Omits the options in `listed`, which the
/// parent command's section already shows.
fn section(page: &mut Page, command: &Command, path: &str, listed: &[Row]) {
    page.heading(path.split(' ').count().max(2), path);
    let about = command.get_long_about().or(command.get_about());
    page.text(&escape(&about.map(ToString::to_string).unwrap_or_default()));
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage
        .trim_start_matches("Usage:")
        .lines()
        .map(str::trim)
        .collect();
    page.code("text", &usage.join("\n"));

    let subcommands: Vec<&Command> = command
        .get_subcommands()
        .filter(|sub| !sub.is_hide_set())
        .collect();
    let entry = |sub: &&Command| {
        let name = sub.get_name();
        let anchor = format!("{path} {name}").replace(' ', "-");
        let link = if is_alias(sub) {
            format!("`{name}`")
        } else {
            format!("[`{name}`](#{anchor})")
        };
        [link, escape(&summary(sub))]
    };
    let entries: Vec<Row> = subcommands.iter().map(entry).collect();
    page.table(["Command", "Description"], &entries);

    let mut shared = subcommands.first().map_or(Vec::new(), |sub| options(sub));
    shared.retain(|row| subcommands.iter().all(|sub| options(sub).contains(row)));
    let mut own = options(command);
    own.retain(|row| !listed.contains(row) && !shared.contains(row));
    page.table(["Option", "Description"], &own);
    page.table(["Option of every subcommand", "Description"], &shared);
    if path == "pontoon node" {
        page.text("Every [configuration key](configuration.md) is also a flag.");
    }
    if let Some(examples) = command.get_after_help() {
        page.code("text", &examples.to_string());
    }
    for sub in subcommands.into_iter().filter(|sub| !is_alias(sub)) {
        section(page, sub, &format!("{path} {}", sub.get_name()), &shared);
    }
}

fn summary(command: &Command) -> String {
    let about = command.get_about();
    about.map(ToString::to_string).unwrap_or_default()
}

/// Whether a subcommand is an alias. An alias gets a row in its parent's table, but no section.
fn is_alias(command: &Command) -> bool {
    summary(command).starts_with("Alias for ")
}

fn options(command: &Command) -> Vec<Row> {
    let is_key = |arg: &Arg| {
        command.get_name() == "node" && config::KEYS.iter().any(|key| arg.get_id() == key.name)
    };
    command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && arg.get_id() != "help" && !is_key(arg))
        .map(|arg| [format!("`{arg}`"), describe(arg)])
        .collect()
}

fn describe(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let mut text = escape(&help.map(ToString::to_string).unwrap_or_default());
    if !arg.get_action().takes_values() {
        return text;
    }

    let mut note = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            text += &format!(" [{label}: `{}`]", values.join("`, `"));
        }
    };

    let values = arg.get_possible_values();
    let values = values.iter().filter(|value| !value.is_hide_set());
    note("values", values.map(|v| v.get_name().into()).collect());
    let defaults = arg.get_default_values().iter();
    let defaults = defaults.filter(|value| !value.is_empty());
    note(
        "default",
        defaults.map(|v| v.display().to_string()).collect(),
    );
    let variable = arg.get_env().map(|name| name.display().to_string());
    note("env", Vec::from_iter(variable));
    text
}
