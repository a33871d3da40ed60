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
    #[cfg(feature = "bench")]
    type Bench = pontoon_bench::Args;
    #[cfg(not(feature = "bench"))]
    type Bench = pontoon_cli::Absent;

    fn operator(args: Self::Operator) -> anyhow::Result<ExitStatus> {
        operator::run(args)
    }

    fn pod(args: Self::Pod) -> anyhow::Result<ExitStatus> {
        pod::run(args)
    }

    fn bench(args: Self::Bench) -> anyhow::Result<ExitStatus> {
        #[cfg(feature = "bench")]
        return pontoon_bench::run(args);
        #[cfg(not(feature = "bench"))]
        return pontoon_cli::Reduced::bench(args);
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

#[cfg(test)]
fn command() -> clap::Command {
    pontoon_cli::command::<Full>()
}
