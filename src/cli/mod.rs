//! The command line: `pontoon node`, `dev`, `admin`, `gateway`, `console`, `service`, `backup`, `bench`, `import`, `export`,
//! `certs`, `health`, `doctor`, `completion`, `version`.
//!
//! - What a command answers goes to standard output, everything else to standard error.
//! - Exit codes: 0 done; 1 it could not be done, with the reason; 2 the command line was wrong; 3 it was done and the
//!   answer is no (digests differ, no primary serves, nothing runs).
//! - Nothing is retried silently.

mod admin;
mod backup;
mod completion;
mod console;
mod doctor;
mod export;
mod gateway;
mod health;
mod import;
mod node;
mod redact;
mod redis;
mod service;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use pontoon_term::{ExitStatus, Output, print};

/// Redis 7.2 over TLS, on a Raft log: nodes, clusters on this machine, and their operation.
#[derive(Debug, Parser)]
#[command(name = "pontoon", version, about, max_term_width = 100, after_help = EXAMPLES, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  pontoon dev --plan premium --dir ./cluster --port 6379    three nodes on this machine
  pontoon node --config node.toml                           one node
  pontoon admin status --dir ./cluster                      how they are
  pontoon console --dir ./console                           services by pages and an API
  pontoon node --print-config                               all that can be configured

Logs: PONTOON_LOG=debug, or a filter such as warn,pontoon::raft=debug.
Exit codes: 0 done, 1 failed, 2 wrong usage, 3 done and the answer is no.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs one node until it is told to stop
    Node(node::Args),
    /// Runs a whole cluster on this machine
    Dev(pontoon_supervisor::Args),
    /// Looks at a cluster and changes it, as its operator
    Admin(admin::Args),
    /// Serves a cluster's stable address: forwards connections to the primary
    Gateway(gateway::Args),
    /// Runs the console: creates services, watches them, replaces lost nodes
    Console(console::Args),
    /// Creates, shows and changes services by a console's API
    Service(service::Args),
    /// Prints a script that completes the command line in a shell
    Completion(completion::Args),
    /// Backs a cluster up into an encrypted archive, and makes a new one from it
    Backup(backup::Args),
    /// Measures Pontoon against Redis on this machine
    #[cfg(feature = "bench")]
    Bench(pontoon_bench::Args),
    /// Carries an RDB file or a running Redis into a service
    Import(import::Args),
    /// Writes a service's data to an RDB file
    Export(export::Args),
    /// Makes a CA, certificates and a password for a cluster
    Certs(pontoon_supervisor::certs::Args),
    /// Asks a listener whether it answers: a health check
    Health(health::Args),
    /// Finds what is wrong with this host, and says what mends it
    Doctor(doctor::Args),
    /// Shows the version
    Version {
        /// How to print it
        #[arg(long, value_enum, default_value_t)]
        output: Output,
    },
}

/// Reads the command line, does what it says, and answers the exit code.
pub fn main() -> ExitCode {
    let line = match Cli::try_parse() {
        Ok(line) => line,
        Err(error) => return redact::exit_with_usage(&error),
    };
    let done = match line.command {
        Command::Node(args) => node::run(args),
        Command::Dev(args) => pontoon_supervisor::run(args, pontoon_node::check),
        Command::Admin(args) => admin::run(args),
        Command::Gateway(args) => gateway::run(args),
        Command::Console(args) => console::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Service(args) => service::run(args),
        Command::Completion(args) => Ok(completion::run(&args)),
        #[cfg(feature = "bench")]
        Command::Bench(args) => pontoon_bench::run(args),
        Command::Import(args) => import::run(&args),
        Command::Export(args) => export::run(&args),
        Command::Certs(args) => pontoon_supervisor::certs::run(&args),
        Command::Health(args) => health::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Version { output } => {
            print(
                output,
                || format!("pontoon {VERSION}"),
                || serde_json::json!({ "version": VERSION }),
            );
            Ok(ExitStatus::Yes)
        }
    };
    match done {
        Ok(ExitStatus::Yes) => ExitCode::SUCCESS,
        Ok(ExitStatus::No) => ExitCode::from(3),
        Err(error) => {
            eprintln!("pontoon: {}", redact::error(&format!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    /// The commands of a help's examples, as one pastes them: each that begins with this program, whole.
    fn examples(help: &str) -> Vec<String> {
        let (mut all, mut begun) = (Vec::new(), String::new());
        for line in help.lines() {
            let is_command = !begun.is_empty() || line.starts_with("  pontoon ");
            // What follows some spaces says what it is for.
            let command = line.trim().split("   ").next().unwrap_or_default();
            if !is_command {
                continue;
            }
            // A longer one would be broken where the terminal ends, and its second half pasted as another command.
            let width = line.len() - line.trim_start().len() + command.len();
            assert!(width <= 80, "{width} columns: {line}");
            match command.strip_suffix('\\') {
                Some(part) => begun += part,
                None => all.push(std::mem::take(&mut begun) + command),
            }
        }
        all
    }

    /// The words of a line, as a shell has them.
    fn words(line: &str) -> Vec<String> {
        let (mut words, mut quoted) = (vec![String::new()], false);
        for c in line.chars() {
            match c {
                '\'' => quoted = !quoted,
                ' ' if !quoted => words.push(String::new()),
                c => words.last_mut().expect("one is begun").push(c),
            }
        }
        words.retain(|w| !w.is_empty());
        words
    }

    #[test]
    fn examples_can_be_pasted() {
        fn check(command: &clap::Command, seen: &mut usize) {
            let help = command.get_after_help().map(ToString::to_string);
            for line in examples(&help.unwrap_or_default()) {
                let line = line.split(" > ").next().unwrap_or_default();
                if let Err(error) = Cli::try_parse_from(words(line)) {
                    panic!("{line}: {error}");
                }
                *seen += 1;
            }
            command.get_subcommands().for_each(|sub| check(sub, seen));
        }
        let mut seen = 0;
        check(&Cli::command(), &mut seen);
        assert!(seen > 80, "{seen}");
    }

    #[test]
    fn documents_name_commands_and_flags_that_there_are() {
        let mut root = Cli::command();
        root.build();
        // Not a part of the program: they change more often than it is to be built.
        let top = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut paths = vec![top.join("docs"), top.join("README.md")];
        let mut seen = 0;
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            // Every second part stands between backticks.
            let quoted = text.split('`').skip(1).step_by(2);
            let lines = text.lines().filter_map(|l| l.strip_prefix("    "));
            for line in quoted.chain(lines.map(str::trim_start)) {
                let Some(said) = line.strip_prefix("pontoon ") else {
                    continue;
                };
                let (mut command, mut words) = (&root, said.split_whitespace().peekable());
                while command.has_subcommands()
                    && let Some(word) = words.next_if(|w| !w.starts_with('-'))
                {
                    let found = command.find_subcommand(word);
                    command = found.unwrap_or_else(|| panic!("{line}: there is no {word}"));
                }
                // What else is there may stand for something: ID, FILE.
                for flag in words.filter_map(|w| w.strip_prefix("--")) {
                    let name = flag.split('=').next();
                    let is_there = command.get_arguments().any(|a| a.get_long() == name);
                    assert!(is_there, "{line}: there is no --{flag}");
                }
                seen += 1;
            }
        }
        assert!(seen > 60, "{seen}");
    }

    #[test]
    fn every_command_shows_an_example() {
        fn check(command: &clap::Command) {
            for sub in command
                .get_subcommands()
                .filter(|s| !["help", "version"].contains(&s.get_name()))
            {
                let help = sub.clone().render_long_help().to_string();
                assert!(
                    help.contains("Example"),
                    "{} has no example",
                    sub.get_name()
                );
                check(sub);
            }
        }
        check(&Cli::command());
    }
}
