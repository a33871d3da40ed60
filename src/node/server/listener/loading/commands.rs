//! The replies of a drop-in server that is loading. Any command not answered here gets LOADING.

use pontoon_engine::command::acl::{self, User};
use pontoon_engine::command::args::{self, is};
use pontoon_engine::command::table::{self, Flags, Properties, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_login::token;
use pontoon_resp::ReplyBuffer;

use super::{Greeting, Reception};
use crate::commands::client::check_name;
use crate::commands::connection::{HELLO_NEEDS_LOGIN, NO_PASSWORD, WRONG_PASS, parse_hello};
use crate::dispatch::renames::Meaning;
use crate::dispatch::{NO_AUTH, renames};

/// The default of `databases`.
const DATABASES: i64 = 16;

impl Reception {
    /// Answers one request.
    pub(super) fn answer(
        &self,
        greeting: &mut Greeting,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), CommandError> {
        // A web page can make a browser send an HTTP request whose body contains commands.
        if is(args[0], "post") || is(args[0], "host:") {
            greeting.is_closing = true;
            return Ok(());
        }

        let meaning = self.terms.renames.meaning_of(args[0]);
        let mut renamed = Vec::new();
        let args = meaning.translate(args, &mut renamed);
        let spec = table::resolve(args).map_err(|unknown| {
            CommandError::text(String::from_utf8_lossy(&unknown.message(args)).into_owned())
        })?;
        let command = spec.container.map_or(spec, |id| id.spec()).name();

        let disabled = &self.terms.disabled;
        let is_disabled = [command, spec.full_name].map(|name| disabled.contains(name));
        if meaning == Meaning::Hidden || is_disabled != [false; 2] {
            return Err(renames::unknown_command(args));
        }
        self.authorize(greeting, spec, args)?;

        if spec.has_property(Properties::SUBSCRIBES) && !greeting.is_in_transaction {
            greeting.is_subscribing = true;
            return Ok(());
        }

        match (command, spec.name()) {
            ("hello", _) => return self.hello(greeting, args, out),
            ("info", _) => {
                out.verbatim(*b"txt", self.info(&args[1..]).as_bytes());
                return Ok(());
            }
            ("shutdown" | "lastsave", _) | ("config", "get") if !greeting.is_in_transaction => {
                return self.answer_as_empty_member(greeting, command, args, out);
            }
            ("auth", _) => self.auth(greeting, args)?,
            ("select", _) => greeting.db = self.database(args[1])?,
            ("client", "setname") => greeting.name = name_of(args[2])?,
            ("client", "setinfo") if is(args[2], "lib-name") => {
                greeting.library_name = name_of(args[3])?;
            }
            ("client", "setinfo") if is(args[2], "lib-ver") => {
                greeting.library_version = name_of(args[3])?;
            }
            ("quit", _) => greeting.is_closing = true,
            ("multi" | "exec" | "discard", _) => {
                greeting.is_in_transaction = command == "multi";
                return Err(CommandError::LOADING);
            }
            _ => return Err(CommandError::LOADING),
        }
        out.ok();
        Ok(())
    }

    fn user(&self, name: &[u8]) -> Option<&User> {
        self.users.get(name)
    }

    fn authorize(
        &self,
        greeting: &Greeting,
        spec: &Spec,
        args: Args<'_>,
    ) -> Result<(), CommandError> {
        if !spec.accepts(args.len()) {
            return Err(CommandError::text(table::wrong_arity(spec)));
        }
        if spec.has(Flags::NO_AUTH) {
            return Ok(());
        }

        let user = greeting.user.as_ref().and_then(|name| self.user(name));
        let user = user.ok_or(NO_AUTH)?;
        acl::check_request(user, spec, args, greeting.db).map_err(|denied| {
            let message = acl::denial_message(denied, &user.name, spec);
            CommandError::text(format!("NOPERM {message}"))
        })
    }

    fn log_in(
        &self,
        greeting: &mut Greeting,
        name: &[u8],
        password: &[u8],
    ) -> Result<(), CommandError> {
        if self.user(name).is_some_and(|user| user.admits(password)) {
            greeting.user = Some(name.into());
            greeting.password = Some(password.into());
            return Ok(());
        }

        // Most clients give up after WRONGPASS, although these credentials may yet prove valid.
        if self.terms.is_member || token::is_token(password) {
            return Err(CommandError::LOADING);
        }
        Err(WRONG_PASS)
    }

    fn auth(&self, greeting: &mut Greeting, args: Args<'_>) -> Result<(), CommandError> {
        let has_no_password = self.user(b"default").is_some_and(|user| user.no_password);
        match *args {
            [_, _] if has_no_password && self.terms.is_member => Err(CommandError::LOADING),
            [_, _] if has_no_password => Err(NO_PASSWORD),
            [_, password] => self.log_in(greeting, b"default", password),
            [_, name, password] => self.log_in(greeting, name, password),
            _ => Err(CommandError::SYNTAX),
        }
    }

    fn hello(
        &self,
        greeting: &mut Greeting,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), CommandError> {
        let hello = parse_hello(args)?;
        if let Some((name, password)) = hello.credentials {
            self.log_in(greeting, name, password)?;
        }
        if greeting.user.is_none() {
            return Err(HELLO_NEEDS_LOGIN);
        }

        if let Some(name) = hello.name {
            greeting.name = name_of(name)?;
        }
        if let Some(proto) = hello.proto {
            out.set_proto(proto);
            greeting.is_resp3 = out.is_resp3();
        }

        let is_replica = !self.setting("replicaof").is_empty();
        out.map(7);
        for word in [
            "server",
            "redis",
            "version",
            self.setting("reported-version"),
            "proto",
        ] {
            out.bulk(word.as_bytes());
        }
        out.int(if greeting.is_resp3 { 3 } else { 2 });
        // The server gives a connection its id.
        out.bulk(b"id");
        out.int(0);
        let role = if is_replica { "replica" } else { "master" };
        for word in ["mode", "standalone", "role", role, "modules"] {
            out.bulk(word.as_bytes());
        }
        out.array(0);
        Ok(())
    }

    fn database(&self, index: &[u8]) -> Result<u32, CommandError> {
        let db = args::int(index)?;
        if self.terms.is_member && db > 0 {
            return Err(CommandError::LOADING);
        }
        let count = self.setting("databases").parse().unwrap_or(DATABASES);
        let exists = u32::try_from(db).ok().filter(|_| db < count);
        exists.ok_or(CommandError::DB_INDEX)
    }

    /// The sections of INFO that do not depend on the data.
    fn info(&self, wanted: Args<'_>) -> String {
        let server = format!(
            "redis_version:{}\r\npontoon_version:{}\r\nredis_mode:standalone\r\nprocess_id:{}\r\n\
             tcp_port:{}",
            self.setting("reported-version"),
            env!("CARGO_PKG_VERSION"),
            std::process::id(),
            self.terms.port,
        );
        let persistence = format!(
            "loading:1\r\nasync_loading:0\r\naof_enabled:{}",
            u8::from(self.setting("appendonly") == "yes")
        );
        let replication = match self.setting("replicaof").split_once(' ') {
            Some((host, port)) => format!(
                "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\n\
                 master_link_status:down\r\nconnected_slaves:0"
            ),
            None => "role:master\r\nconnected_slaves:0".into(),
        };

        let is_wanted = |title: &str| {
            let words = ["default", "all", "everything", title];
            let is_named = |arg: &&[u8]| {
                words
                    .iter()
                    .any(|word| arg.eq_ignore_ascii_case(word.as_bytes()))
            };
            wanted.is_empty() || wanted.iter().any(is_named)
        };
        let sections = [
            ("Server", server),
            ("Persistence", persistence),
            ("Replication", replication),
            ("Cluster", "cluster_enabled:0".into()),
        ];
        let own = self.empty_member_info().map(|fields| ("Pontoon", fields));
        let shown = sections
            .into_iter()
            .chain(own)
            .filter(|(title, _)| is_wanted(title));
        let shown = shown.map(|(title, fields)| format!("# {title}\r\n{fields}\r\n"));
        shown.collect::<Vec<_>>().join("\r\n")
    }
}

fn name_of(given: &[u8]) -> Result<String, CommandError> {
    check_name(
        given,
        "Client names cannot contain spaces, newlines or special characters.",
    )?;
    Ok(String::from_utf8_lossy(given).into_owned())
}
