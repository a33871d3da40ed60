//! `pontoon backup`: writes a cluster's data and log to an archive, and restores a cluster from it.

pub(super) mod rules;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Subcommand;
use object_store::ObjectStoreScheme;
use serde_json::json;

use pontoon_admin_client::grpc::{self, Client};
use pontoon_backup::key::MasterKey;
use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::rules::{Installed, Replacement, Report, SavedRules};
use pontoon_backup::{self as backup, Repository};
use pontoon_common::clock::Clock;
use pontoon_common::input::{self, Moment, Zone};
use pontoon_common::secret;
use pontoon_common::time::stamp;
use pontoon_control::plan::Plan;
use pontoon_gateway::loading_responder::PROGRESS;
use pontoon_net::tls::peer::Credentials;
use pontoon_node::restore::{Restored, Target};
use pontoon_proto::Empty;
use pontoon_raft::types::Member;
use pontoon_supervisor as supervisor;
use pontoon_term::table;
use pontoon_term::{ExitStatus, Output, print};

/// Create, verify and restore encrypted backups
///
/// An archive is a chain of full backups and the log between them, from which a cluster can be
/// restored to any point in time or log index. It is kept in a directory or in an object store
/// (s3://, az:// or gs://). Object store credentials come from the provider's usual environment
/// variables.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon backup keygen --out master.key
  pontoon backup create --dir ./cluster --store ./archive \\
      --master-key master.key
  pontoon backup archive --dir ./cluster --store ./archive \\
      --master-key master.key
  pontoon backup list --store ./archive --master-key master.key \\
      --service dev-0123abcd
  pontoon backup restore --store ./archive --master-key master.key \\
      --service dev-0123abcd --to ./restored --port 6400 \\
      --time 2026-11-25T14:03:07Z")]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Generate a master key, without which the backups cannot be read
    Keygen(KeygenArgs),
    /// Rotate the master key of all archives in a store
    ///
    /// Stop the console first, and restart it with the new key afterwards.
    #[command(
        after_help = "Example:\n  pontoon backup rekey --store ./archive --master-key master.key \\\n      --new-master-key new.key"
    )]
    Rekey {
        #[command(flatten)]
        place: ArchiveArgs,
        /// File that holds the new master key
        #[arg(long, value_name = "FILE")]
        new_master_key: PathBuf,
    },
    /// Create a full backup, from a standby if one is available
    #[command(after_help = CREATE_EXAMPLE)]
    Create(Cluster),
    /// Archive the log entries written since the last backup
    #[command(
        after_help = "Example:\n  pontoon backup archive --dir ./cluster --store ./archive \\\n      --master-key master.key"
    )]
    Archive(Cluster),
    /// List the backups in an archive and check that their chain is intact
    #[command(
        after_help = "Example:\n  pontoon backup list --store ./archive --master-key master.key \\\n      --service dev-0123abcd"
    )]
    List {
        #[command(flatten)]
        place: ArchiveArgs,
        #[command(flatten)]
        of: Of,
    },
    /// Verify a full backup: restore it and compare its checksum with the recorded one
    Verify(VerifyArgs),
    /// Delete the backups that are needed only to restore to before a given time
    #[command(
        after_help = "Example:\n  pontoon backup prune --store ./archive --master-key master.key \\\n      --service dev-0123abcd --before 2026-11-12T00:00:00Z"
    )]
    Prune {
        #[command(flatten)]
        place: ArchiveArgs,
        #[command(flatten)]
        of: Of,
        /// Earliest point in time that must remain restorable, such as "7d ago" or
        /// "2026-11-12 00:00"; UTC unless a zone follows
        #[arg(long, value_name = "TIME")]
        before: String,
    },
    /// Restore the console's own database
    ///
    /// Save the result as console.db in the console's directory, then start the console.
    RestoreConsole(RestoreConsoleArgs),
    /// Restore an archive as a single-node cluster
    ///
    /// Without --time or --index, everything in the archive is restored. The command prints how to
    /// start the restored cluster.
    #[command(
        group(clap::ArgGroup::new("where").args(["to", "in_place"]).required(true)),
        after_help = "Example:\n  pontoon backup restore --store ./archive --master-key master.key \\\n      --service dev-0123abcd --to ./restored --port 6400 --index 12345"
    )]
    Restore {
        #[command(flatten)]
        place: ArchiveArgs,
        #[command(flatten)]
        of: Of,
        /// Directory for the new cluster
        #[arg(long, value_name = "DIR", requires = "port")]
        to: Option<PathBuf>,
        /// Replace the data and nodes of the stopped cluster in this directory. Its URI, CA, users,
        /// allow-list and settings are kept
        #[arg(long, value_name = "DIR", conflicts_with_all = ["to", "port", "plan", "memory", "bind", "service_host", "engines", "name"])]
        in_place: Option<PathBuf>,
        /// Port of the new service endpoint
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
        port: Option<u16>,
        /// Plan of the new cluster; it must be a single-node plan
        #[arg(long, value_enum, default_value_t = Plan::Hobbyist)]
        plan: Plan,
        /// Memory of the node, in MiB
        #[arg(long, value_name = "MB", value_parser = input::mebibytes)]
        memory: Option<u64>,
        /// Address on which the gateway listens [default: 127.0.0.1]
        #[arg(long, value_name = "ADDR")]
        bind: Option<IpAddr>,
        /// Host name in the service URI, for remote clients [default: localhost, or --bind]
        #[arg(long, value_name = "HOST", value_parser = supervisor::parse_host)]
        service_host: Option<String>,
        /// File that lists the Docker hosts for the nodes [default: run them as local processes]
        #[arg(long, value_name = "FILE")]
        engines: Option<PathBuf>,
        /// Domain name to include in the certificates [default: none]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Restore up to this log index
        #[arg(long, value_name = "N", conflicts_with = "time")]
        index: Option<u64>,
        /// Restore up to this time by the primary's clock, such as "10m ago" or "2026-11-25 14:03";
        /// UTC unless a zone follows
        #[arg(long, value_name = "TIME")]
        time: Option<String>,
        /// Give keys the TTL that they had at the restore point, instead of their original expiry
        /// time
        #[arg(long)]
        shift_expiry: bool,
        /// Start with the users, allow-list and settings in this file, the rules.json of a service
        /// [default: the cluster's current ones with --in-place, the backup's with --to]
        #[arg(long, value_name = "FILE")]
        rules: Option<PathBuf>,
        /// Let the default user log in only with the new cluster's own password
        #[arg(long, conflicts_with = "in_place")]
        new_password: bool,
    },
    /// Alias for `create`
    #[command(after_help = CREATE_EXAMPLE)]
    Take(Cluster),
    /// Alias for `keygen`
    Key(KeygenArgs),
    /// Alias for `verify`
    Prove(VerifyArgs),
    /// Alias for `restore-console`
    Console(RestoreConsoleArgs),
}

const CREATE_EXAMPLE: &str = "\
Example:
  pontoon backup create --dir ./cluster --store ./archive \\
      --master-key master.key";

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  pontoon backup keygen --out master.key")]
struct KeygenArgs {
    /// File to write; it must not exist
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pontoon backup verify --store ./archive --master-key master.key \\
      --service dev-0123abcd")]
struct VerifyArgs {
    #[command(flatten)]
    place: ArchiveArgs,
    #[command(flatten)]
    of: Of,
    /// Manifest number of the backup [default: the newest full backup]
    #[arg(long, value_name = "N")]
    number: Option<u64>,
    /// Directory for encrypted temporary files, about as large as the backup [default: $TMPDIR or
    /// /var/tmp]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pontoon backup restore-console --store ./console/archive \\
      --master-key master.key --to ./console/console.db")]
struct RestoreConsoleArgs {
    #[command(flatten)]
    place: ArchiveArgs,
    /// File to write; it must not exist
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Restore the daily copy from this many days before the newest, 0 to 6
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..7))]
    days: u64,
}

#[derive(Debug, clap::Args)]
struct ArchiveArgs {
    /// Backup store: a directory, s3://bucket/path, az://container/path or gs://bucket/path
    #[arg(long, value_name = "URL", env = "PONTOON_BACKUP_STORE", value_parser = parse_store)]
    store: String,
    /// File that holds the master key
    #[arg(long, value_name = "FILE", env = "PONTOON_MASTER_KEY")]
    master_key: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Debug, clap::Args)]
struct Of {
    /// Cluster id that names the archive [default: the only archive in the store]
    #[arg(long, value_name = "ID", value_parser = crate::cli::lenient::trimmed)]
    service: Option<String>,
    /// Highest manifest number known to exist; an archive that ends earlier is rejected
    #[arg(long, value_name = "N", default_value_t = 0)]
    seen: u64,
}

#[derive(Debug, clap::Args)]
struct Cluster {
    #[command(flatten)]
    place: ArchiveArgs,
    /// Cluster directory
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

/// Where archives are: a folder, or the URL of an object store. One that was typed wrong is not taken for a folder.
pub fn parse_store(text: &str) -> Result<String, String> {
    let text = input::trim_path(text);
    let is_store = match text.split_once(':') {
        Some((_, rest)) if rest.starts_with("//") => {
            url::Url::parse(text).is_ok_and(|url| ObjectStoreScheme::parse(&url).is_ok())
        }
        Some((scheme, _)) => input::find(scheme, ["s3", "az", "gs"]).is_none(),
        None => !text.is_empty(),
    };
    if is_store {
        Ok(text.to_string())
    } else {
        Err(
            "expected a directory, s3://bucket/path, az://container/path or gs://bucket/path"
                .into(),
        )
    }
}

/// Parses a point in time, and tells the user which time zone was assumed.
fn parse_time(text: &str) -> anyhow::Result<Moment> {
    let moment = input::time(text, Clock::system().wall_ms(), &Zone::utc());
    let moment = moment.map_err(|e| anyhow!(e))?;
    if let Some(note) = moment.note() {
        eprintln!("backup: {note}");
    }
    Ok(moment)
}

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often it is noted how far a restore has come.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A running primary logs the time twice a second, so a longer gap means that the log is missing.
const RESTORE_GAP_MAX_MS: u64 = 2000;

/// Carries it out.
pub fn run(args: Args) -> anyhow::Result<ExitStatus> {
    pontoon_term::runtime(2)?.block_on(act(args.action))?;
    Ok(ExitStatus::Yes)
}

async fn act(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Keygen(args) | Action::Key(args) => {
            let out = args.out;
            ensure!(
                !out.exists(),
                "{} already exists; refusing to overwrite a master key",
                out.display()
            );
            let key: [u8; 32] = rand::random();
            secret::write(&out, &hex::encode(key)).with_context(|| out.display().to_string())?;
            eprintln!(
                "created {}; keep a copy of it separate from the backups",
                out.display()
            );
        }
        Action::Rekey {
            place,
            new_master_key,
        } => {
            place.ensure_there()?;
            let (old, new) = (place.master()?, master_of(&new_master_key)?);
            let mut count = 0;
            let mut all = Repository::services(&place.store).await?;
            all.push(backup::CONSOLE.into());
            for service in &all {
                count += u64::from(Repository::rewrap(&place.store, service, &old, &new).await?);
            }
            // Who hears that all went well may throw the old key away.
            ensure!(
                count > 0,
                "{} has no archive; nothing was changed",
                place.store
            );
            let file = new_master_key.display();
            print(
                place.output,
                || {
                    format!(
                        "{count} archives now open only with {file}; keep a copy of that key \
                     separate from the backups"
                    )
                },
                || json!({ "archives": count }),
            );
        }
        Action::Create(cluster) | Action::Take(cluster) => {
            let (vault, mut clients) = cluster.open().await?;
            eprintln!("backup: creating a full backup");
            let made = backup::base(&vault, clients.swap_remove(0)).await?;
            cluster.place.tell(&vault, std::slice::from_ref(&made));
        }
        Action::Archive(cluster) => {
            let (vault, clients) = cluster.open().await?;
            let made = backup::archive(&vault, &clients).await?;
            cluster.place.tell(&vault, made.as_slice());
        }
        Action::List { place, of } => {
            let vault = place.vault(of.service, false).await?;
            let chain = vault.chain(of.seen).await?;
            place.tell(&vault, &chain);
        }
        Action::Verify(args) | Action::Prove(args) => {
            let VerifyArgs {
                place,
                of,
                number,
                scratch,
            } = args;
            let vault = place.vault(of.service, false).await?;
            let scratch = scratch.unwrap_or_else(backup::spool::default_dir);
            eprintln!("backup: reading the full backup to verify it");
            let (base, keys) =
                pontoon_node::verify::verify(&vault, of.seen, number, &scratch).await?;
            let (number, index) = (base.number, base.part.last.index);
            print(
                place.output,
                || {
                    format!(
                        "full backup {number} at log index {index} verified: {keys} keys, \
                         checksum matches"
                    )
                },
                || json!({"number": number, "index": index, "keys": keys, "digest": base.part.digest}),
            );
        }
        Action::RestoreConsole(args) | Action::Console(args) => {
            let RestoreConsoleArgs { place, to, days } = args;
            ensure!(
                !to.exists(),
                "{} already exists; choose another file",
                to.display()
            );
            let vault = place.vault(Some(backup::CONSOLE.into()), false).await?;
            let kept = vault.kept_names("db-").await?;
            let Some((name, at_ms)) = kept.get(usize::try_from(days)?) else {
                bail!(
                    "only {} copies of the console's database exist; lower --days",
                    kept.len()
                );
            };
            let plain = vault.kept(name).await?;
            secret::write_new(&to, &plain).with_context(|| to.display().to_string())?;
            let at = stamp(*at_ms);
            print(
                place.output,
                || format!("wrote {}: the console's database as of {at}", to.display()),
                || json!({"file": to, "time": at}),
            );
        }
        Action::Prune { place, of, before } => {
            let before = parse_time(&before)?.ms;
            let vault = place.vault(of.service, false).await?;
            let gone = vault.prune(of.seen, before).await?;
            print(
                place.output,
                || format!("deleted {gone} backup files"),
                || json!({"removed": gone}),
            );
        }
        Action::Restore {
            place,
            of,
            to,
            in_place,
            port,
            plan,
            memory,
            bind,
            service_host,
            engines,
            name,
            index,
            time,
            shift_expiry,
            rules,
            new_password,
        } => {
            ensure!(
                plan.nodes() == 1,
                "cannot restore with --plan {}: a restored cluster has one node, so use hobbyist \
                 or startup",
                plan.name()
            );
            let target = match (index, time.as_deref().map(parse_time).transpose()?) {
                (Some(index), _) => Target::Index(index),
                (_, Some(time)) if !time.is_now => {
                    Target::Time(backup::check_restore_time(time.ms).map_err(|e| anyhow!(e))?)
                }
                _ => Target::Newest,
            };
            let target = (target, shift_expiry);
            let given = rules.as_deref().map(rules::given).transpose()?;
            let vault = place.vault(of.service, false).await?;
            vault.chain(of.seen).await?;
            let ((done, installed), to) = match (to, in_place, port) {
                (Some(to), None, Some(port)) => {
                    let wanted = supervisor::SpecOverrides {
                        plan: Some(plan),
                        port: Some(port),
                        memory_mib: memory,
                        bind,
                        service_host,
                        engines,
                        name: name.unwrap_or_default(),
                        ..supervisor::SpecOverrides::default()
                    };
                    let rules = Replacement {
                        new_password,
                        ..replacement(&vault, given)
                    };
                    (into_folder(&vault, target, &to, &wanted, &rules).await?, to)
                }
                (None, Some(dir), None) => (in_the_place(&vault, target, &dir, given).await?, dir),
                _ => bail!("pass --to DIR and --port PORT, or --in-place DIR"),
            };
            let at = stamp(done.time_ms);
            if let (Target::Time(wanted), _) = target
                && wanted.saturating_sub(done.time_ms) > RESTORE_GAP_MAX_MS
            {
                eprintln!(
                    "warning: the archive has nothing between {at} and the requested time {}, so \
                     any writes in between were not restored",
                    stamp(wanted)
                );
            }
            let report = Report::of(&installed);
            print(
                place.output,
                || {
                    let shifted = done.shifted_ms.map_or(String::new(), |ms| {
                        format!("; expiry times shifted by {} s", ms / 1000)
                    });
                    format!(
                        "restored to log index {} ({at}) from the full backup at index \
                         {}{shifted}; start the cluster with: pontoon cluster start --dir {}\n\
                         the cluster has one node and a new cluster id; take a new full backup\n\
                         {}",
                        done.index,
                        done.base,
                        to.display(),
                        report.text("the backup")
                    )
                },
                || json!({"index": done.index, "term": done.term, "time_ms": done.time_ms, "base": done.base, "shifted_ms": done.shifted_ms, "dir": to, "rules": report}),
            );
        }
    }
    Ok(())
}

fn replacement(vault: &Repository, current: Option<SavedRules>) -> Replacement {
    current.map_or_else(Replacement::default, |saved| {
        saved.replacement(vault.service())
    })
}

async fn into_folder(
    vault: &Repository,
    target: (Target, bool),
    to: &Path,
    wanted: &supervisor::SpecOverrides,
    rules: &Replacement,
) -> anyhow::Result<(Restored, Installed)> {
    ensure!(
        // A try that failed left its lock.
        !to.exists() || std::fs::read_dir(to)?.all(|e| e.is_ok_and(|e| e.file_name() == "lock")),
        "{} is not empty; choose a new directory",
        to.display()
    );
    let mut folder = supervisor::ClusterDir::open(to, wanted)?;
    let node = folder
        .spec
        .nodes
        .first()
        .context("the cluster directory lists no node")?;
    let client = folder.spec.client_addr(node);
    let own = Member {
        peer_addr: folder.spec.peer_addr(node),
        announced: folder.spec.announced(node),
        client_addr: client,
        data: true,
    };
    let id = node.id;
    let data = folder.node_dir(id).join("data");
    let cluster = folder.spec.cluster_id.clone();
    // Before it is: what is left of one that was broken off is a node whose disk is gone, and no new cluster that begins empty.
    folder.set_formed(&[id])?;
    eprintln!("backup: reading the archive");
    let restore =
        pontoon_node::restore::restore_with(vault, target, &data, (id, own), &cluster, rules);
    match noted(vault, to, restore).await {
        Ok((done, installed)) => {
            rules::save(
                to,
                &SavedRules::installed(&cluster, done.term, done.index, &installed),
            );
            Ok((done, installed))
        }
        Err(error) => {
            // It was empty before, and half a node is none.
            drop(folder);
            discard(to);
            Err(error.into())
        }
    }
}

/// Removes what came of a restore that failed. Why that was is what is to be said, also where something stays, such as a mount point.
fn discard(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir) {
        eprintln!("backup: cannot remove {}: {error}", dir.display());
    }
}

/// Notes in the folder now and then how far a restore has come: whoever stands in for the service tells its clients, and the console
/// whoever waits for a fork.
async fn noted<T>(vault: &Repository, dir: &Path, restore: impl Future<Output = T>) -> T {
    let file = dir.join(PROGRESS);
    tokio::pin!(restore);
    let done = loop {
        if let Ok(done) = tokio::time::timeout(PROGRESS_INTERVAL, &mut restore).await {
            break done;
        }
        // Nothing depends on it.
        let _ = std::fs::write(&file, vault.progress());
    };
    let _ = std::fs::remove_file(&file);
    done
}

/// What a stopped cluster holds is replaced; until the last step it is what it was.
async fn in_the_place(
    vault: &Repository,
    target: (Target, bool),
    dir: &Path,
    given: Option<SavedRules>,
) -> anyhow::Result<(Restored, Installed)> {
    let mut folder = supervisor::hold(dir)?;
    let current = match given {
        None => rules::current(&folder).await,
        given => given,
    };
    let rules = replacement(vault, current);
    let node = folder.beside()?;
    let own = Member {
        peer_addr: folder.spec.peer_addr(&node),
        announced: folder.spec.announced(&node),
        client_addr: folder.spec.client_addr(&node),
        data: true,
    };
    let data = folder.node_dir(node.id).join("data");
    // What an attempt that was killed left there.
    match std::fs::remove_dir_all(&data) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            return Err(e).with_context(|| data.display().to_string());
        }
        _ => {}
    }
    let cluster = supervisor::new_cluster_id();
    eprintln!("backup: reading the archive");
    let restore =
        pontoon_node::restore::restore_with(vault, target, &data, (node.id, own), &cluster, &rules);
    let done = noted(vault, dir, restore).await;
    match done {
        Ok((done, installed)) => {
            folder.become_restored(node, &cluster)?;
            rules::save(
                dir,
                &SavedRules::installed(&cluster, done.term, done.index, &installed),
            );
            Ok((done, installed))
        }
        Err(error) => {
            discard(&folder.node_dir(node.id));
            Err(error.into())
        }
    }
}

fn master_of(file: &Path) -> anyhow::Result<MasterKey> {
    let path = file.display().to_string();
    let text = input::read_text(file).with_context(|| path.clone())?;
    MasterKey::parse(&text).context(path)
}

impl ArchiveArgs {
    fn master(&self) -> anyhow::Result<MasterKey> {
        master_of(&self.master_key)
    }

    /// Makes sure that a folder of archives exists: for who reads it, none is made by a name that was typed wrong.
    fn ensure_there(&self) -> anyhow::Result<()> {
        ensure!(
            self.store.contains("://") || Path::new(&self.store).is_dir(),
            "no such directory: {}",
            self.store
        );
        Ok(())
    }

    async fn vault(&self, service: Option<String>, make: bool) -> anyhow::Result<Repository> {
        if !make {
            self.ensure_there()?;
        }
        let service = match service {
            Some(service) => service,
            None => {
                let all = Repository::services(&self.store).await?;
                match all.as_slice() {
                    [one] => one.clone(),
                    [] => bail!("{} has no archive", self.store),
                    _ => bail!(
                        "{} has archives of {} services; select one with --service ({})",
                        self.store,
                        all.len(),
                        all.join(", ")
                    ),
                }
            }
        };
        let opened = Repository::open(&self.store, &self.master()?, &service, make).await;
        if let Err(error @ backup::Error::Reach(_)) = &opened {
            let all = Repository::services(&self.store).await.unwrap_or_default();
            if !all.is_empty() {
                bail!("{error}; the store has archives of {}", all.join(", "));
            }
        }
        Ok(opened?)
    }

    fn tell(&self, vault: &Repository, parts: &[Manifest]) {
        let text = || {
            if parts.is_empty() {
                return format!("no new backups of {}", vault.service());
            }
            let mut rows = vec![
                ["manifest", "kind", "first", "last", "time", "bytes"]
                    .map(String::from)
                    .to_vec(),
            ];
            for m in parts {
                let kind = match m.part.kind {
                    Kind::Base => "full",
                    Kind::Log => "log",
                };
                let (first, last) = (m.part.first.index, m.part.last.index);
                rows.push(vec![
                    m.number.to_string(),
                    kind.into(),
                    first.to_string(),
                    last.to_string(),
                    stamp(m.part.last_time_ms),
                    m.part.len.to_string(),
                ]);
            }
            format!("service {}\n{}", vault.service(), table(&rows))
        };
        let json = || json!({"service": vault.service(), "manifests": parts});
        print(self.output, text, json);
    }
}

impl Cluster {
    /// The archive, and the nodes to fill it from, at least one: standbys that answer first.
    async fn open(&self) -> anyhow::Result<(Repository, Vec<Client>)> {
        let spec = supervisor::read_spec(&self.dir)?
            .with_context(|| format!("no cluster found in {}", self.dir.display()))?;
        let credentials = Credentials::open(&spec.cluster_id, supervisor::credentials(&self.dir))?;
        let mut found: Vec<Client> = Vec::new();
        let mut reasons = Vec::new();
        for node in &spec.nodes {
            let addr = spec.peer_addr(node);
            let asked = async {
                let mut client =
                    grpc::connect(&credentials, &addr, Some(node.id), CONNECT_TIMEOUT).await?;
                let status = client
                    .status(Empty {})
                    .await
                    .map_err(|s| anyhow!("{}", s.message()))?;
                Ok::<_, anyhow::Error>((client, status.into_inner()))
            };
            match asked.await {
                Ok((client, status)) if status.role == "standby" => found.insert(0, client),
                Ok((client, status)) if status.role == "primary" => found.push(client),
                Ok((_, status)) => reasons.push(format!("node {} is {}", node.id, status.role)),
                Err(error) => reasons.push(format!("node {}: {error}", node.id)),
            }
        }
        ensure!(
            !found.is_empty(),
            "no primary or standby is reachable: {}",
            reasons.join("; ")
        );
        let vault = self.place.vault(Some(spec.cluster_id), true).await?;
        Ok((vault, found))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Poll;

    use super::*;

    #[test]
    fn a_store_that_was_typed_wrong_is_no_folder() {
        for right in ["./archive", "a:b", "s3://b/p", "az://c/p", "gs://b/p"] {
            assert_eq!(parse_store(right).unwrap(), right);
        }
        for wrong in ["", "s3:/b/p", "s3:b", "s4://b/p"] {
            assert!(parse_store(wrong).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn a_master_key_that_opens_no_archive_is_none_to_rely_on() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        std::fs::write(&key, "ab".repeat(32)).unwrap();
        std::fs::create_dir(dir.path().join("archive")).unwrap();
        for (folder, wrong) in [
            ("archive", "has no archive"),
            ("archiv", "no such directory"),
        ] {
            let place = ArchiveArgs {
                store: dir.path().join(folder).display().to_string(),
                master_key: key.clone(),
                output: Output::Text,
            };
            let new_master_key = key.clone();
            let rekey = Action::Rekey {
                place,
                new_master_key,
            };
            let error = act(rekey).await.unwrap_err().to_string();
            assert!(error.contains(wrong), "{error}");
        }
        assert!(!dir.path().join("archiv").exists());
    }

    #[test]
    fn a_restore_that_was_broken_off_leaves_no_cluster_that_begins_empty() {
        let top = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        let (store, to) = (top.path().join("archive"), top.path().join("to"));
        let master = MasterKey::parse(&"ab".repeat(32)).unwrap();
        let store = store.display().to_string();
        let vault = runtime.block_on(Repository::open(&store, &master, "one", true));
        let vault = vault.unwrap();
        // What reads the archive waits behind this, so that the restore is under way when it ends.
        let (end, held) = std::sync::mpsc::channel::<()>();
        drop(runtime.spawn_blocking(move || held.recv()));
        let wanted = supervisor::SpecOverrides {
            plan: Some(Plan::Hobbyist),
            port: supervisor::free_ports(1).unwrap().pop(),
            ..supervisor::SpecOverrides::default()
        };
        runtime.block_on(async {
            let target = (Target::Newest, false);
            let rules = Replacement::default();
            let mut restore = pin!(into_folder(&vault, target, &to, &wanted, &rules));
            let polled = poll_fn(|cx| Poll::Ready(restore.as_mut().poll(cx))).await;
            assert!(polled.is_pending());
        });
        drop(end);
        let folder =
            supervisor::ClusterDir::open(&to, &supervisor::SpecOverrides::default()).unwrap();
        assert_eq!(folder.lost("node 1")(), Some("its data is missing"));
    }
}
