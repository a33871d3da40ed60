//! The options that the comparisons with Valkey share.

use std::path::PathBuf;

use super::workdir::IoArgs;

#[derive(Debug, clap::Args)]
pub(crate) struct ValkeyArgs {
    #[command(flatten)]
    pub io: IoArgs,
    /// Path of the server to compare with: Valkey or Redis
    #[arg(
        long,
        alias = "redis-server",
        value_name = "PATH",
        default_value = "valkey-server"
    )]
    pub valkey_server: PathBuf,
}
