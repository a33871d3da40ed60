//! Runs commands in an admin session at a service's primary, and converts their replies.

use std::io;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_console_provisioning::{Error, limits};
use pontoon_resp::Value;

/// The suffix of the error reply when ACL SETUSER removes a password that the user does not have.
const PASSWORD_NOT_FOUND: &str =
    "The password you are trying to remove from the user does not exist";

/// Why a command sent to the primary failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("the primary did not respond: {0}")]
    NoResponse(io::Error),
    #[error("{name}: {reason}")]
    InvalidSetting { name: String, reason: String },
    #[error("{PASSWORD_NOT_FOUND}")]
    PasswordNotFound,
    #[error("the service's release does not have the setting {0}; upgrade the service first")]
    Unsupported(String),
    /// A change of users or settings applies, but a shard or the standby region lacks it so far.
    #[error("{0}")]
    Late(String),
    #[error("{0}")]
    Other(String),
}

impl CommandError {
    /// Classifies an error reply. RESP has no codes for these cases, but the texts are Redis's own
    /// and are the same in every release.
    pub(crate) fn from_reply(reply: &str) -> CommandError {
        let setting = reply.strip_prefix("ERR CONFIG SET failed (possibly related to argument '");
        if let Some((name, reason)) = setting.and_then(|rest| rest.split_once("') - ")) {
            return CommandError::InvalidSetting {
                name: name.into(),
                reason: reason.into(),
            };
        }

        let unknown = "ERR Unknown option or number of arguments for CONFIG SET - ";
        if let Some(name) = reply.strip_prefix(unknown) {
            return CommandError::Unsupported(name.trim_matches('\'').into());
        }
        if reply.contains("modifier 'durability=") && reply.ends_with("Syntax error") {
            return CommandError::Unsupported("durability".into());
        }

        if reply.ends_with(PASSWORD_NOT_FOUND) {
            return CommandError::PasswordNotFound;
        }
        let text = reply.strip_prefix("ERR ").unwrap_or(reply);
        if text.starts_with("the change is stored") {
            return CommandError::Late(text.into());
        }
        CommandError::Other(text.into())
    }
}

impl From<CommandError> for Error {
    fn from(error: CommandError) -> Error {
        match error {
            CommandError::NoResponse(_) | CommandError::Late(_) => {
                Error::Conflict(error.to_string())
            }
            _ => Error::Invalid(error.to_string()),
        }
    }
}

/// Runs a command. An error reply is returned as an error.
pub(crate) async fn execute<W: AsRef<[u8]>>(
    session: &mut AdminSession,
    words: &[W],
) -> Result<Value, CommandError> {
    match session.ask(words).await.map_err(CommandError::NoResponse)? {
        Value::Error(reply) => Err(CommandError::from_reply(&reply)),
        reply => Ok(reply),
    }
}

pub(crate) fn no_database(number: u32) -> Error {
    Error::Invalid(format!(
        "database {number} does not exist; use a number below the service's \"databases\" setting"
    ))
}

pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Int(n) => n.to_string(),
        value => {
            let bytes = value.as_bytes().unwrap_or_default();
            let shown = &bytes[..bytes.len().min(limits::BROWSED_LEN * 16)];
            String::from_utf8_lossy(shown).into_owned()
        }
    }
}

pub(crate) fn texts(value: &Value) -> Vec<String> {
    value
        .as_slice()
        .unwrap_or_default()
        .iter()
        .map(text)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_replies_are_shortened_for_users() {
        let message = |reply| match Error::from(CommandError::from_reply(reply)) {
            Error::Invalid(message) => message,
            other => panic!("{other:?}"),
        };
        let reply = "ERR CONFIG SET failed (possibly related to argument 'timeout') - \
                     argument must be between 0 and 9 inclusive";
        let expected = "timeout: argument must be between 0 and 9 inclusive";
        assert_eq!(message(reply), expected);
        assert_eq!(message("ERR no"), "no");
        assert_eq!(message("NOPERM no"), "NOPERM no");
    }

    #[test]
    fn only_a_missing_password_counts_as_already_removed() {
        let is_removed = |reply| {
            matches!(
                CommandError::from_reply(reply),
                CommandError::PasswordNotFound
            )
        };
        assert!(is_removed(
            "ERR Error in ACL SETUSER modifier '!ab': \
             The password you are trying to remove from the user does not exist"
        ));
        assert!(!is_removed("ERR The specified key does not exist"));
        assert!(!is_removed("BUSY Redis is busy running a script."));
    }

    #[test]
    fn a_primary_that_does_not_respond_is_a_conflict() {
        let error = CommandError::NoResponse(io::ErrorKind::TimedOut.into());
        assert!(matches!(Error::from(error), Error::Conflict(_)));
    }
}
