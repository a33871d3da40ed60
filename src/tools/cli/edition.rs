//! The parts of the command line that are slow to compile, and that `cluster/up` does without.
//!
//! A binary supplies them as an [`Edition`]. They are not cargo features, so that the reduced and
//! the full binary share every crate that both use, and nothing is compiled twice.

use std::ffi::OsString;

use anyhow::anyhow;

use pontoon_console_controller::Integrations;
use pontoon_console_controller::integrations::BUILD_FULL_BINARY;
use pontoon_term::ExitStatus;

/// The subcommands and the parts of the console that only some binaries have.
pub trait Edition {
    type Operator: clap::Args;
    type Pod: clap::Args;

    fn operator(args: Self::Operator) -> anyhow::Result<ExitStatus>;
    fn pod(args: Self::Pod) -> anyhow::Result<ExitStatus>;
    fn console_integrations() -> Integrations;
}

/// The edition with none of the optional parts.
pub struct Reduced;

impl Edition for Reduced {
    type Operator = Absent;
    type Pod = Absent;

    fn operator(_: Absent) -> anyhow::Result<ExitStatus> {
        Err(Absent::error("operator"))
    }

    fn pod(_: Absent) -> anyhow::Result<ExitStatus> {
        Err(Absent::error("pod"))
    }

    fn console_integrations() -> Integrations {
        Integrations::default()
    }
}

/// Not included in this build
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    after_help = format!("Build the full binary with `{BUILD_FULL_BINARY}`.")
)]
pub struct Absent {
    #[arg(allow_hyphen_values = true, hide = true, trailing_var_arg = true)]
    ignored: Vec<OsString>,
}

impl Absent {
    /// Returns the error for a use of the missing subcommand `name`.
    fn error(name: &str) -> anyhow::Error {
        anyhow!(
            "this build of pontoon does not include `pontoon {name}`; build the full binary with \
             `{BUILD_FULL_BINARY}`"
        )
    }
}
