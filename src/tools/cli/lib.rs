//! The `pontoon` command line.
//!
//! - Results go to standard output; progress, warnings and errors go to standard error.
//! - Exit codes: 0 success; 1 failure, with the reason; 2 invalid usage; 3 the command ran and the
//!   result is negative (digests differ, there is no primary, nothing is running).
//! - With `--output json`, an error is a line of JSON.
//! - Nothing is retried silently.

mod admin;
mod backup;
mod certs;
mod cluster;
mod completion;
mod console;
mod dev;
mod doctor;
mod export;
mod failure;
mod gateway;
mod health;
mod import;
mod lenient;
mod man;
mod node;
mod operator;
mod outbound;
mod pod;
mod redact;
#[cfg(test)]
mod reference;
mod service;
mod service_args;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use pontoon_console_core::Integrations;
use pontoon_term::{ExitStatus, Output, print};

/// A self-hosted, highly available cache that is compatible with Redis 7.2
#[derive(Debug, Parser)]
#[command(name = "pontoon", version, max_term_width = 100, after_help = EXAMPLES, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  pontoon dev --plan premium --dir ./cluster --port 6379    run three nodes on this machine
  pontoon node --config node.toml                           run one node
  pontoon admin status --dir ./cluster                      show node status
  pontoon console --dir ./console                           run the web console and REST API
  pontoon node --print-config                               print every configuration key

Logging: set PONTOON_LOG to a level, or to a filter such as warn,pontoon_raft=debug.
Exit codes: 0 success, 1 failure, 2 invalid usage, 3 negative result (such as no primary).
With --output json, an error is a line of JSON with a code and a message on standard error.";

#[derive(Debug, Subcommand)]
enum Command {
    Node(node::Args),
    Cluster(cluster::Args),
    Dev(dev::Args),
    Admin(admin::Args),
    Gateway(gateway::Args),
    Console(Box<console::Args>),
    Service(service::Args),
    Operator(operator::Args),
    Pod(pod::Args),
    Completion(completion::Args),
    Backup(backup::Args),
    #[cfg(feature = "bench")]
    Bench(pontoon_bench::Args),
    Import(import::Args),
    Export(export::Args),
    Certs(certs::Args),
    Health(health::Args),
    Doctor(doctor::Args),
    #[command(hide = true)]
    Man(man::Args),
    /// Show the version
    Version {
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        output: Output,
    },
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    let format = failure::format(std::env::args_os());
    let cli = match lenient::parse::<Cli>() {
        Ok(cli) => cli,
        Err(error) => return failure::report_usage(format, &error),
    };

    let result = match cli.command {
        Command::Node(args) => node::run(args),
        Command::Cluster(args) => cluster::run(args),
        Command::Dev(args) => dev::run(args),
        Command::Admin(args) => admin::run(args),
        Command::Gateway(args) => gateway::run(args),
        Command::Console(args) => console::run(*args, &console_integrations()),
        Command::Operator(args) => operator::run(args),
        Command::Pod(args) => pod::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Service(args) => service::run(args),
        Command::Completion(args) => Ok(completion::run(&args)),
        #[cfg(feature = "bench")]
        Command::Bench(args) => pontoon_bench::run(args),
        Command::Import(args) => import::run(&args),
        Command::Export(args) => export::run(&args),
        Command::Certs(args) => certs::run(&args),
        Command::Health(args) => health::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Man(args) => man::run(&args),
        Command::Version { output } => {
            print(
                output,
                || format!("pontoon {VERSION}"),
                || serde_json::json!({ "version": VERSION }),
            );
            Ok(ExitStatus::Yes)
        }
    };

    match result {
        Ok(ExitStatus::Yes) => ExitCode::SUCCESS,
        Ok(ExitStatus::No) => ExitCode::from(3),
        Err(error) => failure::report(format, &error),
    }
}

/// All optional parts of the console.
fn console_integrations() -> Integrations {
    Integrations {
        kubernetes: Some(pontoon_console_kubernetes::INTEGRATION),
        sso: Some(pontoon_console_sso::INTEGRATION),
        dns: Some(pontoon_console_dns::INTEGRATION),
        acme: Some(pontoon_console_acme::INTEGRATION),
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

    /// Extracts the `pontoon` commands from a help text's examples, joining continued lines.
    fn examples(help: &str) -> Vec<String> {
        let mut all = Vec::new();
        let mut continued = String::new();
        for line in help.lines() {
            let is_command = !continued.is_empty() || line.starts_with("  pontoon ");
            // Three or more spaces separate a command from its description.
            let command = line.trim().split("   ").next().unwrap_or_default();
            if !is_command {
                continue;
            }

            // A longer line could be wrapped, and its second half pasted as another command.
            let width = line.len() - line.trim_start().len() + command.len();
            assert!(width <= 80, "{width} columns: {line}");
            match command.strip_suffix('\\') {
                Some(part) => continued += part,
                None => all.push(std::mem::take(&mut continued) + command),
            }
        }
        all
    }

    /// Splits a line into words as a shell does.
    fn words(line: &str) -> Vec<String> {
        let mut words = vec![String::new()];
        let mut quoted = false;
        for c in line.chars() {
            match c {
                '\'' => quoted = !quoted,
                ' ' if !quoted => words.push(String::new()),
                c => words.last_mut().expect("the list is never empty").push(c),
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
    fn documented_commands_and_flags_exist() {
        let mut root = Cli::command();
        root.build();

        // The documents are read at run time, so that editing them causes no rebuild.
        let top = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let mut paths = vec![top.join("docs"), top.join("README.md")];
        let mut seen = 0;
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            if path.extension().is_none_or(|extension| extension != "md") {
                continue;
            }

            let text = std::fs::read_to_string(&path).unwrap();
            // Splitting at backticks leaves the Markdown code spans at the odd indexes.
            let quoted = text.split('`').skip(1).step_by(2);
            let lines = text.lines().filter_map(|l| l.strip_prefix("    "));
            for line in quoted.chain(lines.map(str::trim_start)) {
                let Some(arguments) = line.strip_prefix("pontoon ") else {
                    continue;
                };

                let mut command = &root;
                let mut words = arguments.split_whitespace().peekable();
                while command.has_subcommands()
                    && let Some(word) = words.next_if(|w| !w.starts_with('-'))
                {
                    let found = command.find_subcommand(word);
                    command = found.unwrap_or_else(|| panic!("{line}: there is no {word}"));
                }

                // Only flags are checked, because other words may be placeholders such as ID or
                // FILE.
                let own = words.take_while(|word| *word != "--");
                for flag in own.filter_map(|w| w.strip_prefix("--")) {
                    let name = flag.split('=').next();
                    let exists = command.get_arguments().any(|a| a.get_long() == name);
                    assert!(exists, "{line}: there is no --{flag}");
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
