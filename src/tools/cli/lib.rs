//! The `pontoon` command line, apart from what an [`Edition`] supplies.
//!
//! It follows the conventions of `pontoon-cli-base`. Nothing is retried silently.

// This `eprintln!` keeps control characters away from a terminal.
#[macro_use(eprintln)]
extern crate pontoon_term;

mod admin;
mod backup;
mod bench;
mod certs;
mod client_certificate;
mod cluster;
mod columns;
mod completion;
mod console;
mod dev;
mod disk_key;
mod doctor;
mod edition;
mod export;
mod gateway;
mod health;
mod import;
mod node;
mod outbound;
mod service;
mod service_args;
mod setting_file;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use pontoon_cli_base::{failure, lenient, man};
use pontoon_term::{ExitStatus, Output, print};

pub use edition::{Absent, Edition, Reduced};
pub use pontoon_cli_base::redact::error as redact_error;

/// A self-hosted, highly available cache that is compatible with Redis 7.2
#[derive(Parser)]
#[command(name = "pontoon", version, max_term_width = 100, after_help = EXAMPLES, arg_required_else_help = true)]
struct Cli<E: Edition> {
    #[command(subcommand)]
    command: Command<E>,
}

const EXAMPLES: &str = "\
Examples:
  pontoon server redis.conf                                 stand in for redis-server
  pontoon dev --plan premium --dir ./cluster --port 6379    run three nodes on this machine
  pontoon node --config node.toml                           run one node
  pontoon admin status --dir ./cluster                      show node status
  pontoon console --dir ./console                           run the web console and REST API
  pontoon node --print-config                               print every configuration key

Logging: set PONTOON_LOG to a level, or to a filter such as warn,pontoon_raft=debug.
Exit codes: 0 success, 1 failure, 2 invalid usage, 3 negative result (such as no primary).
With --output json, an error is a line of JSON with a code and a message on standard error.";

#[derive(Subcommand)]
enum Command<E: Edition> {
    /// Run a server that stands in for redis-server
    #[command(
        after_help = pontoon_dropin::HELP,
        override_usage = "pontoon server [FILE | -] [--name value ...]"
    )]
    Server {
        /// A configuration file, and directives such as --port 6379
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<std::ffi::OsString>,
    },
    Node(node::Args),
    Cluster(cluster::Args),
    Dev(dev::Args),
    Admin(admin::Args),
    Gateway(gateway::Args),
    Console(Box<console::Args>),
    Service(service::Args),
    Operator(E::Operator),
    Pod(E::Pod),
    Completion(completion::Args),
    Backup(backup::Args),
    /// Benchmark Pontoon against Redis and Valkey on this machine
    Bench,
    Import(import::Args),
    Export(export::Args),
    Certs(certs::Args),
    DiskKey(disk_key::Args),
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

/// Returns the definition of the command line.
pub fn command<E: Edition>() -> clap::Command {
    Cli::<E>::command()
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main<E: Edition>() -> ExitCode {
    // Redis's flags do not follow the rules of the other commands.
    if let Some(server) = pontoon_dropin::Invocation::of(std::env::args_os()) {
        return server.run();
    }

    // Only `pontoon-bench` knows the flags and the help of the benchmarks.
    if let Some(args) = bench::arguments(std::env::args_os()) {
        let Err(error) = bench::exec(&args);
        return failure::report(failure::format(args), &error);
    }

    pontoon_cli_base::main(run::<E>)
}

fn run<E: Edition>(cli: Cli<E>) -> anyhow::Result<ExitStatus> {
    match cli.command {
        Command::Server { .. } => Err(anyhow::anyhow!("`server` must be the first argument")),
        Command::Node(args) => node::run(args),
        Command::Cluster(args) => cluster::run(args, &E::console_integrations()),
        Command::Dev(args) => dev::run(args, &E::console_integrations()),
        Command::Admin(args) => admin::run(args),
        Command::Gateway(args) => gateway::run(args),
        Command::Console(args) => console::run(*args, &E::console_integrations()),
        Command::Operator(args) => E::operator(args),
        Command::Pod(args) => E::pod(args),
        Command::Backup(args) => backup::run(args),
        Command::Service(args) => service::run(args),
        Command::Completion(args) => Ok(completion::run(&args, command::<E>())),
        Command::Bench => Err(anyhow::anyhow!("`bench` must be the first argument")),
        Command::Import(args) => import::run(&args),
        Command::Export(args) => export::run(&args),
        Command::Certs(args) => certs::run(&args),
        Command::DiskKey(args) => disk_key::run(&args),
        Command::Health(args) => health::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Man(args) => man::run(&args, command::<E>()),
        Command::Version { output } => {
            print(
                output,
                || format!("pontoon {VERSION}"),
                || serde_json::json!({ "version": VERSION }),
            );
            Ok(ExitStatus::Yes)
        }
    }
}

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_has_a_page_with_its_examples() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("man1");
        man::run(&man::Args { dir: dir.clone() }, command::<Reduced>()).unwrap();
        for name in ["pontoon", "pontoon-backup", "pontoon-backup-verify"] {
            let page = std::fs::read_to_string(dir.join(format!("{name}.1"))).unwrap();
            assert!(page.contains(".SH EXAMPLES\n.nf\n  pontoon "), "{page}");
        }
        for hidden in ["pontoon-man.1", "pontoon-help.1"] {
            assert!(!dir.join(hidden).exists(), "{hidden}");
        }
    }
}
