//! `pontoon service command`: runs a Redis command through the console's prompt.
//!
//! **Invariant**: arguments reach the service byte for byte.

use std::ffi::OsString;

use serde_json::{Value as Json, json};

use pontoon_term::ExitStatus;

use super::lookup::ServiceSelector;
use super::text::str_field;

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Run a Redis command as the default user; exit with 3 on an error or a truncated reply
    ///
    /// Restricted commands are refused, as are commands that block, subscribe, replicate or only
    /// change the connection. The event log records the command's name, but not its arguments.
    #[command(after_help = "\
Examples:
  pontoon service command sessions HGETALL user:1 --dir ./console
  pontoon service command sessions --db 2 --dir ./console -- ZCOUNT top -inf 9")]
    Command {
        #[command(flatten)]
        one: ServiceSelector,
        /// Database number
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        db: u32,
        /// The command and its arguments, or a single argument with the quoting of redis-cli
        #[arg(value_name = "WORD", required = true, allow_negative_numbers = true)]
        words: Vec<OsString>,
    },
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitStatus> {
    let Action::Command { one, db, words } = action;
    let words: Vec<Json> = words.into_iter().map(encode).collect();
    let command = match words.as_slice() {
        [Json::String(line)] => json!(line),
        words => json!(words),
    };

    let service = one.find().await?;
    let request = json!({ "command": command, "db": db });
    let reply = service.post("/data/command", request).await?;
    service.console.print(&reply, str_field(&reply, "text"));

    if reply["is_error"] == true || reply["truncated"] == true {
        return Ok(ExitStatus::No);
    }
    Ok(ExitStatus::Yes)
}

fn encode(word: OsString) -> Json {
    match word.into_string() {
        Ok(text) => json!(text),
        Err(bytes) => json!({ "hex": hex::encode(bytes.as_encoded_bytes()) }),
    }
}
