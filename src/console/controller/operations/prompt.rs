//! The command prompt.
//!
//! Invariants:
//! - Every command of an authorized caller is recorded once, before it is sent, even if refused.
//! - Viewers can read events, so an event has the command's name but nothing that the caller typed.
//! - A viewer's attempt is not an event, or a viewer could push the real records out of the log.

use pontoon_console_db::COMMAND;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::prompt::reply::CommandReply;
use pontoon_console_service_admin::prompt::{CommandInput, PendingCommand, Verdict};

use super::Operations;

impl Operations {
    /// Runs a command in database `db` of the primary. An error reply is not an `Err`.
    pub async fn run_command(
        &self,
        id: &str,
        db: u32,
        input: CommandInput,
    ) -> Result<CommandReply, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        let record = |name: &str, outcome: &str| {
            let text = format!("{name} {outcome} at the prompt (database {db})");
            self.note(Some(id), COMMAND, &text);
        };

        let pending = PendingCommand::identify(&self.console.services, id, input).await;
        let pending = pending.inspect_err(|_| record("command", "refused"))?;
        let name = pending.label().to_string();

        let verdict = pending.check(db).await;
        let is_approved = matches!(verdict, Ok(Verdict::Approved(_)));
        record(&name, if is_approved { "run" } else { "refused" });

        match verdict? {
            Verdict::Approved(command) => command.run().await,
            Verdict::Denied(reply) => Ok(reply),
        }
    }
}
