//! The file, variables and flags that a configuration comes from, and which of them set each key.
//!
//! The file is read only once, so it may be a pipe, and line numbers in errors always match the
//! text that was parsed.

use std::path::{Path, PathBuf};

use pontoon_common::input;
use toml::de::DeTable;

use super::keys::{KEYS, Node};
use super::load::{Error, Problem};

/// The inputs of a configuration. It has no `Debug`, because it may contain the password.
pub struct Source {
    file: Option<PathBuf>,
    text: String,
    variables: Vec<(String, String)>,
    flags: Vec<(String, String)>,
}

impl Source {
    /// Reads the configuration file, if there is one. `variables` (from the environment) and
    /// `flags` are pairs of a key's name and its unparsed value.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read(
        file: Option<&Path>,
        variables: &[(String, String)],
        flags: &[(String, String)],
    ) -> Result<Source, Error> {
        let mut source = Source {
            file: file.map(Path::to_owned),
            text: String::new(),
            variables: variables.to_vec(),
            flags: flags.to_vec(),
        };

        if let Some(path) = file {
            source.text = input::read_text(path).map_err(|error| Error {
                source: source.name(),
                problems: vec![Problem::new(
                    "cannot read the file",
                    error.to_string(),
                    "specify a readable TOML file",
                )],
            })?;
        }
        Ok(source)
    }

    /// Builds and validates the configuration.
    ///
    /// # Errors
    /// Fails if the configuration is invalid. The error lists the problems, each with the flag,
    /// environment variable or line that set the key.
    pub fn load(&self) -> Result<Node, Error> {
        self.parse().map_err(|error| self.error(error.problems))
    }

    /// Like [`Source::load`], but problems do not say which flag, variable or line set the key.
    pub(super) fn parse(&self) -> Result<Node, Error> {
        Node::parse(&self.text, &self.variables, &self.flags).map_err(|error| Error {
            source: self.name(),
            ..error
        })
    }

    /// Builds an error from `problems`, adding to each the flag, environment variable or line that
    /// set its key (see [`Source::locate`]).
    pub fn error(&self, problems: Vec<Problem>) -> Error {
        Error {
            source: self.name(),
            problems: problems.into_iter().map(|p| self.locate(p)).collect(),
        }
    }

    /// Prefixes a problem's key with the flag, the variable, or the file and line that set it.
    pub fn locate(&self, problem: Problem) -> Problem {
        let name = &problem.key;
        let set_by = |pairs: &[(String, String)]| {
            let is_set = pairs.iter().any(|(key, _)| key == name);
            KEYS.iter().find(|key| is_set && key.name == name)
        };

        let key = if let Some(key) = set_by(&self.flags) {
            format!("--{}", key.flag())
        } else if let Some(key) = set_by(&self.variables) {
            key.variable()
        } else if let Some(line) = self.line_of(name) {
            format!("{}, line {line}: {name}", self.name())
        } else if name.starts_with("line ") {
            format!("{}, {name}", self.name())
        } else {
            return problem;
        };
        Problem { key, ..problem }
    }

    fn line_of(&self, name: &str) -> Option<usize> {
        let table = DeTable::parse(&self.text).ok()?.into_inner();
        let keys = table.keys().filter(|key| input::same(key.get_ref(), name));
        let offset = keys.map(|key| key.span().start).max()?;
        Some(input::line_at(&self.text, offset))
    }

    fn name(&self) -> String {
        match &self.file {
            Some(path) => path.display().to_string(),
            None => "the configuration".into(),
        }
    }
}
