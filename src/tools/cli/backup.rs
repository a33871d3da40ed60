//! `pontoon backup`: writes a cluster's data and log to an archive, and restores a cluster from it.

pub(super) mod delete;
pub(super) mod destination;
mod prune;
mod replaced;
pub(crate) mod restore;
pub(super) mod rules;
mod seen;
mod shards;
mod stopped;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Subcommand;
use serde_json::json;

use pontoon_admin_client::grpc::Client;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::key::MasterKey;
use pontoon_backup::manifest::{Kind, Manifest};
use pontoon_backup::{self as backup, Repository, events, parse_store, writer};
use pontoon_common::clock::Clock;
use pontoon_common::input::{self, Moment, Zone};
use pontoon_common::secret;
use pontoon_common::time::stamp;
use pontoon_supervisor::{SavedSettings, archive_key};
use pontoon_term::{ExitStatus, Output, print};

use self::seen::Seen;
use self::shards::Printout;
use crate::admin::TargetArgs;
use crate::columns::{Column, table_of};

/// Create, verify and restore encrypted backups
///
/// An archive is a chain of full backups and the log between them, from which a cluster can be
/// restored to any point in time or log index. It is kept in a directory or in an object store
/// (s3://, az:// or gs://). Object store credentials come from the provider's usual environment
/// variables.
///
/// Each shard of a service has its own archive. These commands act on all of them.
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
pub(super) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Generate a master key, without which the backups cannot be read
    Keygen(KeygenArgs),
    /// Rotate the master key of all archives in a store
    ///
    /// Later backups get a new data key, which the old master key never opens. Stop the console
    /// first, and restart it with the new key afterwards.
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
    Create(SourceArgs),
    /// Archive the log entries written since the last backup
    #[command(
        after_help = "Example:\n  pontoon backup archive --dir ./cluster --store ./archive \\\n      --master-key master.key"
    )]
    Archive {
        #[command(flatten)]
        cluster: SourceArgs,
        /// Read the disks of the cluster with this id, which a restore in place replaced in --dir
        #[arg(long, value_name = "ID", requires = "dir")]
        #[arg(value_parser = pontoon_config::parse_cluster_id)]
        replaced: Option<String>,
        /// Read the disks of the stopped cluster in --dir, which must never run again
        #[arg(long, hide = true, requires = "dir", conflicts_with = "replaced")]
        stopped: bool,
        /// With --replaced, leave out the other shards of the service
        #[arg(long, hide = true, requires = "replaced")]
        single_shard: bool,
    },
    /// List the backups in an archive and check that their chain is intact
    #[command(
        after_help = "Example:\n  pontoon backup list --store ./archive --master-key master.key \\\n      --service dev-0123abcd"
    )]
    List {
        #[command(flatten)]
        place: ArchiveArgs,
        #[command(flatten)]
        of: ArchiveSelection,
    },
    /// Verify a full backup: restore it and compare its checksum with the recorded one
    Verify(VerifyArgs),
    /// Delete the backups that are needed only to restore to before a given time
    ///
    /// The full backup that takes their place is verified first. If it is damaged, an older one is
    /// kept.
    Prune(prune::PruneArgs),
    /// Restore the console's own database
    ///
    /// Save the result as console.db in the console's directory, then start the console.
    RestoreConsole(RestoreConsoleArgs),
    /// Let a console that has moved or was restored back up its database to a store
    ///
    /// Only one console directory writes these backups, so that a copy does not replace the
    /// original's. The console that has written them so far can no longer do so.
    #[command(after_help = "\
Example:
  pontoon backup take-over-console --store s3://bucket/path \\
      --master-key master.key --dir ./console")]
    TakeOverConsole {
        #[command(flatten)]
        place: ArchiveArgs,
        /// Console directory
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
    /// Restore an archive as a new cluster, or in place
    ///
    /// Without --time, --index or --full-backup, everything in the archive is restored. If a backup
    /// file is damaged, other files that lead to the same point are used; if there are none, the
    /// error names the last point that can be restored. The command prints how to start the
    /// restored cluster.
    Restore(Box<restore::RestoreArgs>),
    /// Alias for `create`
    #[command(after_help = CREATE_EXAMPLE)]
    Take(SourceArgs),
    /// Alias for `keygen`
    Key(KeygenArgs),
    /// Alias for `verify`
    Prove(VerifyArgs),
    /// Alias for `restore-console`
    Console(RestoreConsoleArgs),
}

const CREATE_EXAMPLE: &str = "\
Examples:
  pontoon backup create --dir ./cluster --store ./archive \\
      --master-key master.key
  pontoon backup create --addr db1:7379 --cluster-id c-1 --ca ca.pem \\
      --cert admin.pem --key admin.key --store ./archive --master-key master.key";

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
    of: ArchiveSelection,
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

#[derive(Debug, Clone, clap::Args)]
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
struct ArchiveSelection {
    /// Cluster id that names the archive, or that of any shard [default: the only service in the
    /// store]
    #[arg(long, value_name = "ID", value_parser = crate::lenient::trimmed)]
    service: Option<String>,
    /// Highest manifest number known to exist; an archive that ends earlier is rejected. With 0,
    /// the number that this machine's last backup has recorded applies
    #[arg(long, value_name = "N", default_value_t = 0)]
    seen: u64,
    /// Accept a copy of the archive that lacks the latest backups, such as an off-site one
    #[arg(long)]
    allow_older_copy: bool,
    /// Use only the archive of this shard [default: those of all shards]
    #[arg(long, value_name = "N")]
    shard: Option<u16>,
}

#[derive(Debug, clap::Args)]
#[command(
    group(clap::ArgGroup::new("nodes").args(["dir", "addr"]).required(true).multiple(true)),
    // Remove the conflicts of --dir, so that an environment variable such as PONTOON_CLUSTER_ID
    // does not make a backup with --dir fail.
    mut_arg("dir", |dir| dir
        .conflicts_with(clap::builder::Resettable::Reset)
        .help("Cluster directory; takes precedence over --addr"))
)]
struct SourceArgs {
    #[command(flatten)]
    place: ArchiveArgs,
    #[command(flatten)]
    target: TargetArgs,
    /// Make this directory the archive's writer, after the cluster has moved to another disk or
    /// machine
    #[arg(long, requires = "dir")]
    take_over: bool,
}

/// Parses a point in time, and tells the user which time zone was assumed.
pub(crate) fn parse_time(text: &str) -> anyhow::Result<Moment> {
    let moment = input::time(text, Clock::system().wall_ms(), &Zone::utc());
    let moment = moment.map_err(|e| anyhow!(e))?;
    if let Some(note) = moment.note() {
        eprintln!("backup: {note}");
    }
    Ok(moment)
}

pub(super) fn run(args: Args) -> anyhow::Result<ExitStatus> {
    pontoon_term::runtime(2)?.block_on(run_action(args.action))?;
    Ok(ExitStatus::Yes)
}

async fn run_action(action: Action) -> anyhow::Result<()> {
    match action {
        Action::Keygen(args) | Action::Key(args) => {
            let out = args.out;
            ensure!(
                !pontoon_common::fs::exists(&out)?,
                "{} already exists; refusing to overwrite a master key",
                out.display()
            );

            create_master_key(&out)?;
            eprintln!(
                "created {}; keep a copy of it separate from the backups",
                out.display()
            );
        }
        Action::Rekey {
            place,
            new_master_key,
        } => {
            place.ensure_exists()?;
            let old = place.load_master_key()?;
            let new = read_master_key(&new_master_key)?;

            let mut count = 0;
            let mut all = Repository::services(&place.store).await?;
            all.push(backup::CONSOLE.into());
            for service in &all {
                count += u64::from(Repository::rewrap(&place.store, service, &old, &new).await?);
            }
            // Fail if no archive was found. The --store may be wrong, and after a reported success
            // the user might delete the old key while the real archives still need it.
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
            shards::for_each_cluster(&cluster, create).await?;
            destination::record(&cluster);
        }
        Action::Archive {
            cluster,
            replaced: Some(id),
            single_shard,
            ..
        } => {
            replaced::archive(&cluster, &id, single_shard).await?;
        }
        Action::Archive {
            cluster,
            stopped: true,
            ..
        } => stopped::archive(&cluster)
            .await?
            .print(cluster.place.output),
        Action::Archive { cluster, .. } => {
            shards::for_each_cluster(&cluster, archive).await?;
            destination::record(&cluster);
        }
        Action::List { place, of } => list(&place, &of).await?,
        Action::Verify(args) | Action::Prove(args) => verify(args).await?,
        Action::RestoreConsole(args) | Action::Console(args) => {
            let RestoreConsoleArgs { place, to, days } = args;
            ensure!(
                !pontoon_common::fs::exists(&to)?,
                "{} already exists; choose another file",
                to.display()
            );

            let repository = place.open_repository(backup::CONSOLE, false).await?;
            let mut copies = repository.kept_names("db-").await?;
            // Ignore foreign files, such as `db-3.bak`.
            copies.retain(|(name, _)| name.len() == backup::generation(0).len());
            let Some((name, at_ms)) = copies.get(usize::try_from(days)?) else {
                bail!(
                    "only {} copies of the console's database exist; lower --days",
                    copies.len()
                );
            };

            let database = repository.kept(name).await?;
            secret::write_new(&to, &database).with_context(|| to.display().to_string())?;
            let at = stamp(*at_ms);
            print(
                place.output,
                || format!("wrote {}: the console's database as of {at}", to.display()),
                || json!({"file": to, "time": at}),
            );
        }
        Action::TakeOverConsole { place, dir } => {
            let shown = dir.display();
            ensure!(
                dir.join("console.db").is_file(),
                "{shown} has no console.db; pass the console's directory"
            );

            let repository = place.open_repository(backup::CONSOLE, false).await?;
            writer::take_over(&repository, &dir).await?;
            print(
                place.output,
                || format!("the console in {shown} now backs up its database to this store"),
                || json!({ "dir": dir }),
            );
        }
        Action::Prune(args) => prune::run(args).await?,
        Action::Restore(args) => restore::run(*args).await?,
    }
    Ok(())
}

async fn create(repository: &Repository, clients: Vec<Client>) -> anyhow::Result<Printout> {
    eprintln!("backup: creating a full backup");
    let on_retry =
        |error: &backup::Error| eprintln!("warning: trying another node after a {error}");
    let create = backup::base_from_any(repository, clients, on_retry);
    let created = with_progress(repository, create).await?;
    repair(repository).await?;
    Ok(describe_manifests(repository, &[created]))
}

async fn archive(repository: &Repository, clients: Vec<Client>) -> anyhow::Result<Printout> {
    if shards::is_new_shard(repository).await? {
        create(repository, clients.clone()).await?;
    }
    let created = backup::archive(repository, &clients).await?;
    repair(repository).await?;

    let inventory = Inventory::read(repository, 0).await?;
    if inventory.needs_full_backup() {
        warn_of_damage(repository, &inventory);
        eprintln!("warning: take a new full backup with `pontoon backup create`");
    }
    Ok(describe_manifests(repository, created.as_slice()))
}

/// Repairs the archive, so that each of its files has two intact copies.
async fn repair(repository: &Repository) -> anyhow::Result<()> {
    let repaired = with_progress(repository, backup::repair::run(repository, Duration::MAX)).await;
    let context = || format!("the backup is stored, but {}", events::REPAIR_FAILED);
    if let Some(text) = repaired.with_context(context)? {
        eprintln!("warning: {text}");
    }
    Ok(())
}

async fn list(place: &ArchiveArgs, of: &ArchiveSelection) -> anyhow::Result<()> {
    let archives = shards::open_archives(place, of).await?;
    shards::for_each_archive(place.output, &archives, async |repository| {
        let inventory = Inventory::read(repository, of.seen).await?;
        warn_of_damage(repository, &inventory);
        Ok(describe_manifests(repository, &inventory.manifests))
    })
    .await?;

    // Fail if a chain is broken, but only after listing the backups that remain.
    for archive in &archives {
        archive.explain(archive.repository.chain(of.seen).await)?;
    }
    Ok(())
}

async fn verify(args: VerifyArgs) -> anyhow::Result<()> {
    let archives = shards::open_archives(&args.place, &args.of).await?;
    ensure!(
        args.number.is_none() || archives.len() == 1,
        "each shard numbers its own backups; pass --shard with --number"
    );
    let scratch = args.scratch.unwrap_or_else(backup::spool::default_dir);

    shards::for_each_archive(args.place.output, &archives, async |repository| {
        eprintln!("backup: reading the full backup to verify it");
        let verify = pontoon_node::verify::verify(repository, args.of.seen, args.number, &scratch);
        let (manifest, keys) = with_progress(repository, verify).await?;
        warn_of_damage(repository, &Inventory::read(repository, 0).await?);

        let number = manifest.number;
        let index = manifest.part.last.index;
        Ok(Printout {
            text: format!(
                "full backup {number} at log index {index} verified: {keys} keys, checksum matches"
            ),
            json: json!({"number": number, "index": index, "keys": keys, "digest": manifest.part.digest}),
        })
    })
    .await
}

fn describe_manifests(repository: &Repository, manifests: &[Manifest]) -> Printout {
    let kind = |m: &Manifest| match m.part.kind {
        Kind::Base => "full".to_string(),
        Kind::Log => "log".to_string(),
    };
    let columns: &[Column<'_, Manifest>] = &[
        ("manifest", &|m| m.number.to_string()),
        ("kind", &kind),
        ("first", &|m| m.part.first.index.to_string()),
        ("last", &|m| m.part.last.index.to_string()),
        ("time", &|m| stamp(m.part.last_time_ms)),
        ("bytes", &|m| m.part.len.to_string()),
    ];

    let service = repository.service();
    Printout {
        text: match manifests {
            [] => format!("no new backups of {service}"),
            _ => format!("service {service}\n{}", table_of(manifests, columns)),
        },
        json: json!({"service": service, "manifests": manifests}),
    }
}

fn warn_of_damage(repository: &Repository, inventory: &Inventory) {
    if let Some(damage) = inventory.damage() {
        eprintln!(
            "warning: {}",
            events::damaged(repository.service(), &damage)
        );
    }
}

/// Removes temporary data, such as that of a failed restore. A failure to remove it, for example at
/// a mount point, is only printed, so that it does not hide the original error.
fn discard(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir) {
        eprintln!("backup: cannot remove {}: {error}", dir.display());
    }
}

pub(super) fn create_master_key(file: &Path) -> anyhow::Result<()> {
    secret::write(file, &MasterKey::generate()).with_context(|| file.display().to_string())
}

fn read_master_key(file: &Path) -> anyhow::Result<MasterKey> {
    // A command may open several archives, but a pipe can be read only once.
    static PIPED: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());
    let mut piped = PIPED.lock().unwrap_or_else(PoisonError::into_inner);

    let known = piped.get(file).cloned();
    let text = known.map_or_else(|| archive_key::read(file), Ok)?;
    if !file.is_file() {
        piped.insert(file.into(), text.clone());
    }
    MasterKey::parse(&text).context(file.display().to_string())
}

impl ArchiveArgs {
    fn load_master_key(&self) -> anyhow::Result<MasterKey> {
        read_master_key(&self.master_key)
    }

    /// Fails if --store names a local directory that does not exist, so that a mistyped path is not
    /// created by a command that only reads.
    fn ensure_exists(&self) -> anyhow::Result<()> {
        ensure!(
            self.store.contains("://") || Path::new(&self.store).is_dir(),
            "no such directory: {}",
            self.store
        );
        Ok(())
    }

    async fn open_repository(&self, service: &str, create: bool) -> anyhow::Result<Repository> {
        if !create {
            self.ensure_exists()?;
        }

        let opened = Repository::open(&self.store, &self.load_master_key()?, service, create).await;
        if let Err(error @ backup::Error::Reach(_)) = &opened {
            let all = Repository::services(&self.store).await.unwrap_or_default();
            if !all.is_empty() {
                bail!("{error}; the store has archives of {}", all.join(", "));
            }
        }
        Ok(opened?)
    }
}

impl SourceArgs {
    /// Returns a copy of the flags that selects the shard in `dir`.
    fn with_dir(&self, dir: &Path) -> SourceArgs {
        SourceArgs {
            place: self.place.clone(),
            target: self.target.with_dir(dir),
            take_over: self.take_over,
        }
    }

    /// Opens the archive and connects to the nodes that can supply a backup, standbys first. Fails
    /// if there is none.
    async fn open(&self) -> anyhow::Result<(Repository, Vec<Client>)> {
        let statuses = self.target.clone().open()?.query_all().await;
        let with_role = |role| {
            statuses
                .nodes
                .values()
                .filter(move |n| n.status.role == role)
        };
        let sources: Vec<_> = with_role("standby").chain(with_role("primary")).collect();
        let Some(first) = sources.first() else {
            bail!("no primary or standby is reachable: {}", statuses.summary());
        };

        let cluster_id = first.status.cluster_id.clone();
        let found = sources.iter().map(|node| node.client.clone()).collect();
        let repository = self.open_archive(&cluster_id).await?;
        self.seen(&repository).check().await?;
        if let Some(dir) = self.target.dir() {
            let settings = SavedSettings::read(dir, &[], &[])?.inherited();
            backup::settings::record(&repository, &settings).await?;
        }
        Ok((repository, found))
    }

    fn seen<'a>(&self, repository: &'a Repository) -> Seen<'a> {
        Seen::new(&self.place, repository, self.target.dir())
    }

    /// Opens a cluster's archive. Creates a missing one, unless a record shows that it had backups.
    async fn open_or_create(&self, cluster_id: &str) -> anyhow::Result<Repository> {
        let place = &self.place;
        let master = place.load_master_key()?;
        match Repository::open(&place.store, &master, cluster_id, false).await {
            Err(backup::Error::Reach(_)) => {
                seen::check_missing(place, cluster_id, self.target.dir())?;
                place.open_repository(cluster_id, true).await
            }
            opened => Ok(opened?),
        }
    }

    /// Opens a cluster's archive for writing. Only one cluster directory may write to an archive:
    /// with --dir, this checks or records which one (see [`writer::claim`]). With --addr, there is
    /// no such check.
    async fn open_archive(&self, cluster_id: &str) -> anyhow::Result<Repository> {
        let repository = self.open_or_create(cluster_id).await?;
        match self.target.dir() {
            Some(dir) if self.take_over => writer::take_over(&repository, dir).await?,
            Some(dir) => writer::claim(&repository, dir).await?,
            None => {}
        }
        if let Some(dir) = self.target.dir() {
            shards::record_archives(&repository, dir).await?;
        }
        Ok(repository)
    }
}

/// Runs `work` on an archive, and shows its progress on standard error.
async fn with_progress<T>(repository: &Repository, work: impl Future<Output = T>) -> T {
    pontoon_term::progress::reported("backup", || repository.progress(), work).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_store_url_is_rejected() {
        for valid in ["./archive", "a:b", "s3://b/p", "az://c/p", "gs://b/p"] {
            assert_eq!(parse_store(valid).unwrap(), valid);
        }
        for wrong in ["", "s3:/b/p", "s3:b", "s4://b/p"] {
            assert!(parse_store(wrong).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn rekey_fails_if_the_store_has_no_archive() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        std::fs::write(&key, "ab".repeat(32)).unwrap();
        std::fs::create_dir(dir.path().join("archive")).unwrap();

        for (store, expected) in [
            ("archive", "has no archive"),
            ("archiv", "no such directory"),
        ] {
            let place = ArchiveArgs {
                store: dir.path().join(store).display().to_string(),
                master_key: key.clone(),
                output: Output::Text,
            };
            let new_master_key = key.clone();
            let rekey = Action::Rekey {
                place,
                new_master_key,
            };
            let error = run_action(rekey).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(!dir.path().join("archiv").exists());
    }
}
