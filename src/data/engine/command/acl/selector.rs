//! ACL selectors. A selector is one set of permissions on commands, keys and channels, and a
//! request must be allowed entirely by a single selector. Every user has a root selector and may
//! have more.
//!
//! Invariant: parsing the rules that a selector prints yields the same selector.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::table::{self, COUNT, Categories, MODULES, Spec};

use super::databases::Databases;
use super::{Dialect, RuleError, absent, has_spaces, is};

/// A key pattern and its permissions, as a combination of [`READ`] and [`WRITE`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPattern {
    pub access: u8,
    pub pattern: Vec<u8>,
}

pub(super) const READ: u8 = 1;
pub(super) const WRITE: u8 = 2;

const BITMAP_WORDS: usize = COUNT.div_ceil(64);

/// One set of ACL permissions on commands, keys and channels.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selector {
    pub all_keys: bool,
    pub all_channels: bool,
    /// Whether every command is allowed.
    pub all_commands: bool,
    /// Whether the rules start with `+@all`, which also allows commands added in later versions.
    from_all: bool,
    /// A bitmap of the allowed commands, indexed by ID.
    allowed: [u64; BITMAP_WORDS],
    /// Maps the ID of an otherwise denied command to the first arguments with which it is allowed,
    /// as set by a rule such as `+select|0`.
    first_args: BTreeMap<usize, BTreeSet<Vec<u8>>>,
    pub patterns: Vec<KeyPattern>,
    pub channels: Vec<Vec<u8>>,
    pub(super) databases: Databases,
    /// The command rules in order. Each is a flag (true to allow, false to deny) and a lowercase
    /// command name or `@category`.
    rules: Vec<(bool, Vec<u8>)>,
}

impl Selector {
    /// Creates a selector that allows no commands or keys, and either all channels or none.
    pub(crate) fn new(all_channels: bool) -> Selector {
        Selector {
            all_channels,
            ..Selector::default()
        }
    }

    /// Parses the rules between a selector's parentheses.
    pub fn parse(text: &[u8], all_channels: bool) -> Result<Selector, RuleError> {
        Selector::parse_in(Dialect::Service, text, all_channels)
    }

    /// Like [`Selector::parse`], for rules in another dialect.
    pub(crate) fn parse_in(
        dialect: Dialect,
        text: &[u8],
        all_channels: bool,
    ) -> Result<Selector, RuleError> {
        let mut selector = Selector::new(all_channels);
        let rules = text.split(|b| b.is_ascii_whitespace() || *b == 0x0b);
        for rule in rules.filter(|rule| !rule.is_empty()) {
            selector.set_in(dialect, rule)?;
        }
        Ok(selector)
    }

    /// Whether the selector allows every command, key, channel and database.
    pub(crate) fn allows_all(&self) -> bool {
        self.all_commands && self.all_keys && self.all_channels && self.databases == Databases::All
    }

    /// Like [`Selector::set`], for a rule in any dialect.
    pub(super) fn set_in(&mut self, dialect: Dialect, rule: &[u8]) -> Result<(), RuleError> {
        if let Some(databases) = Databases::parse(rule) {
            if dialect == Dialect::Service && databases != Ok(Databases::All) {
                return Err(RuleError::Syntax);
            }
            self.databases = databases?;
            return Ok(());
        }

        let marked = rule
            .strip_prefix(b"?")
            .filter(|_| dialect == Dialect::Stored);
        let rule = marked.unwrap_or(rule);
        let result = self.set(rule);
        let (Err(RuleError::UnknownCommand), [sign, name @ ..]) = (result, rule) else {
            return result;
        };

        let allows = *sign == b'+';
        let text = String::from_utf8_lossy(name).to_ascii_lowercase();
        let is_accepted = match dialect {
            Dialect::Service => false,
            Dialect::Server => absent::is_known(&text) && absent::is_harmless(&text, allows),
            Dialect::File => absent::is_harmless(&text, allows),
            Dialect::Stored => marked.is_some(),
        };
        if !is_accepted {
            return result;
        }
        self.record_rule(name, allows);
        Ok(())
    }

    /// The commands and categories that the rules name, and Pontoon lacks.
    pub fn absent_names(&self) -> impl Iterator<Item = &[u8]> {
        let names = self.rules.iter().map(|(_, name)| &name[..]);
        names.filter(|name| !absent::is_present(name))
    }

    /// Formats the limit on databases as a rule, if there is one.
    pub fn database_rule(&self) -> Option<String> {
        self.databases.rule()
    }

    /// Applies one ACL rule, such as `+get` or `~cache:*`, to the selector.
    pub fn set(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match rule {
            _ if is(rule, "allkeys") || is(rule, "~*") => {
                self.all_keys = true;
                self.patterns.clear();
            }
            _ if is(rule, "resetkeys") => {
                self.all_keys = false;
                self.patterns.clear();
            }
            _ if is(rule, "allchannels") || is(rule, "&*") => {
                self.all_channels = true;
                self.channels.clear();
            }
            _ if is(rule, "resetchannels") => {
                self.all_channels = false;
                self.channels.clear();
            }
            _ if is(rule, "allcommands") || is(rule, "+@all") => self.set_all(true),
            _ if is(rule, "nocommands") || is(rule, "-@all") => self.set_all(false),
            [b'~' | b'%', ..] => self.add_pattern(rule)?,
            [b'&', channel @ ..] => self.add_channel(channel)?,
            [sign @ (b'+' | b'-'), b'@', category @ ..] => {
                let bits = Categories::by_name(category).ok_or(RuleError::UnknownCommand)?;
                let allow = *sign == b'+';
                self.record_rule(&rule[1..], allow);
                for spec in table::all().filter(|s| s.categories.contains(bits)) {
                    self.set_command(spec, allow);
                }
            }
            [b'-', name @ ..] => {
                let spec = table::by_full_name(name).ok_or(RuleError::UnknownCommand)?;
                self.set_command(spec, false);
                self.record_rule(spec.full_name.as_bytes(), false);
            }
            [b'+', name @ ..] => self.allow(name)?,
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    fn set_all(&mut self, allow: bool) {
        self.allowed = [if allow { u64::MAX } else { 0 }; BITMAP_WORDS];
        self.all_commands = allow;
        self.from_all = allow;
        self.rules.clear();
        self.first_args.clear();
    }

    fn add_pattern(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        if self.all_keys {
            return Err(RuleError::PatternAfterAllKeys);
        }

        let (access, pattern) = match rule {
            [b'~', pattern @ ..] => (READ | WRITE, pattern),
            _ => {
                let end = rule
                    .iter()
                    .position(|&b| b == b'~')
                    .ok_or(RuleError::Syntax)?;
                let mut access = 0;
                for letter in &rule[1..end] {
                    let bit = match letter.to_ascii_uppercase() {
                        b'R' => READ,
                        b'W' => WRITE,
                        _ => return Err(RuleError::Syntax),
                    };
                    if access & bit != 0 {
                        return Err(RuleError::Syntax);
                    }
                    access |= bit;
                }
                if access == 0 {
                    return Err(RuleError::Syntax);
                }
                (access, &rule[end + 1..])
            }
        };

        if has_spaces(pattern) {
            return Err(RuleError::Syntax);
        }

        match self.patterns.iter_mut().find(|p| p.pattern == pattern) {
            Some(existing) => existing.access |= access,
            None => self.patterns.push(KeyPattern {
                access,
                pattern: pattern.to_vec(),
            }),
        }
        Ok(())
    }

    fn add_channel(&mut self, channel: &[u8]) -> Result<(), RuleError> {
        if self.all_channels {
            return Err(RuleError::PatternAfterAllChannels);
        }
        if has_spaces(channel) {
            return Err(RuleError::Syntax);
        }
        if !self.channels.iter().any(|c| c == channel) {
            self.channels.push(channel.to_vec());
        }
        Ok(())
    }

    /// Applies a rule of the form `+command`, `+command|subcommand` or `+command|first-argument`.
    fn allow(&mut self, name: &[u8]) -> Result<(), RuleError> {
        let Some(bar) = name.iter().rposition(|&b| b == b'|') else {
            let spec = table::by_name(name).ok_or(RuleError::UnknownCommand)?;
            self.set_command(spec, true);
            self.record_rule(spec.full_name.as_bytes(), true);
            return Ok(());
        };

        let command = &name[..bar];
        let first_arg = &name[bar + 1..];
        let command = table::by_full_name(command).ok_or(RuleError::UnknownCommand)?;
        if command.container.is_some() {
            return Err(RuleError::FirstArgOfSubcommand);
        }
        if first_arg.is_empty() {
            return Err(RuleError::Syntax);
        }

        if command.subcommands().is_empty() {
            let existing = self.first_args.entry(command.id.index()).or_default();
            existing.insert(first_arg.to_ascii_lowercase());
        } else {
            let spec = table::by_full_name(name).ok_or(RuleError::UnknownCommand)?;
            self.set_command(spec, true);
        }
        self.record_rule(name, true);
        Ok(())
    }

    fn set_bit(&mut self, spec: &Spec, allow: bool) {
        let word = spec.id.index() / 64;
        let bit = 1 << (spec.id.index() % 64);
        if allow {
            self.allowed[word] |= bit;
            // `+@all -get +get` is stored as `+@all +get`, which parses with `all_commands` set.
            // Set it here too, so that the selector equals its reparsed form.
            self.all_commands = self.from_all && self.allowed == [u64::MAX; BITMAP_WORDS];
        } else {
            self.allowed[word] &= !bit;
            self.all_commands = false;
        }
    }

    /// Allows or denies a command and all its subcommands.
    fn set_command(&mut self, spec: &Spec, allow: bool) {
        self.set_bit(spec, allow);
        self.first_args.remove(&spec.id.index());
        for sub in spec.subcommands() {
            self.set_bit(sub, allow);
        }
    }

    /// Appends a rule, and removes the earlier rules that it overrides.
    fn record_rule(&mut self, rule: &[u8], allow: bool) {
        let rule = rule.to_ascii_lowercase();
        self.rules.retain(|(_, old)| {
            let within = old.strip_prefix(&rule[..]);
            !within.is_some_and(|rest| matches!(rest, [] | [b'|', ..]))
        });
        self.rules.push((allow, rule));
    }

    /// Whether a command is allowed with these arguments, ignoring key and channel permissions.
    pub(crate) fn permits(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        if self.all_commands || spec.has(table::Flags::NO_AUTH) {
            return true;
        }

        let id = spec.id.index();
        if self.allowed[id / 64] & (1 << (id % 64)) != 0 {
            return true;
        }

        let first = args.get(if spec.container.is_some() { 2 } else { 1 });
        match (first, self.first_args.get(&id)) {
            (Some(first), Some(existing)) => existing.contains(&first.to_ascii_lowercase()),
            _ => false,
        }
    }

    /// Returns the lowest cluster version whose nodes know every command that this selector's ACL
    /// rules name.
    pub fn cluster_version(&self) -> u32 {
        let categories = self.rules.iter().filter_map(|(_, rule)| {
            let category = Categories::by_name(rule.strip_prefix(b"@")?)?;
            let module = MODULES.iter().find(|module| module.category == category)?;
            Some(module.cluster_version)
        });
        let by_category = categories.max().unwrap_or(1);

        let named = self.rules.iter().filter_map(|(_, rule)| {
            // A rule may also be `command|first-argument`, or a category.
            let command = rule.split(|&byte| byte == b'|').next()?;
            table::by_full_name(rule).or_else(|| table::by_name(command))
        });
        named.map(Spec::cluster_version).fold(by_category, u32::max)
    }

    /// Formats the command rules, starting with `+@all` or `-@all`.
    pub fn commands(&self) -> Vec<u8> {
        self.command_rules(false)
    }

    fn command_rules(&self, is_stored: bool) -> Vec<u8> {
        let mut text = if self.from_all { b"+@all" } else { b"-@all" }.to_vec();
        for (allow, rule) in &self.rules {
            text.push(b' ');
            if is_stored && !absent::is_present(rule) {
                text.push(b'?');
            }
            text.push(if *allow { b'+' } else { b'-' });
            text.extend_from_slice(rule);
        }
        text
    }

    /// Formats the key patterns as space-separated rules.
    pub fn keys(&self) -> Vec<u8> {
        if self.all_keys {
            return b"~*".to_vec();
        }
        let texts = self.patterns.iter().map(|p| {
            let prefix: &[u8] = match p.access {
                READ => b"%R~",
                WRITE => b"%W~",
                _ => b"~",
            };
            [prefix, &p.pattern].concat()
        });
        texts.collect::<Vec<_>>().join(&b' ')
    }

    /// Formats the channel patterns as space-separated rules.
    pub fn channel_rules(&self) -> Vec<u8> {
        if self.all_channels {
            return b"&*".to_vec();
        }
        let texts = self.channels.iter().map(|c| [b"&", &c[..]].concat());
        texts.collect::<Vec<_>>().join(&b' ')
    }

    /// Formats the selector as rules. If `exact` is set, they parse back to the same selector.
    /// Otherwise they match Redis's output, which prints both `%RW~*` and `allkeys` as `~*`.
    pub fn describe(&self, exact: bool) -> Vec<u8> {
        let mut text = Vec::new();
        let mut add = |part: &[u8]| {
            if !part.is_empty() {
                text.extend_from_slice(part);
                text.push(b' ');
            }
        };

        let everything = |p: &&KeyPattern| p.access == READ | WRITE && p.pattern == b"*";
        match self.patterns.iter().find(everything) {
            Some(_) if exact => {
                for p in &self.patterns {
                    let prefix: &[u8] = match p.access {
                        READ => b"%R~",
                        WRITE => b"%W~",
                        _ => b"%RW~",
                    };
                    add(&[prefix, &p.pattern].concat());
                }
            }
            _ => add(&self.keys()),
        }

        if !self.all_channels {
            add(b"resetchannels");
        }
        add(&self.channel_rules());
        add(self.database_rule().unwrap_or_default().as_bytes());
        text.extend_from_slice(&self.command_rules(exact));
        text
    }
}
