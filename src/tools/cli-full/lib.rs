//! The full command line: `pontoon-cli`, with every part that its [`Edition`] trait leaves open.

mod operator;
mod pod;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;

use pontoon_cli::Edition;
use pontoon_console_controller::Integrations;
use pontoon_term::ExitStatus;

struct Full;

impl Edition for Full {
    type Operator = operator::Args;
    type Pod = pod::Args;

    fn operator(args: Self::Operator) -> anyhow::Result<ExitStatus> {
        operator::run(args)
    }

    fn pod(args: Self::Pod) -> anyhow::Result<ExitStatus> {
        pod::run(args)
    }

    fn console_integrations() -> Integrations {
        Integrations {
            kubernetes: Some(pontoon_console_kubernetes::INTEGRATION),
            sso: Some(pontoon_console_sso::INTEGRATION),
            dns: Some(pontoon_console_dns::INTEGRATION),
            acme: Some(pontoon_console_acme::INTEGRATION),
        }
    }
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main() -> std::process::ExitCode {
    pontoon_cli::main::<Full>()
}

/// The command line as users see it, with the subcommands and flags of `pontoon-bench`.
#[cfg(test)]
fn command() -> clap::Command {
    pontoon_cli::command::<Full>().mut_subcommands(|subcommand| {
        if subcommand.get_name() != "bench" {
            return subcommand;
        }
        let program = pontoon_bench::command();
        assert_eq!(subcommand.get_about(), program.get_about());
        program
    })
}
