//! `pontoon service` subcommands for a service's users and its password.
//!
//! Invariants:
//! - A request has only the fields that were given, because older consoles reject unknown ones.
//! - Only a command that is typed at a terminal asks to confirm, so older scripts keep working.

use std::io::{self, IsTerminal};

use reqwest::Method;
use serde_json::{Map, Value as Json, json};

use pontoon_common::input;
use pontoon_term::ExitStatus;

use super::client::url_encode;
use super::lookup::{Service, ServiceSelector};
use super::text::{format_fields, items, str_field, titled_table};

const DURABILITIES: [&str; 3] = ["sync", "async", "default"];
/// The lists of a limited user's permissions. The API's fields and clap's ids have these names.
const LISTS: [&str; 6] = [
    "keys",
    "read_keys",
    "write_keys",
    "channels",
    "allow",
    "deny",
];

#[derive(Debug, clap::Subcommand)]
pub(super) enum Action {
    /// Rotate the password in the service URI; the old one stays valid for a while
    #[command(
        after_help = "Example:\n  pontoon service password sessions --overlap 1h --dir ./console"
    )]
    Password {
        #[command(flatten)]
        one: ServiceSelector,
        /// How long the old password stays valid, such as 1h, or a number of seconds [default: 1d]
        #[arg(long, value_name = "DURATION", value_parser = input::seconds)]
        overlap: Option<u64>,
        /// Do not ask for confirmation of --overlap 0 on a terminal
        #[arg(long)]
        yes: bool,
    },
    /// List a service's users
    #[command(after_help = "Example:\n  pontoon service users sessions --dir ./console")]
    Users(ServiceSelector),
    /// Create a user and print its password, which is shown only once
    ///
    /// Give a preset, or limit the user by key, command and channel. Key patterns protect values,
    /// not names: SCAN, RANDOMKEY, KEYS and CLIENT TRACKING reveal the names of all keys.
    #[command(after_help = "\
Examples:
  pontoon service add-user sessions --name reports --preset read-only \\
      --dir ./console
  pontoon service add-user sessions --name shop --keys 'cart:*' \\
      --read-keys 'price:*' --allow @read,@write --deny scan --dir ./console")]
    #[command(group(any_access()))]
    #[command(override_usage = "pontoon service add-user [OPTIONS] --name <NAME> <SERVICE>")]
    AddUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name: 1 to 64 letters, digits or the characters @ . _ + -
        #[arg(long)]
        name: String,
        #[command(flatten)]
        user: UserArgs,
    },
    /// Change a user's permissions or durability mode; its password stays the same
    ///
    /// Each flag replaces one list of a limited user, and an empty value clears that list. The
    /// other lists stay the same. A user with a preset starts from the defaults of add-user.
    #[command(after_help = "\
Examples:
  pontoon service change-user sessions --name pages --durability async \\
      --dir ./console
  pontoon service change-user sessions --name shop --channels 'orders.*' \\
      --allow @all --deny='' --dir ./console")]
    #[command(group(any_access().arg("durability")))]
    #[command(override_usage = "pontoon service change-user [OPTIONS] --name <NAME> <SERVICE>")]
    ChangeUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name
        #[arg(long)]
        name: String,
        #[command(flatten)]
        user: UserArgs,
        /// Confirm that custom rules from ACL SETUSER, including selectors, are discarded
        #[arg(long)]
        replace_rules: bool,
    },
    /// Check whether a user may run a command, without running it
    ///
    /// Exits with code 3 if the command would be denied.
    #[command(after_help = "\
Example:
  pontoon service check-user sessions --name shop --command 'GET cart:1' \\
      --dir ./console")]
    CheckUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name
        #[arg(long)]
        name: String,
        /// Command and its arguments, quoted as in redis-cli
        #[arg(long, value_name = "LINE")]
        command: String,
    },
    /// Show a user's permissions, durability mode and ACL rules
    #[command(after_help = "\
Example:
  pontoon service show-user sessions --name shop --dir ./console")]
    ShowUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name
        #[arg(long)]
        name: String,
    },
    /// Delete a user and close its connections
    #[command(after_help = "\
Example:
  pontoon service remove-user sessions --name reports --dir ./console")]
    RemoveUser {
        #[command(flatten)]
        one: ServiceSelector,
        /// User name
        #[arg(long)]
        name: String,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct UserArgs {
    /// Predefined permissions on all keys
    #[arg(long, value_parser = ["all", "no-dangerous", "read-only"], conflicts_with_all = LISTS)]
    preset: Option<String>,
    /// Keys to read and write, such as 'cart:*'; repeat for more
    #[arg(long, value_name = "PATTERN")]
    keys: Vec<String>,
    /// Keys to read only; repeat for more
    #[arg(long, value_name = "PATTERN")]
    read_keys: Vec<String>,
    /// Keys to write only; repeat for more
    #[arg(long, value_name = "PATTERN")]
    write_keys: Vec<String>,
    /// Channels to publish and subscribe to; repeat for more
    #[arg(long, value_name = "PATTERN")]
    channels: Vec<String>,
    /// Allowed commands and categories, such as @read,set; @all for a new user. A dangerous
    /// command, such as flushall, is allowed only by its own name
    #[arg(long, value_name = "COMMANDS", value_delimiter = ',')]
    allow: Vec<String>,
    /// Denied commands and categories, such as scan,@scripting
    #[arg(long, value_name = "COMMANDS", value_delimiter = ',')]
    deny: Vec<String>,
    /// Durability mode of the user's connections; `default` follows the service's setting
    #[arg(long, value_name = "MODE", value_parser = DURABILITIES)]
    durability: Option<String>,
}

/// Requires a preset or at least one list.
fn any_access() -> clap::ArgGroup {
    let group = clap::ArgGroup::new("access").arg("preset").args(LISTS);
    group.required(true).multiple(true)
}

impl UserArgs {
    fn into_request(self) -> Json {
        let lists = [
            self.keys,
            self.read_keys,
            self.write_keys,
            self.channels,
            self.allow,
            self.deny,
        ];
        let given = LISTS
            .into_iter()
            .zip(lists)
            .filter(|(_, entries)| !entries.is_empty());
        let permissions: Map<String, Json> = given
            .map(|(list, entries)| (list.to_string(), json!(entries)))
            .collect();

        let mut request = json!({});
        if !permissions.is_empty() {
            request["permissions"] = Json::Object(permissions);
        }
        if let Some(preset) = self.preset {
            request["preset"] = json!(preset);
        }
        if let Some(durability) = self.durability {
            request["durability"] = json!(durability);
        }
        request
    }
}

pub(super) async fn run(action: Action) -> anyhow::Result<ExitStatus> {
    match action {
        Action::Password { one, overlap, yes } => {
            let service = one.find().await?;
            if overlap == Some(0) && !yes {
                confirm_rotation(&service)?;
            }

            let request = json!({ "overlap_s": overlap });
            let overview = service.post("/password", request).await?;
            let uri = str_field(&overview["connection"], "uri");
            service.console.print(&overview, uri);
        }
        Action::Users(one) => {
            let service = one.find().await?;
            let users = service.get("/users").await?;
            let text = format_fields(&users, &["name", "rules"]);
            service.console.print(&users, &text);
        }
        Action::AddUser { one, name, user } => {
            let service = one.find().await?;
            let mut request = user.into_request();
            request["name"] = json!(name);

            let user = service.post("/users", request).await?;
            service.console.print(&user, str_field(&user, "password"));
        }
        Action::ChangeUser {
            one,
            name,
            user,
            replace_rules,
        } => {
            change(&one.find().await?, &name, user, replace_rules).await?;
        }
        Action::CheckUser { one, name, command } => {
            return check(&one.find().await?, &name, &command).await;
        }
        Action::ShowUser { one, name } => {
            let service = one.find().await?;
            let user = service.get(&user_path(&name)).await?;
            service.console.print(&user, &format_user(&user));
        }
        Action::RemoveUser { one, name } => {
            let service = one.find().await?;
            let response = service
                .send(Method::DELETE, &user_path(&name), None)
                .await?;
            let text = format!("user {name} removed");
            service.console.print(&response, &text);
        }
    }
    Ok(ExitStatus::Yes)
}

fn user_path(name: &str) -> String {
    format!("/users/{}", url_encode(input::trim(name)))
}

fn confirm_rotation(service: &Service) -> anyhow::Result<()> {
    // A script can inherit a terminal, but only an interactive shell gives each command a process
    // group of its own.
    let is_typed = rustix::process::getpgrp() == rustix::process::getpid();
    let has_terminal =
        io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
    if !(is_typed && has_terminal) {
        return Ok(());
    }

    eprintln!("Clients of {service} cannot connect until they have the new password.");
    eprint!("Expire the current password now? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if input::same(&answer, "y") || input::same(&answer, "yes") {
        return Ok(());
    }
    anyhow::bail!("cancelled; the password was not rotated")
}

async fn change(
    service: &Service,
    name: &str,
    args: UserArgs,
    replace_rules: bool,
) -> anyhow::Result<()> {
    let mut request = args.into_request();
    if replace_rules {
        request["replace_rules"] = json!(true);
    }
    let keeps_access = request["preset"].is_null() && request["permissions"].is_null();

    let user = service
        .send(Method::PATCH, &user_path(name), Some(request))
        .await?;
    let text = if keeps_access {
        format!(
            "durability of user {name} set to {}",
            str_field(&user, "durability")
        )
    } else {
        format_user(&user)
    };
    service.console.print(&user, &text);
    Ok(())
}

async fn check(service: &Service, name: &str, command: &str) -> anyhow::Result<ExitStatus> {
    let path = format!("{}/check", user_path(name));
    let verdict = service.post(&path, json!({ "command": command })).await?;
    let (word, status) = match verdict["allowed"].as_bool() {
        Some(true) => ("allowed", ExitStatus::Yes),
        _ => ("denied", ExitStatus::No),
    };

    let mut text = format!("{word}: {}", str_field(&verdict, "reason"));
    if let Some(note) = verdict["note"].as_str() {
        text += &format!("\nnote: {note}");
    }
    service.console.print(&verdict, &text);
    Ok(status)
}

fn format_user(user: &Json) -> String {
    let field = |key: &str| vec![key.to_string(), str_field(user, key).to_string()];
    let mut rows = vec![field("durability"), field("preset")];
    for list in LISTS {
        let entries = items(&user["permissions"][list]).filter_map(Json::as_str);
        rows.push(vec![
            list.replace('_', "-"),
            entries.collect::<Vec<_>>().join(" "),
        ]);
    }
    rows.push(field("rules"));

    let rows = rows.into_iter().filter(|row| !row[1].is_empty());
    titled_table(&["name", str_field(user, "name")], rows)
}
