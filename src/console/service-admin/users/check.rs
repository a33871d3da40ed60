//! Checks whether a user would be allowed to run a command.
//!
//! Invariants:
//! - The command is only ever an argument of ACL DRYRUN, so it does not run.
//! - The primary decides, with the code that checks real requests. The console reads the settings
//!   only to explain a denial.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_console_provisioning::Error;
use pontoon_resp::Value;

use crate::command_line;
use crate::session::{CommandError, execute, text};
use crate::settings::config_value;
use crate::users::Users;

/// A command line with redis-cli's quoting, or an array of the command and its arguments.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected a command line or an array of strings")]
pub enum CheckedCommand {
    Line(String),
    Words(Vec<String>),
}

/// Whether a user may run a command.
#[derive(Debug, Serialize, ToSchema)]
pub struct CommandVerdict {
    /// Whether the user's permissions and the service's settings allow the command.
    pub allowed: bool,
    /// Why the command is allowed or denied.
    pub reason: String,
    /// What an allowed command reveals, or what is checked only when it runs.
    pub note: Option<String>,
}

impl CommandVerdict {
    fn denied(reason: String) -> CommandVerdict {
        CommandVerdict {
            allowed: false,
            reason,
            note: None,
        }
    }
}

impl Users {
    pub async fn check_user_command(
        &self,
        id: &str,
        name: &str,
        command: CheckedCommand,
    ) -> Result<CommandVerdict, Error> {
        let words: Vec<Vec<u8>> = match command {
            CheckedCommand::Line(line) => command_line::split(&line)?,
            CheckedCommand::Words(words) => words.into_iter().map(String::into_bytes).collect(),
        };
        let Some(first) = words.first() else {
            return Err(Error::Invalid("enter a command, such as GET user:1".into()));
        };
        let command = String::from_utf8_lossy(first).to_ascii_lowercase();

        // ACL DRYRUN ignores whether the user can authenticate.
        if self.get(id, name).await?.rules.starts_with("off ") {
            let reason = format!("User {name} is disabled, and cannot connect");
            return Ok(CommandVerdict::denied(reason));
        }

        let mut session = self.services.admin_session(id).await?;
        let reason = match dry_run(&mut session, name, &words).await {
            Ok(None) => {
                return Ok(CommandVerdict {
                    allowed: true,
                    reason: format!("User {name} may run this command"),
                    note: note(&command).map(String::from),
                });
            }
            Ok(Some(denial)) => restriction(&mut session, &command, &words)
                .await?
                .unwrap_or(denial),
            Err(CommandError::Other(reason)) if reason.starts_with("Command '") => {
                "The service has no such command or subcommand".to_string()
            }
            Err(CommandError::Other(reason)) if reason.starts_with("wrong number") => {
                format!("The request has the {reason}")
            }
            Err(error) => return Err(error.into()),
        };
        Ok(CommandVerdict::denied(reason))
    }
}

/// Returns the primary's reason for denying the command, or `None` if the command is allowed.
async fn dry_run(
    session: &mut AdminSession,
    user: &str,
    command: &[Vec<u8>],
) -> Result<Option<String>, CommandError> {
    let mut words = vec!["ACL".as_bytes(), "DRYRUN".as_bytes(), user.as_bytes()];
    words.extend(command.iter().map(Vec::as_slice));
    Ok(match execute(session, &words).await? {
        Value::Simple(_) => None,
        denial => Some(text(&denial)),
    })
}

/// Names the setting that denies a command to all users, if one does. A node words such a denial
/// as if the user's own permissions had caused it.
async fn restriction(
    session: &mut AdminSession,
    command: &str,
    words: &[Vec<u8>],
) -> Result<Option<String>, Error> {
    // The restricted list has exceptions. If the default user may run the command, no setting
    // denies it.
    if dry_run(session, "default", words).await?.is_none() {
        return Ok(None);
    }

    let switch = match command {
        "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "script" => Some("lua-scripting"),
        "fcall" | "fcall_ro" | "function" => Some("functions"),
        _ => None,
    };
    if let Some(switch) = switch
        && config_value(session, switch).await? == "no"
    {
        return Ok(Some(format!(
            "No user may run this command while the setting {switch} is off"
        )));
    }

    // Restricting SLOWLOG also restricts COMMANDLOG.
    let is_command = |name: &str| name == command || (name, command) == ("slowlog", "commandlog");
    let restricted = config_value(session, "restricted-commands").await?;
    let mut listed = restricted
        .split(' ')
        .filter_map(|entry| entry.split('|').next());
    let reason = "No user may run this command while the setting restricted-commands lists it";
    Ok(listed.any(is_command).then(|| reason.to_string()))
}

/// Explains a command that reaches keys other than those in its arguments.
fn note(command: &str) -> Option<&'static str> {
    Some(match command {
        "scan" | "keys" | "randomkey" => {
            "This command returns the names of keys outside the user's patterns too"
        }
        "flushall" | "flushdb" | "swapdb" => {
            "This command affects keys outside the user's patterns too"
        }
        "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro" => {
            "Each command in the script is checked when the script runs"
        }
        "sort" | "sort_ro" => "Patterns in BY and GET also need read access to all keys",
        _ if command.starts_with("ft.") => {
            "The user also needs access to every key under the index's prefixes"
        }
        _ => return None,
    })
}
