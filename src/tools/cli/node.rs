//! `pontoon node`: loads the configuration and runs one node until it is stopped.

use std::path::PathBuf;
use std::sync::OnceLock;

use anyhow::{Context, anyhow, ensure};
use clap::{Arg, ArgMatches, Command, FromArgMatches};

use pontoon_common::{data_dir, fs, preflight, telemetry};
use pontoon_config as config;
use pontoon_disk_key as disk_key;
use pontoon_node as node;
use pontoon_node::env::SystemEnv;
use pontoon_node::preflight::{Purpose, inspect};
use pontoon_term::{ExitStatus, LogFormat, shutdown_signal};

/// Run one node
///
/// The node runs until it receives SIGTERM, SIGINT or SIGHUP. Each configuration key can be set in
/// the file, in an environment variable (`PONTOON_<KEY>`) or with a flag. Flags override variables,
/// and variables override the file.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon node --print-config > node.toml       write a commented configuration file
  pontoon node --config node.toml --check
  pontoon node --config node.toml
  PONTOON_NODE_ID=2 pontoon node --config node.toml --client-addr 10.0.0.2:6379")]
pub(super) struct Args {
    /// Configuration file (TOML)
    #[arg(long, value_name = "FILE", env = "PONTOON_CONFIG")]
    config: Option<PathBuf>,
    /// Print every configuration key with its description and default, then exit
    #[arg(long)]
    print_config: bool,
    /// Validate the configuration, and the files and addresses that it names, then exit
    #[arg(long)]
    check: bool,
    /// Prepare the data directory of the bootstrap node for a new cluster's first start, then exit
    #[arg(long, conflicts_with_all = ["check", "print_config"])]
    init: bool,
    /// Log format
    #[arg(long, value_enum, default_value_t, env = "PONTOON_LOG_FORMAT")]
    log_format: LogFormat,
    /// Log to this file instead of standard error; the file is rotated by size
    #[arg(long, value_name = "FILE", env = "PONTOON_LOG_FILE")]
    log_file: Option<PathBuf>,
    #[command(flatten)]
    outbound: super::outbound::OutboundArgs,
    #[command(flatten)]
    overrides: Overrides,
}

/// Configuration values given as command-line flags. There is one flag per key in `config::KEYS`.
#[derive(Debug, Default)]
pub(super) struct Overrides(pub Vec<(String, String)>);

/// Returns the flag name of each configuration key. The names are cached because clap needs
/// `'static` strings.
fn flags() -> &'static [String] {
    static FLAGS: OnceLock<Vec<String>> = OnceLock::new();
    FLAGS.get_or_init(|| config::KEYS.iter().map(config::Key::flag).collect())
}

impl clap::Args for Overrides {
    fn augment_args(mut command: Command) -> Command {
        for (key, flag) in config::KEYS.iter().zip(flags()) {
            let value = match key.kind {
                config::Kind::Number => "N",
                config::Kind::Switch => "true|false",
                config::Kind::Texts => "A,B,...",
                config::Kind::Tables => "TOML",
                config::Kind::Text | config::Kind::Hidden => "VALUE",
            };

            let doc: Vec<&str> = key.doc.iter().map(|l| l.trim()).collect();
            command = command.arg(
                Arg::new(key.name)
                    .long(flag.as_str())
                    .value_name(value)
                    .help(doc[0])
                    .long_help(doc.join("\n"))
                    .help_heading("Configuration keys")
                    .hide_short_help(true)
                    // A supervisor passes on every `--set`, so a flag may repeat. The last value
                    // wins.
                    .overrides_with(key.name)
                    .allow_hyphen_values(true),
            );
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Overrides {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |k: &config::Key| {
            Some((
                k.name.to_string(),
                matches.get_one::<String>(k.name)?.clone(),
            ))
        };
        Ok(Overrides(config::KEYS.iter().filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

pub(super) fn run(args: Args) -> anyhow::Result<ExitStatus> {
    if args.print_config {
        pontoon_term::print(pontoon_term::Output::Text, config::documented, || {
            serde_json::Value::Null
        });
        return Ok(ExitStatus::Yes);
    }

    args.outbound.install()?;
    let variables = config::Node::variables();
    if args.config.is_none() && variables.is_empty() && args.overrides.0.is_empty() {
        return Err(anyhow!(
            "no configuration: pass --config FILE; `pontoon node --print-config` prints a template"
        ));
    }

    let source = config::Source::read(args.config.as_deref(), &variables, &args.overrides.0)?;
    let config = source.load()?;
    if let Some(file) = &args.log_file {
        preflight::log_file(file).map_err(|e| anyhow!("--log-file: {e}"))?;
    }

    if args.init {
        return init(&config).map(|()| ExitStatus::Yes);
    }

    if args.check {
        // This validates PONTOON_LOG.
        telemetry::start(args.log_format.into(), "off", None).map_err(|e| anyhow!(e))?;
        let findings = inspect(&config, Purpose::Check);
        for warning in findings.warnings {
            eprintln!("warning: {}", source.locate(warning));
        }
        ensure!(findings.errors.is_empty(), source.error(findings.errors));

        let disk_key = crate::disk_key::source_of(&config);
        disk_key::check(&config.data_dir, disk_key.as_ref())?;
        if let Err(error) = refuse_unprepared(&config) {
            eprintln!("warning: {error:#}");
        }
        eprintln!("the configuration of node {} is valid", config.node_id);
        return Ok(ExitStatus::Yes);
    }

    telemetry::start(args.log_format.into(), "info", args.log_file.as_deref())
        .map_err(|e| anyhow!(e))?;
    let findings = inspect(&config, Purpose::Start);
    for warning in findings.warnings {
        tracing::warn!("{}", source.locate(warning));
    }
    if !findings.errors.is_empty() {
        if args.log_file.is_some() {
            for error in &findings.errors {
                tracing::error!("node failed: {}", source.locate(error.clone()));
            }
        }
        return Err(source.error(findings.errors).into());
    }

    let id = config.node_id;
    if let Err(error) = refuse_unprepared(&config) {
        if args.log_file.is_some() {
            tracing::error!(id, "node failed: {error:#}");
        }
        return Err(error);
    }

    // The owner of a mount point may be another user, and a node must still start on it.
    if let Err(error) = node::restore::make_private(&config.data_dir) {
        let dir = config.data_dir.display();
        tracing::warn!(%error, "cannot close {dir} to other users; run chmod o= on it");
    }

    node::process::prepare(&config)?;
    let shutdown = async {
        if let Err(error) = shutdown_signal().await {
            tracing::error!(%error, "cannot install signal handlers; stopping the node");
        }
    };

    let result = pontoon_term::runtime(config.raft_threads())?
        .block_on(async { node::run(&SystemEnv::default(), config, shutdown).await });
    match &result {
        Ok(()) => tracing::info!(id, "node stopped"),
        Err(error) => tracing::error!(id, "node failed: {error:#}"),
    }
    result.map(|()| ExitStatus::Yes)
}

fn init(config: &config::Node) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    let shown = dir.display();
    ensure!(
        !data_dir::is_claimed(dir, &config.cluster_id)?,
        "{shown} is already in use; start the node without --init"
    );

    data_dir::make_new(dir).with_context(|| format!("cannot prepare {shown}"))?;
    eprintln!("prepared {shown}; start the node without --init");
    Ok(())
}

/// Fails if the node could create a cluster in a directory that is not known to be new. If all
/// members have lost their disks, nothing else distinguishes that from the first start.
fn refuse_unprepared(config: &config::Node) -> anyhow::Result<()> {
    let dir = &config.data_dir;
    let has = |marker: &str| fs::may_exist(&dir.join(marker));
    ensure!(
        !config.bootstrap || has(data_dir::CLUSTER) || has(data_dir::NEW),
        "{} has no data, so node {id} would create an empty cluster. If the disk is not mounted, \
         mount it. If the disk was lost, restore a backup or, if the cluster has other members, \
         start a node with a new id and run pontoon admin replace --old {id} --id NEW. If the \
         cluster is new, run this command once with --init",
        dir.display(),
        id = config.node_id
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;

    #[test]
    fn the_last_of_a_repeated_flag_applies() {
        let line = ["node", "--heartbeat-ms=40", "--heartbeat-ms=50"];
        let command = Overrides::augment_args(Command::new("node"));
        let matches = command.try_get_matches_from(line).unwrap();

        let overrides = Overrides::from_arg_matches(&matches).unwrap();
        assert_eq!(overrides.0, [("heartbeat_ms".into(), "50".into())]);
    }
}
