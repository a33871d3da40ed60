//! `pontoon disk-key`, which manages key files, and the flags that name a disk key.
//!
//! Invariant: no command here removes a key from a file, or prints one.

use std::fs::File;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_common::{fs, input, secret};
use pontoon_disk_key::{Keys, MasterKey, Source, parse_id};
use pontoon_supervisor::DiskKey;
use pontoon_term::{ExitStatus, Output, print};

// The flags that select a `DiskKey`. A doc comment here would replace a command's description.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct DiskKeyArgs {
    /// File with the key that encrypts the nodes' disks, from `pontoon disk-key generate`. Keep it
    /// on another disk; only its path is saved [default: the saved value, or no encryption]
    #[arg(long, value_name = "FILE")]
    disk_key: Option<PathBuf>,
    /// Shell command that prints what the --disk-key file would contain, for example by asking a
    /// key service
    #[arg(long, value_name = "COMMAND", conflicts_with = "disk_key")]
    disk_key_command: Option<String>,
}

impl DiskKeyArgs {
    pub(crate) fn key(&self) -> Option<DiskKey> {
        let file = self.disk_key.clone().map(DiskKey::File);
        file.or_else(|| self.disk_key_command.clone().map(DiskKey::Command))
    }
}

/// The disk key in the configuration of a node that is started by hand.
pub(crate) fn source_of(config: &pontoon_config::Node) -> Option<Source> {
    Source::from_settings(&config.disk_key, &config.disk_key_command)
}

/// Generate, rotate and retire the keys that encrypt disks
///
/// A key file has one key on each line. The first is the current key, and the others are previous
/// keys, which a disk needs until its node has noticed the change.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon disk-key generate /mnt/keys/disk.key
  pontoon disk-key rotate /mnt/keys/disk.key")]
pub(super) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a key file, which must not exist
    #[command(after_help = "Example:\n  pontoon disk-key generate /mnt/keys/disk.key")]
    Generate(KeyFile),
    /// Add a new current key to a key file, and keep the previous ones
    #[command(after_help = "Example:\n  pontoon disk-key rotate /mnt/keys/disk.key")]
    Rotate(KeyFile),
    /// Make keys that have vanished from a key file stop opening the disks
    ///
    /// A key that was lost or overwritten keeps opening the disks, because the file may be wrong.
    /// This adds a line to the file that confirms the change. Afterwards, the disks depend on the
    /// file's current key, so keep a copy of it.
    #[command(
        after_help = "Example:\n  pontoon disk-key retire /mnt/keys/disk.key c60f91494ae4541b"
    )]
    Retire {
        #[command(flatten)]
        file: KeyFile,
        /// Fingerprints of the keys, as the status or the warning shows them
        #[arg(value_name = "FINGERPRINT", required = true)]
        key_ids: Vec<String>,
    },
    /// Show the fingerprints of the keys in a file
    #[command(after_help = "Example:\n  pontoon disk-key list /mnt/keys/disk.key")]
    List(KeyFile),
}

#[derive(Debug, clap::Args)]
struct KeyFile {
    /// Key file
    #[arg(value_name = "FILE")]
    path: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let (Action::Generate(file)
    | Action::Rotate(file)
    | Action::Retire { file, .. }
    | Action::List(file)) = &args.action;
    match &args.action {
        Action::Generate(_) => generate(&file.path)?,
        Action::Rotate(_) => rotate(&file.path)?,
        Action::Retire { key_ids, .. } => retire(&file.path, key_ids)?,
        Action::List(_) => {}
    }

    let keys = Source::File(file.path.clone()).read()?;
    let ids = keys.ids();
    let mut lines = vec![format!("{}  current", ids[0])];
    lines.extend(ids[1..].iter().map(|id| format!("{id}  previous")));
    lines.extend(keys.retired().iter().map(|id| format!("{id}  retired")));
    print(
        file.output,
        || lines.join("\n"),
        || json!({ "key_id": ids[0], "previous": ids[1..], "retired": keys.retired() }),
    );
    Ok(ExitStatus::Yes)
}

fn generate(path: &Path) -> anyhow::Result<()> {
    let shown = path.display();
    ensure!(
        !path.exists(),
        "{shown} already exists; to change its key, use `pontoon disk-key rotate`"
    );

    let line = MasterKey::generate() + "\n";
    secret::write_new(path, line.as_bytes()).with_context(|| shown.to_string())?;
    eprintln!("created {shown}; without it the disks cannot be read, so keep a copy");
    Ok(())
}

fn rotate(path: &Path) -> anyhow::Result<()> {
    edit(path, |text, _| {
        Ok(format!("{}\n{text}", MasterKey::generate()))
    })?;

    let shown = path.display();
    eprintln!("added a key to {shown}; keep the previous keys until no disk needs them");
    Ok(())
}

fn retire(path: &Path, key_ids: &[String]) -> anyhow::Result<()> {
    edit(path, |text, keys| {
        let mut text = text.trim_end().to_string() + "\n";
        let mut retired = keys.retired().to_vec();
        for (number, key_id) in (1..).zip(key_ids) {
            // The argument may be a key, so the error does not quote it.
            let key_id = parse_id(key_id.trim()).with_context(|| {
                format!(
                    "fingerprint number {number} is invalid; pass the 16 hexadecimal digits that \
                     the status shows, and not the key itself"
                )
            })?;
            ensure!(
                key_id != keys.current().id(),
                "{key_id} is the current key of {}; run `pontoon disk-key rotate` first",
                path.display()
            );

            if !retired.contains(&key_id) {
                text.push_str(&Keys::retiring_line(&key_id));
                retired.push(key_id);
            }
        }
        Ok(text)
    })?;

    eprintln!(
        "each disk drops the retired keys when its node next reads {}; keep a copy of that file",
        path.display()
    );
    Ok(())
}

/// Replaces the key file `path` with the text that `change` makes of its text and its keys.
fn edit(
    path: &Path,
    change: impl FnOnce(&str, &Keys) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    // Resolve a symbolic link, so that its target is replaced and the link is kept. The file also
    // keeps its owner and mode, so that the nodes can still read it.
    let shown = path.display().to_string();
    let path = &path.canonicalize().context(shown.clone())?;

    // Two rotations at once could each drop the other's key, which nodes may already use.
    let directory = File::open(path.parent().unwrap_or(path)).context(shown.clone())?;
    directory.lock().context(shown.clone())?;

    let before = path.metadata().context(shown.clone())?;
    let previous = input::read_text(path).context(shown.clone())?;
    let keys = Keys::parse(&previous).context(shown.clone())?;

    let text = change(&previous, &keys)?;
    Keys::parse(&text).context(shown.clone())?;
    fs::replace(path, text.as_bytes(), before.mode() & 0o777).context(shown.clone())?;
    chown(path, Some(before.uid()), Some(before.gid())).context(shown)
}
