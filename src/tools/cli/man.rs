//! `pontoon man`: writes a manual page for every command, for packaging.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Command;
use clap_mangen::Man;

use super::{ExitStatus, VERSION};

/// Write a manual page for every command
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  pontoon man /usr/local/share/man/man1")]
pub(super) struct Args {
    /// Directory for the pages; it is created if necessary
    dir: PathBuf,
}

pub(super) fn run(args: &Args, root: Command) -> anyhow::Result<ExitStatus> {
    std::fs::create_dir_all(&args.dir)
        .with_context(|| format!("cannot create {}", args.dir.display()))?;
    let mut root = root.disable_help_subcommand(true);
    root.build();
    write_pages(&root, &args.dir)?;
    Ok(ExitStatus::Yes)
}

fn write_pages(command: &Command, dir: &Path) -> anyhow::Result<()> {
    let man = Man::new(command.clone())
        .source(format!("Pontoon {VERSION}"))
        .manual("Pontoon Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;

    // clap_mangen puts the examples in a section named EXTRA, where roff joins their lines. Rename
    // the section, and keep the line breaks with `.nf`.
    let page = String::from_utf8(page)?
        .replace(".SH EXTRA\nExamples:\n", ".SH EXAMPLES\n.nf\n")
        .replace(".SH EXTRA\nExample:\n", ".SH EXAMPLES\n.nf\n");
    let path = dir.join(man.get_filename());
    std::fs::write(&path, page).with_context(|| format!("cannot write {}", path.display()))?;

    let mut visible = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    visible.try_for_each(|sub| write_pages(sub, dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_has_a_page_with_its_examples() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("man1");
        run(
            &Args { dir: dir.clone() },
            crate::command::<crate::Reduced>(),
        )
        .unwrap();
        for name in ["pontoon", "pontoon-backup", "pontoon-backup-verify"] {
            let page = std::fs::read_to_string(dir.join(format!("{name}.1"))).unwrap();
            assert!(page.contains(".SH EXAMPLES\n.nf\n  pontoon "), "{page}");
        }
        for hidden in ["pontoon-man.1", "pontoon-help.1"] {
            assert!(!dir.join(hidden).exists(), "{hidden}");
        }
    }
}
