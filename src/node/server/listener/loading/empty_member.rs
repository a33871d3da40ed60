//! Lets an operator inspect and stop a member that has neither data nor a primary.
//!
//! Such a member knows no users but those of its files.

use std::sync::Arc;

use pontoon_engine::command::{Args, CommandError, args};
use pontoon_resp::ReplyBuffer;

use super::{Greeting, Reception};
use crate::{Server, dropin};

impl Reception {
    /// Names the server for as long as it is such a member.
    pub fn set_empty_member(&self, server: Option<Arc<Server>>) {
        *self.empty_member.lock() = server;
    }

    /// Answers SHUTDOWN, LASTSAVE, and a CONFIG GET of the directives that describe the host.
    pub(super) fn answer_as_empty_member(
        &self,
        greeting: &mut Greeting,
        command: &str,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), CommandError> {
        let server = self.empty_member.lock().clone();
        let process = server.as_deref().and_then(dropin::process_of);
        let process = process.ok_or(CommandError::LOADING)?;

        match command {
            "shutdown" => {
                dropin::request_shutdown(process, args)?;
                greeting.is_closing = true;
            }
            "lastsave" => out.int(process.saves().rdb.last_success_s as i64),
            _ => {
                // The values of all other directives are the group's.
                let find = |name: &&[u8]| {
                    let mut parameters = process.parameters.iter();
                    parameters.find(|(own, _)| args::is(name, own))
                };
                let found: Option<Vec<_>> = args[2..].iter().map(find).collect();
                let found = found.ok_or(CommandError::LOADING)?;

                out.map(found.len());
                for (name, value) in found {
                    out.bulk(name.as_bytes());
                    out.bulk(value.as_bytes());
                }
            }
        }
        Ok(())
    }

    /// The fields of INFO's section `pontoon`.
    pub(super) fn empty_member_info(&self) -> Option<String> {
        let node_id = self.empty_member.lock().as_ref()?.view.borrow().node_id;
        Some(format!(
            "node_id:{node_id}\r\nnode_role:loading\r\nprimary_link_status:down\r\nmembers:0\r\n\
             voters:0\r\nlog_last_index:0"
        ))
    }
}
