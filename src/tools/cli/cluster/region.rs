//! The commands for a pair of regions: `invite`, `promote`, `resync` and `detach`, and the pair's
//! part of `status`. `standby` creates a standby, and replaces its data with a `copy`. `rebuild`
//! does that for a service without a primary.

mod copy;
mod plaintext;
mod rebuild;
mod resync;
pub(super) mod standby;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use clap::Subcommand;
use serde_json::{Value, json};

use pontoon_admin_client::region::{Client, Error as RequestError};
use pontoon_common::input;
use pontoon_common::time::stamp;
use pontoon_control::pair::STANDBY_SMALLER;
use pontoon_proto::RegionStatus;
use pontoon_supervisor::region::{self, Invitation, last_role, requests};
use pontoon_supervisor::shards;
use pontoon_supervisor::{Cluster, archive_key, managed};
use pontoon_term::progress::{grouped, waited};

use super::Target;
use super::advice::{self, WORDING};

/// How long `status` waits for a primary that may hang.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the other commands wait out a change of primary.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many archives of unreplicated writes `status` lists besides the newest.
const LISTED_ARCHIVES_MAX: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Write the file from which a standby on another machine is created
    ///
    /// The file holds the service's password, and a key that can follow this service and take its
    /// place. Copy it over a secure channel, pass it to --standby-of, and then delete it.
    #[command(after_help = "\
Example:
  pontoon cluster invite --dir ./east --out west.json")]
    Invite {
        #[command(flatten)]
        target: Target,
        /// Address at which this service reaches the standby [default: the standby's endpoint]
        #[arg(long, value_name = "HOST:PORT", value_parser = parse_endpoint)]
        standby: Option<String>,
        /// File to write; it must not exist
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// Make a standby region the source
    ///
    /// The source stops its writes, the standby applies the last of them, and the two swap roles.
    /// Nothing is lost or copied, and the command is safe to repeat.
    ///
    /// With --force, the source is not asked, and writes that have not arrived are left behind.
    /// Nothing can stop a source that is unreachable: keep clients away from it until it has seen
    /// the new one.
    ///
    /// A source that has started without reaching its standby refuses writes. With --force, this
    /// command confirms that the standby was not promoted, and lets that source accept them.
    #[command(after_help = "\
Examples:
  pontoon cluster promote --dir ./west            swap the roles
  pontoon cluster promote --dir ./west --check    show how far behind it is
  pontoon cluster promote --dir ./west --force    the source is lost")]
    Promote(Promote),
    /// Replace a standby's data with a new copy from its source
    ///
    /// The standby serves its old data during the copy, and then restarts. Its old nodes are kept as
    /// after a restore.
    ///
    /// This also works for a standby that is stopped or has no primary, as after the loss of its
    /// disks or their key. It then does not serve during the copy.
    #[command(after_help = "Example:\n  pontoon cluster resync --dir ./west --yes")]
    Resync {
        #[command(flatten)]
        target: Target,
        /// Confirm that this service's data is replaced
        #[arg(long)]
        yes: bool,
    },
    /// End the pairing of a source with its standby region
    ///
    /// The source revokes the standby's key, and stops keeping its log for it. The standby keeps its
    /// data, and stays read-only until you promote it with --force and detach it too.
    #[command(after_help = "Example:\n  pontoon cluster detach --dir ./east --yes")]
    Detach {
        #[command(flatten)]
        target: Target,
        /// Confirm that the service no longer has a standby
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Promote {
    #[command(flatten)]
    target: Target,
    /// Promote without the source, and lose the writes that have not arrived
    #[arg(long)]
    force: bool,
    /// With --force, do not ask for confirmation on a terminal
    #[arg(long, requires = "force")]
    yes: bool,
    /// Only show how far behind the standby is
    #[arg(long)]
    check: bool,
    /// Time to wait for the standby to catch up and take over
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
}

fn parse_endpoint(text: &str) -> anyhow::Result<String> {
    let text = input::trim(text);
    ensure!(pontoon_config::is_host_port(text), "expected HOST:PORT");
    Ok(text.into())
}

/// Connects to the primary of the cluster in `dir`.
async fn connect(dir: &Path) -> anyhow::Result<Client> {
    Cluster::at(dir).spec()?;
    shards::refuse_shard(dir, "--dir")?;
    let connected = requests::connect(dir).await;
    connected.map_err(|error| anyhow!("{error}; see `pontoon dev status`"))
}

/// Adds advice to an error after which the request may have taken effect.
fn explain(error: RequestError) -> anyhow::Error {
    match error {
        RequestError::Refused(_) => error.into(),
        _ => anyhow!("{error}; check with `pontoon dev status`, or repeat the command"),
    }
}

async fn query(dir: &Path) -> anyhow::Result<RegionStatus> {
    let mut status = connect(dir).await?.status().await.map_err(explain)?;

    // A primary knows the address only after its first call.
    if status.peer.is_empty() && status.role != "none" {
        let link = region::link(dir).ok().flatten();
        status.peer = link.map(|link| link.peer).unwrap_or_default();
    }
    Ok(status)
}

fn is_running(dir: &Path) -> bool {
    let status = Cluster::at(dir).status();
    status.is_ok_and(|status| status.supervisor.is_some())
}

/// Like [`query`], but waits up to `timeout` while the running cluster elects a primary.
async fn await_status(dir: &Path, timeout: Duration) -> anyhow::Result<RegionStatus> {
    let deadline = Instant::now() + timeout;
    loop {
        match query(dir).await {
            Err(error)
                if !error.is::<RequestError>() && Instant::now() < deadline && is_running(dir) => {}
            result => return result,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails unless the running cluster in `dir` can get a standby.
async fn check_can_invite(dir: &Path) -> anyhow::Result<()> {
    managed::refuse(dir, "create an invitation in that console")?;
    region::check_supported(dir, &Cluster::at(dir).spec()?)?;
    let shown = dir.display();
    let status = await_status(dir, ELECTION_TIMEOUT).await;
    let status = status.with_context(|| format!("the service in {shown} must be running"))?;

    match status.role.as_str() {
        "source" => bail!(
            "the service in {shown} already has a standby, and can have only one; to replace it, \
             first run `pontoon dev detach --dir {shown}`"
        ),
        "standby" => bail!("the service in {shown} is a standby itself, and cannot have one"),
        _ => Ok(()),
    }
}

/// Fails if the running service in `dir` is paired, and cannot change its number of shards.
pub(super) async fn check_can_reshard(dir: &Path) -> anyhow::Result<()> {
    if !region::link_path(dir).exists() {
        return Ok(());
    }

    ensure!(
        await_status(dir, ELECTION_TIMEOUT).await?.role != "standby",
        "the service is a standby region, and gets its shards from its source; run this there"
    );
    Ok(())
}

/// Fails for a standby that has no nodes to report on yet.
pub(super) fn check_has_started(dir: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::at(dir);
    if !region::awaits_first_copy(dir) || cluster.status().is_ok() {
        return Ok(());
    }

    ensure!(
        cluster.is_locked(),
        "the standby has no copy of its source yet; repeat the command that created it"
    );
    bail!(
        "the standby is taking its first copy: {}",
        standby::progress(dir)
    )
}

/// Fails if the deletion of the cluster in `dir` could leave a standby without its source.
pub(crate) async fn check_can_delete(dir: &Path) -> anyhow::Result<()> {
    let link = region::link_path(dir);
    if !link.exists() || query(dir).await.is_ok_and(|status| status.role != "source") {
        return Ok(());
    }
    bail!(
        "nothing was deleted, because the service may be the source of a standby region; promote \
         that, or run `pontoon dev detach` here. If the service cannot start, delete {}",
        link.display()
    )
}

impl Action {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let result = match self {
            Action::Invite {
                target,
                standby,
                out,
            } => invite(&target, standby.as_deref(), &out).await,
            Action::Promote(args) => args.run().await,
            Action::Resync { target, yes } => resync::run(&target, yes).await,
            Action::Detach { target, yes } => detach(&target, yes).await,
        };
        result.map_err(advice::explain)
    }
}

async fn invite(target: &Target, standby: Option<&str>, out: &Path) -> anyhow::Result<()> {
    let dir = target.dir()?;
    let shown = out.display();
    ensure!(
        !out.exists(),
        "{shown} already exists; choose another --out"
    );
    check_can_invite(&dir).await?;

    let invitation = Invitation::create(&dir, standby)?;
    invitation.write(out)?;
    let source = &invitation.link.peer;
    let text = format!(
        "wrote {shown}; the standby will connect to {source}\n\
         copy the file to the standby's host, and run there: pontoon dev --standby-of FILE --dir DIR"
    );
    target.print(text, json!({ "file": out, "source": source }));
    Ok(())
}

impl Promote {
    async fn run(&self) -> anyhow::Result<()> {
        let dir = self.target.dir()?;
        shards::refuse_shard(&dir, "--dir")?;
        let timeout = Duration::from_secs(self.timeout);
        let status = waited("waiting for a primary", await_status(&dir, timeout)).await?;
        if self.check {
            self.target.print(describe(&status), document(&status));
            return Ok(());
        }

        if self.force && status.role == "standby" {
            self.confirm(&status)?;
        }

        let promotion = requests::promote(&dir, self.force, timeout, || is_running(&dir));
        let promoted = waited("waiting for the source to hand over", promotion).await;
        let before = promoted.map_err(explain)?;
        let is_changed = before.role == "standby";

        let text = match (is_changed, self.force) {
            (false, true) if before.is_suspended => {
                "the service is the source, and accepts writes again".into()
            }
            (false, _) => "the service already is the source".into(),
            (true, false) => format!(
                "promoted: this service accepts writes, and {} is its standby\n\
                 clients need this service's URI, and must trust its CA, which is not the old source's",
                before.peer
            ),
            (true, true) => format!(
                "promoted by force: this service accepts writes, and has those {}\n\
                 a running old source accepts writes until it sees this one; keep clients away\n\
                 clients need this service's URI, and must trust its CA, which is not the old source's",
                extent(&before)
            ),
        };
        let result = json!({
            "promoted": is_changed, "forced": is_changed && self.force, "before": document(&before),
        });
        self.target.print(text, result);
        Ok(())
    }

    /// Shows what a forced promotion loses, and lets a person decline.
    fn confirm(&self, status: &RegionStatus) -> anyhow::Result<()> {
        if status.is_lag_unknown {
            eprintln!(
                "The two services have different histories. Whatever only the other service has is \
                 left behind."
            );
        } else {
            eprintln!(
                "The standby has the source's writes {}, which is {} behind. Later ones are left \
                 behind.",
                extent(status),
                seconds(status.lag_ms)
            );
        }
        if status.link_up {
            eprintln!(
                "The source was reachable seconds ago. If it still is, a promotion without --force \
                 loses nothing."
            );
        }
        if self.yes || !std::io::stdin().is_terminal() {
            return Ok(());
        }

        eprint!("Promote it? [y/N] ");
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        let is_confirmed = input::find(&answer, ["y", "yes"]).is_some();
        ensure!(is_confirmed, "nothing was changed");
        Ok(())
    }
}

async fn detach(target: &Target, is_confirmed: bool) -> anyhow::Result<()> {
    let dir = target.dir()?;
    shards::refuse_shard(&dir, "--dir")?;
    await_status(&dir, ELECTION_TIMEOUT).await?;
    let mut client = connect(&dir).await?;
    ensure!(
        is_confirmed,
        "after this, the service has no standby region; confirm with --yes"
    );

    let before = client.detach().await.map_err(explain)?;
    let was_paired = before.role != "none" || region::link_path(&dir).exists();
    region::end_link(&dir, before.generation)?;
    let text = if was_paired {
        "detached: the service has no standby region"
    } else {
        "the service was not paired with another region"
    };
    target.print(text.into(), json!({ "detached": was_paired }));
    Ok(())
}

/// Returns the pair's lines and JSON for `status`, if the cluster in `dir` is part of one.
pub(super) async fn summary(dir: &Path, is_running: bool) -> Option<(String, Value)> {
    shards::refuse_shard(dir, "--dir").ok()?;
    let has_link = region::link_path(dir).exists();
    let mut status = None;
    if is_running {
        let reply = tokio::time::timeout(STATUS_TIMEOUT, query(dir)).await;
        status = reply.ok().and_then(Result::ok);
    }

    let (mut text, mut result) = match status {
        Some(status) if has_link || status.role != "none" => (describe(&status), document(&status)),
        None if has_link => (describe_last_role(dir), json!({ "role": "unknown" })),
        _ => return None,
    };

    if result["standby_unencrypted"] == true {
        text += &format!("\n  warning: {}", plaintext::STATUS_WARNING);
    }
    if result["standby_smaller"] == true {
        text += &format!("\n  warning: {}", WORDING.explain(STANDBY_SMALLER));
    }
    let progress = WORDING.explain(&standby::progress(dir));
    if !progress.is_empty() && result["role"] != "source" {
        text += &format!("\n  copy: {progress}");
        result["copy"] = json!(progress);
    }
    if let Some(command) = standby::fork_command(dir) {
        let earlier = standby::earlier_fork_commands(dir).await;
        let lacking_key = archive_key::lacking_key(dir);
        text += &describe_archives(dir, &command, &earlier, lacking_key.as_deref());
        result["fork_command"] = json!(command);
        result["earlier_fork_commands"] = json!(earlier[..earlier.len().min(LISTED_ARCHIVES_MAX)]);
        result["archive_count"] = json!(earlier.len() + 1);
        result["archive_needs_key"] = json!(lacking_key);
    }
    Some((text, result))
}

/// Describes a paired service whose primary cannot be asked.
fn describe_last_role(dir: &Path) -> String {
    let detail = match last_role::read(dir).map(|last| last.is_writable) {
        _ if standby::progress(dir) == region::STARTING_COPY => "the service is restarting",
        Some(true) => "the service was last the source",
        Some(false) => {
            "the service was last the standby; if its disks or their key are lost, run \
             `pontoon dev resync`"
        }
        None => "if a standby's disks or their key are lost, run `pontoon dev resync`",
    };
    format!("region: unknown without a primary; {detail}")
}

/// Lists the commands that fork the archives in `dir`, unless those need the `lacking_key`.
fn describe_archives(
    dir: &Path,
    newest: &str,
    earlier: &[String],
    lacking_key: Option<&str>,
) -> String {
    let store = dir.join(region::UNREPLICATED_STORE);
    let store = store.display();
    if let Some(key_id) = lacking_key {
        return format!(
            "\n  warning: a fork of the data that a copy from the other region has replaced \
             needs the disk key {key_id}, which is not in the service's list of keys; add that \
             key, or delete {store}* if the key is lost"
        );
    }

    let mut text = format!("\n  to fork the data that the last copy has replaced, run: {newest}");
    for command in earlier.iter().take(LISTED_ARCHIVES_MAX) {
        text += &format!("\n  to fork the data that an earlier copy has replaced, run: {command}");
    }
    if earlier.len() > LISTED_ARCHIVES_MAX {
        let more = earlier.len() - LISTED_ARCHIVES_MAX;
        text += &format!("\n  archives in {store} that are not listed here: {more}");
    }
    text
}

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1000.0)
}

/// Describes up to where a standby has its source's writes.
fn extent(status: &RegionStatus) -> String {
    if status.current_ms == 0 {
        return "that it had received".into();
    }

    let time = stamp(status.current_ms);
    match status.index {
        0 => format!("up to {time}"),
        index => format!("up to {time} (its log index {index})"),
    }
}

fn describe(status: &RegionStatus) -> String {
    let peer = match status.peer.as_str() {
        "" => "an unknown address",
        peer => peer,
    };
    let mut text = match status.role.as_str() {
        "source" => format!("region: source, with its standby at {peer}"),
        "standby" => format!("region: standby of {peer}"),
        _ if status.is_suspended => return format!("region: {}", WORDING.explain(&status.problem)),
        _ => return "region: not paired".into(),
    };

    text += &format!("; generation {}", status.generation);
    if status.link_up {
        let lag = seconds(status.lag_ms);
        let bytes = grouped(status.lag_bytes);
        return text + &format!("\n  link up; the standby is {lag} and {bytes} bytes behind");
    }

    let problem = match status.problem.as_str() {
        "" => "connecting".into(),
        problem => WORDING.explain(problem),
    };
    text += &format!("\n  link down: {problem}");
    if !status.needs_copy && status.current_ms != 0 {
        text += &format!(
            "\n  the standby has the writes {}, {} ago",
            extent(status),
            seconds(status.lag_ms)
        );
    }
    text
}

fn document(status: &RegionStatus) -> Value {
    let measured = (!status.is_lag_unknown).then_some(status);
    json!({
        "role": status.role,
        "generation": status.generation,
        "peer": status.peer,
        "link_up": status.link_up,
        "problem": WORDING.explain(&status.problem),
        "lag_ms": measured.map(|status| status.lag_ms),
        "lag_bytes": measured.map(|status| status.lag_bytes),
        "current_time_ms": status.current_ms,
        "source_index": status.index,
        "needs_copy": status.needs_copy,
        "standby_unencrypted": status.is_standby_unencrypted,
        "standby_smaller": status.is_standby_smaller,
        "suspended": status.is_suspended,
    })
}
