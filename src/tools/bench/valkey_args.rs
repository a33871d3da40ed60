//! The options that the comparisons with Valkey share.

use std::path::PathBuf;

use pontoon_term::Output;

use super::workdir::WorkDir;

#[derive(Debug, clap::Args)]
pub(crate) struct ValkeyArgs {
    #[command(flatten)]
    pub work_dir: WorkDir,
    /// Path of the server to compare with: Valkey or Redis
    #[arg(
        long,
        alias = "redis-server",
        value_name = "PATH",
        default_value = "valkey-server"
    )]
    pub valkey_server: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub output: Output,
}
