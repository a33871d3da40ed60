//! The permissions of a limited user, and their translation to and from ACL rules.
//!
//! Invariants:
//! - Each entry becomes one rule behind a prefix that this module chooses, so no input can set a
//!   password, a flag or a selector.
//! - A category never grants a dangerous command; only the command's own name does.
//! - The service's ACL is the only copy. Rules are read back as permissions only if saving those
//!   permissions would grant the same access.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_common::input;
use pontoon_console_provisioning::Error;

/// The maximum number of entries in one list.
const ENTRIES_MAX: usize = 100;
/// The maximum length of an entry in bytes. Full lists must fit the 64 KiB that the console reads
/// of a line of ACL LIST.
const ENTRY_LEN_MAX: usize = 128;

/// The rules of every limited user. They follow its categories and precede its named commands.
///
/// Existing users are recognized by this sequence, so a change must still accept the old one.
const BASELINE: [&str; 15] = [
    // Drivers send these when they connect, and wrap pipelines in MULTI.
    "+@connection",
    "+@transaction",
    // Key patterns do not limit a command without keys, and FLUSHALL is in `@write`.
    "-@dangerous",
    // All users share scripts and functions. A replaced function runs with its caller's rights.
    "-function|load",
    "-function|restore",
    "-function|delete",
    "-function|flush",
    "-script|flush",
    // Drivers use these to detect readiness, features and topology.
    "+info",
    "+module|list",
    "+cluster|info",
    "+cluster|slots",
    "+cluster|shards",
    "+cluster|nodes",
    "+acl|whoami",
];

/// What a limited user may do. In a change, a list that is omitted keeps its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Permissions {
    /// Glob patterns of the keys to read and write. SCAN still lists the names of all keys.
    keys: Option<Vec<String>>,
    /// Glob patterns of the keys to read only.
    read_keys: Option<Vec<String>>,
    /// Glob patterns of the keys to write only.
    write_keys: Option<Vec<String>>,
    /// Glob patterns of the Pub/Sub channels.
    channels: Option<Vec<String>>,
    /// Allowed commands and categories, such as `get` or `@read`. Defaults to `@all`. A dangerous
    /// command, such as `flushall`, is allowed only by its own name.
    allow: Option<Vec<String>>,
    /// Denied commands and categories. A command's name takes precedence over a category.
    deny: Option<Vec<String>>,
}

/// One of the lists in [`Permissions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum List {
    Keys,
    ReadKeys,
    WriteKeys,
    Channels,
    Allow,
    Deny,
}

impl List {
    pub const ALL: [List; 6] = [
        List::Keys,
        List::ReadKeys,
        List::WriteKeys,
        List::Channels,
        List::Allow,
        List::Deny,
    ];

    /// The name used in the API and in forms.
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub fn has_commands(self) -> bool {
        matches!(self, List::Allow | List::Deny)
    }

    /// Returns the list that an error of this module concerns.
    pub fn at_fault(error: &Error) -> Option<List> {
        let message = error.to_string();
        let (name, _) = message.split_once(": ")?;
        List::ALL.into_iter().find(|list| list.name() == name)
    }

    /// Splits an ACL rule into its list and its entry.
    pub(super) fn of_rule(rule: &str) -> Option<(List, &str)> {
        let mut lists = List::ALL.into_iter();
        lists.find_map(|list| Some((list, rule.strip_prefix(list.prefix())?)))
    }

    pub(crate) fn error(self, reason: &str) -> Error {
        Error::Invalid(format!("{}: {reason}", self.name()))
    }

    fn prefix(self) -> &'static str {
        match self {
            List::Keys => "~",
            List::ReadKeys => "%R~",
            List::WriteKeys => "%W~",
            List::Channels => "&",
            List::Allow => "+",
            List::Deny => "-",
        }
    }

    /// Validates an entry and returns its rule.
    fn rule(self, entry: &str) -> Result<String, Error> {
        if entry.len() > ENTRY_LEN_MAX {
            return Err(self.error(&format!("an entry can have at most {ENTRY_LEN_MAX} bytes")));
        }

        let mut entry = entry.to_string();
        let problem = if self.has_commands() {
            entry.make_ascii_lowercase();
            command_problem(self, &entry)
        } else {
            pattern_problem(&entry)
        };
        match problem {
            Some(problem) => Err(self.error(&format!("{entry:?} {problem}"))),
            None => Ok(format!("{}{entry}", self.prefix())),
        }
    }
}

fn pattern_problem(pattern: &str) -> Option<&'static str> {
    let is_unusable =
        |c: char| c.is_whitespace() || c.is_control() || c == char::REPLACEMENT_CHARACTER;
    if pattern.contains(is_unusable) {
        Some("contains a space or an unprintable character; use ? to match any byte")
    } else if pattern.starts_with(['~', '%', '&']) {
        Some("starts like an ACL rule; give only the pattern, or put \\ before it")
    } else if pattern.replace("\\,", "").contains(',') {
        Some("contains a comma; give each pattern separately, or write \\, to match a comma")
    } else {
        None
    }
}

fn command_problem(list: List, entry: &str) -> Option<&'static str> {
    let name = entry.strip_prefix('@').unwrap_or(entry);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "|._-".contains(c);
    if !name.starts_with(|c: char| c.is_ascii_alphabetic()) || !name.chars().all(is_allowed) {
        return Some("is not a name such as get, script|load or @read");
    }

    match (list, entry) {
        (List::Allow, "@dangerous" | "@admin") => {
            Some("cannot be allowed as a whole; name each command that the user needs")
        }
        (List::Allow, "acl" | "config" | "client") => {
            Some("includes control over other users; name a subcommand, as in client|list")
        }
        (List::Allow, "function" | "script") => {
            Some("includes control over other users' code; name a subcommand, as in script|load")
        }
        (List::Allow, "acl|setuser" | "config|set") => {
            Some("would let the user lift its own limits; use the preset \"all\" instead")
        }
        (List::Deny, "@all") => Some("is not needed, because only allowed commands can run"),
        (List::Deny, "@connection" | "@transaction") => {
            Some("is needed by drivers; deny single commands instead")
        }
        (List::Deny, "auth" | "hello" | "quit" | "reset") => {
            Some("cannot be denied, because it runs without authentication")
        }
        _ => None,
    }
}

impl Permissions {
    /// The permissions that a new limited user starts from.
    pub fn initial() -> Permissions {
        Permissions::from_fn(|list| match list {
            List::Allow => vec!["@all".into()],
            _ => Vec::new(),
        })
    }

    /// Whether both the allowed commands and a list of keys are given.
    pub(super) fn is_self_contained(&self) -> bool {
        let key_lists = [&self.keys, &self.read_keys, &self.write_keys];
        self.allow.is_some() && key_lists.iter().any(|list| list.is_some())
    }

    /// Creates permissions in which every list is given.
    pub fn from_fn(entries: impl Fn(List) -> Vec<String>) -> Permissions {
        Permissions {
            keys: Some(entries(List::Keys)),
            read_keys: Some(entries(List::ReadKeys)),
            write_keys: Some(entries(List::WriteKeys)),
            channels: Some(entries(List::Channels)),
            allow: Some(entries(List::Allow)),
            deny: Some(entries(List::Deny)),
        }
    }

    pub fn entries(&self, list: List) -> &[String] {
        self.given(list).unwrap_or_default()
    }

    fn given(&self, list: List) -> Option<&[String]> {
        match list {
            List::Keys => self.keys.as_deref(),
            List::ReadKeys => self.read_keys.as_deref(),
            List::WriteKeys => self.write_keys.as_deref(),
            List::Channels => self.channels.as_deref(),
            List::Allow => self.allow.as_deref(),
            List::Deny => self.deny.as_deref(),
        }
    }

    /// Takes the omitted lists from `current`.
    pub fn or(&self, current: &Permissions) -> Permissions {
        Permissions::from_fn(|list| self.given(list).unwrap_or(current.entries(list)).to_vec())
    }

    /// Validates the permissions, and returns their rules for a user without keys or channels.
    pub fn rules(&self) -> Result<Vec<String>, Error> {
        let mut rules = self.rules_of(List::Keys)?;
        rules.extend(self.rules_of(List::ReadKeys)?);
        rules.extend(self.rules_of(List::WriteKeys)?);
        rules = collapse(rules, "~*");
        rules.extend(collapse(self.rules_of(List::Channels)?, "&*"));

        let commands = self.command_rules()?;
        if rules.is_empty() && commands.iter().any(|rule| rule == "+@all") {
            return Err(List::Keys.error("give a key pattern or a channel; * matches all"));
        }
        rules.extend(commands);
        Ok(rules)
    }

    fn rules_of(&self, list: List) -> Result<Vec<String>, Error> {
        let entries = self.entries(list);
        if entries.len() > ENTRIES_MAX {
            return Err(list.error(&format!("a list can have at most {ENTRIES_MAX} entries")));
        }

        let entries = entries.iter().map(|entry| input::trim(entry));
        let entries = entries.filter(|entry| !entry.is_empty());
        entries.map(|entry| list.rule(entry)).collect()
    }

    /// Returns the command rules exactly as ACL LIST will show them.
    fn command_rules(&self) -> Result<Vec<String>, Error> {
        let allowed = self.rules_of(List::Allow)?;
        let denied = self.rules_of(List::Deny)?;
        if allowed.is_empty() {
            return Err(List::Allow.error("give a command or a category, such as @read or @all"));
        }
        let mut denied_names = denied.iter().map(|rule| &rule[1..]);
        if let Some(name) = denied_names.find(|name| allowed.contains(&format!("+{name}"))) {
            let reason = format!("{name:?} is also allowed; remove it from one of the lists");
            return Err(List::Deny.error(&reason));
        }

        Ok(arrange(allowed.iter().chain(&denied).map(String::as_str)))
    }

    /// Reads a user's key, channel and command rules. Returns `None` if permissions cannot express
    /// them, as with a selector or another order of commands.
    pub(super) fn from_rules(rules: &[&str]) -> Option<Permissions> {
        let commands_at = rules.iter().position(|rule| rule.starts_with(['+', '-']))?;
        let baseline_at = rules.iter().position(|rule| *rule == BASELINE[0])?;
        let (before, mut after) = rules.split_at(baseline_at);
        // A baseline rule is absent if one of the user's own rules has overridden it.
        for rule in BASELINE {
            after = after.strip_prefix(&[rule]).unwrap_or(after);
        }

        let own = before.iter().chain(after).filter(|rule| **rule != "-@all");
        let own = own.map(|rule| List::of_rule(rule));
        let mut own: Vec<(List, &str)> = own.collect::<Option<_>>()?;
        if own.iter().all(|(list, _)| *list != List::Allow) {
            own.push((List::Allow, "@connection"));
        }
        let permissions = Permissions::from_fn(|list| {
            let entries = own.iter().filter(|(owner, _)| *owner == list);
            entries.map(|(_, entry)| entry.to_string()).collect()
        });

        let is_exact = own
            .iter()
            .all(|(list, entry)| !entry.is_empty() && list.rule(entry).is_ok())
            && permissions.command_rules().ok()? == rules[commands_at..];
        is_exact.then_some(permissions)
    }
}

/// Reduces `rules` to `wildcard` if they contain it, because a node refuses any pattern after it.
fn collapse(rules: Vec<String>, wildcard: &str) -> Vec<String> {
    if rules.iter().any(|rule| rule == wildcard) {
        return vec![wildcard.to_string()];
    }
    rules
}

/// Orders a user's command rules around the baseline. The last matching rule wins, so the order is
/// from general to specific: categories, commands, subcommands.
fn arrange<'a>(own: impl Iterator<Item = &'a str>) -> Vec<String> {
    let (mut categories, mut commands): (Vec<&str>, Vec<&str>) =
        own.partition(|rule| rule.contains('@'));
    categories.sort_by_key(|rule| *rule != "+@all");
    commands.sort_by_key(|rule| rule.contains('|'));

    let mut rules = vec!["-@all"];
    for rule in categories.into_iter().chain(BASELINE).chain(commands) {
        // Like a node, drop the earlier rules for the same command and for its subcommands.
        let name = &rule[1..];
        rules.retain(|old| &old[1..] != name && old[1..].split('|').next() != Some(name));
        rules.push(rule);
    }
    rules.into_iter().map(String::from).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn permissions(lists: serde_json::Value) -> Permissions {
        let given: Permissions = serde_json::from_value(lists).unwrap();
        given.or(&Permissions::initial())
    }

    fn parse(rules: &str) -> Option<Permissions> {
        Permissions::from_rules(&rules.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn rules_are_read_back_as_the_same_permissions() {
        for lists in [
            json!({"keys": ["a:*"], "read_keys": ["B)"], "write_keys": ["c"], "channels": ["*"]}),
            json!({"allow": ["@read", "info", "select|0"], "deny": ["@hash", "select"]}),
            json!({"allow": ["xgroup"], "deny": ["info", "xgroup|destroy"]}),
            json!({"allow": ["@connection"]}),
        ] {
            let given = permissions(lists);
            assert_eq!(parse(&given.rules().unwrap().join(" ")), Some(given));
        }
    }

    #[test]
    fn rules_that_saving_would_change_are_not_recognized() {
        let rules = permissions(json!({"keys": ["a"]}))
            .rules()
            .unwrap()
            .join(" ");
        for extra in ["(~b -@all +get)", "+@write", "+acl|setuser"] {
            assert_eq!(parse(&format!("{rules} {extra}")), None, "{extra}");
        }
        assert_eq!(parse(&rules.replace(" -@dangerous", "")), None);
    }

    #[test]
    fn an_entry_cannot_contain_a_second_rule() {
        for list in List::ALL {
            for entry in ["get nopass", "get\n>password", "get\x0boff", "get\0", "~*"] {
                let error = list.rule(entry).unwrap_err();
                assert_eq!(List::at_fault(&error), Some(list), "{entry:?}");
            }
        }
    }
}
