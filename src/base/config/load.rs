//! Builds a validated `Node` from the file, the environment and flags.
//!
//! Flags override variables, which override the file. An error names the key, the problem and the
//! fix. It never quotes the file's text, which may contain the password.

use std::path::Path;

use serde::de::DeserializeOwned;

use pontoon_common::input;
use pontoon_common::suggest::nearest;

use super::keys::{KEYS, Node};
use super::normalize;
use super::source::Source;
use super::types::{Kind, Role, Secret};

/// One error in a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The name of the invalid key, or the location of the error, such as `line 11`.
    pub key: String,
    /// A description of the error.
    pub wrong: String,
    /// How to fix the error.
    pub right: String,
}

impl Problem {
    pub(super) fn new(
        key: impl Into<String>,
        wrong: impl Into<String>,
        right: impl Into<String>,
    ) -> Problem {
        Problem {
            key: key.into(),
            wrong: wrong.into(),
            right: right.into(),
        }
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}; {}", self.key, self.wrong, self.right)
    }
}

/// All the problems of an invalid configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// Where the configuration came from, for the first line of the message.
    pub source: String,
    /// The problems that were found. There is always at least one.
    pub problems: Vec<Problem>,
}

impl std::error::Error for Error {}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is invalid:", self.source)?;
        for p in &self.problems {
            write!(f, "\n  {p}")?;
        }
        Ok(())
    }
}

impl Node {
    /// Reads `file`, overrides it with `variables` and then `flags`, reads the password file, and
    /// validates the result.
    ///
    /// `variables` and `flags` are pairs of a key's name, as written in the file, and its value.
    ///
    /// # Errors
    /// Fails if the file is unreadable or the configuration is invalid. The error lists all
    /// problems found.
    pub fn load(
        file: Option<&Path>,
        variables: &[(String, String)],
        flags: &[(String, String)],
    ) -> Result<Node, Error> {
        Source::read(file, variables, flags)?.parse()
    }

    /// Like [`Node::load`], but takes the text of the file.
    ///
    /// # Errors
    /// Fails if the configuration is invalid. The error lists all problems found.
    pub fn parse(
        text: &str,
        variables: &[(String, String)],
        flags: &[(String, String)],
    ) -> Result<Node, Error> {
        let source = || "the configuration".to_string();
        let table: toml::Table = toml::from_str(text).map_err(|error| Error {
            source: source(),
            problems: vec![syntax_problem(text, &error)],
        })?;

        let mut problems = Vec::new();
        let mut table = normalize::keys(table, &mut problems);
        for (name, value) in variables.iter().chain(flags) {
            table.insert(name.clone(), value.as_str().into());
        }

        let mut node = Node::take_from(&mut table, &mut problems);
        for unknown in table.keys() {
            problems.push(Problem::new(unknown, "unknown key", suggest_key(unknown)));
        }
        if let Some(path) = node.password_file.clone() {
            read_password(&path, &mut node, &mut problems);
        }

        if problems.is_empty() {
            node.check(&mut problems);
        }
        if problems.is_empty() {
            Ok(node)
        } else {
            Err(Error {
                source: source(),
                problems,
            })
        }
    }

    /// Collects the `PONTOON_<KEY>` environment variables, in the form that [`Node::load`] takes.
    #[must_use]
    pub fn variables() -> Vec<(String, String)> {
        KEYS.iter()
            .filter_map(|k| Some((k.name.to_string(), std::env::var(k.variable()).ok()?)))
            .collect()
    }
}

/// Removes the key `name` from `table` and parses it into `field`, or reports a problem.
pub(super) fn take_key<T: DeserializeOwned>(
    table: &mut toml::Table,
    name: &str,
    kind: Kind,
    field: &mut T,
    problems: &mut Vec<Problem>,
) {
    let Some(value) = table.remove(name) else {
        return;
    };
    let value = match normalize::value(name, kind, value) {
        Ok(value) => value,
        Err(problem) => return problems.push(problem),
    };

    let has_right_type = match kind {
        Kind::Text | Kind::Hidden => value.is_str(),
        Kind::Number => value.as_integer().is_some_and(|n| n >= 0),
        Kind::Switch => value.is_bool(),
        Kind::Texts => value
            .as_array()
            .is_some_and(|a| a.iter().all(toml::Value::is_str)),
        Kind::Tables => value
            .as_array()
            .is_some_and(|a| a.iter().all(toml::Value::is_table)),
    };
    if !has_right_type {
        let wrong = match (&value, kind) {
            (_, Kind::Hidden) => "not a string".to_string(),
            (toml::Value::Integer(n), _) => format!("invalid value {n}"),
            (other, _) => format!("invalid type {}", other.type_str()),
        };
        return problems.push(Problem::new(
            name,
            wrong,
            format!("expected {}", kind.wanted()),
        ));
    }

    let text = match (&value, kind) {
        (toml::Value::String(s), Kind::Text) => Some(s.clone()),
        _ => None,
    };
    match value.try_into() {
        Ok(v) => *field = v,
        Err(e) => {
            let message = e.message().trim().to_string();
            let (wrong, right) = match text {
                // Addresses and enumerated values get more helpful messages than serde's.
                Some(s) if name.ends_with("_addr") || name == "insecure_plaintext" => (
                    format!("{s:?} is not an address"),
                    "use an IP address and port such as 127.0.0.1:6379".into(),
                ),
                Some(s) if message.contains("unknown variant") => (
                    format!("{s:?} is not a valid choice"),
                    message
                        .split_once("expected ")
                        .map_or(message.clone(), |(_, r)| format!("expected {r}")),
                ),
                _ => (message, format!("expected {}", kind.wanted())),
            };
            problems.push(Problem::new(name, wrong, right));
        }
    }
}

fn syntax_problem(text: &str, error: &toml::de::Error) -> Problem {
    let line = input::line_at(text, error.span().map_or(0, |span| span.start));
    let is_assignment = text.lines().nth(line - 1).is_some_and(|l| l.contains('='));
    let right = if is_assignment && !error.message().contains("duplicate") {
        "use TOML syntax, with text and units in straight quotes: key = \"value\""
    } else {
        "use TOML syntax: key = value"
    };
    Problem::new(format!("line {line}"), error.message(), right)
}

fn read_password(path: &Path, node: &mut Node, problems: &mut Vec<Problem>) {
    if !node.password.expose().is_empty() {
        return problems.push(Problem::new(
            "password_file",
            "password is also set",
            "set only one of password and password_file",
        ));
    }

    match input::read_password(path) {
        Ok(password) if password.is_empty() && node.role != Role::Witness => {
            let wrong = format!("the first line of {} is empty", path.display());
            problems.push(Problem::new(
                "password_file",
                wrong,
                "write the password there",
            ));
        }
        Ok(password) => node.password = Secret::new(password),
        Err(e) => problems.push(Problem::new(
            "password_file",
            format!("{}: {e}", path.display()),
            "use a file that this user can read, with the password on its first line",
        )),
    }
}

/// The advice for an unknown key, which names a similar key if there is one.
fn suggest_key(name: &str) -> String {
    match nearest(name, KEYS.iter().map(|k| k.name)) {
        Some(key) => format!("did you mean {key}?"),
        None => "`pontoon node --print-config` lists all keys".to_string(),
    }
}
