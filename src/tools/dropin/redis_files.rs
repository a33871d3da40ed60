//! Redis's files in the data directory: finds those that Redis would load, recognizes them again,
//! and replaces them.
//!
//! Invariant: at every moment of a replacement, Redis would load either the old or the new data.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use pontoon_common::fs::{self, exists};
use pontoon_migrate::import::manifest_files;

use crate::config::Config;
use crate::config::syntax::quote;

const CHECKSUM_BUFFER_LEN: usize = 256 * 1024;

/// The paths of Redis's files, relative to the working directory.
#[derive(Clone)]
pub(crate) struct RedisFiles {
    pub rdb: PathBuf,
    /// The append-only file of Redis 6 and earlier. Its name is the prefix of the later files.
    aof: PathBuf,
    aof_dir: PathBuf,
    manifest: PathBuf,
}

/// One complete copy of the data.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    /// The RDB file, the append-only file or the manifest.
    pub path: PathBuf,
    /// The files that hold the data.
    parts: Vec<PathBuf>,
    pub is_append_only: bool,
}

/// Recognizes the content of a [`Source`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// A hash of the files' inodes, sizes and times, which saves reading unchanged files.
    stamp: u64,
    checksum: u64,
}

impl Identity {
    /// Whether one of the `others` has the same content, even if in other files.
    pub(crate) fn has_content_of(&self, others: &[Identity]) -> bool {
        others.iter().any(|other| other.checksum == self.checksum)
    }
}

impl Source {
    pub(crate) fn file(path: &Path, is_append_only: bool) -> Source {
        Source {
            path: path.into(),
            parts: vec![path.into()],
            is_append_only,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        let sizes = self.parts.iter().filter_map(|part| part.metadata().ok());
        sizes.map(|metadata| metadata.len()).sum()
    }

    /// Computes the identity. The files are read only if no `known` identity has their stamp.
    pub(crate) fn identity(&self, known: &[Identity]) -> anyhow::Result<Identity> {
        let failed = |part: &Path| format!("cannot read {}", part.display());
        let mut hasher = Xxh3::new();
        for part in &self.parts {
            let found = part.metadata().with_context(|| failed(part))?;
            // Redis adds an empty incremental file when it starts.
            if found.len() == 0 {
                continue;
            }
            let time = [found.mtime(), found.mtime_nsec()].map(i64::cast_unsigned);
            for number in [found.ino(), found.len(), time[0], time[1]] {
                hasher.update(&number.to_le_bytes());
            }
        }
        let stamp = hasher.digest();
        if let Some(identity) = known.iter().find(|identity| identity.stamp == stamp) {
            return Ok(*identity);
        }

        let mut hasher = Xxh3::new();
        for part in &self.parts {
            hash_file(part, &mut hasher).with_context(|| failed(part))?;
        }
        let checksum = hasher.digest();
        Ok(Identity { stamp, checksum })
    }

    /// Keeps the files under `dir`, with the same relative paths.
    pub(crate) fn keep_in(&self, dir: &Path) -> io::Result<()> {
        let manifest = Some(&self.path).filter(|path| !self.parts.contains(path));
        for path in self.parts.iter().chain(manifest) {
            let copy = dir.join(path);
            std::fs::create_dir_all(copy.parent().unwrap_or(dir))?;
            link_or_copy(path, &copy)?;
            fs::sync_name(&copy)?;
        }
        fs::sync_dir_and_name(dir)
    }
}

impl RedisFiles {
    pub(crate) fn of(config: &Config) -> RedisFiles {
        let aof = config.text("appendfilename");
        let aof_dir = PathBuf::from(config.text("appenddirname"));
        RedisFiles {
            rdb: config.text("dbfilename").into(),
            aof: aof.into(),
            manifest: aof_dir.join(format!("{aof}.manifest")),
            aof_dir,
        }
    }

    /// Finds the files that Redis would load. Unlike Redis, this falls back to the RDB file if
    /// there is no append-only file, because starting empty would soon overwrite that file.
    pub(crate) fn source(&self, is_append_only: bool) -> anyhow::Result<Option<Source>> {
        if is_append_only && let Some(source) = self.append_only_source()? {
            return Ok(Some(source));
        }
        Ok(exists(&self.rdb)?.then(|| Source::file(&self.rdb, false)))
    }

    /// Finds all copies that can be read, whichever of them Redis would load.
    pub(crate) fn all_sources(&self) -> Vec<Source> {
        let sources = [self.source(false), self.append_only_source()];
        sources.into_iter().flatten().flatten().collect()
    }

    fn append_only_source(&self) -> anyhow::Result<Option<Source>> {
        if exists(&self.manifest)? {
            let parts = manifest_files(&self.manifest);
            return Ok(Some(Source {
                path: self.manifest.clone(),
                parts: parts.with_context(|| self.manifest.display().to_string())?,
                is_append_only: true,
            }));
        }

        let mut parts = self.numbered_files();
        parts.retain(|(_, path)| path.extension().is_some_and(|extension| extension == "aof"));
        ensure!(
            parts.is_empty(),
            "{} is missing, but its directory has append-only files; restore the manifest",
            self.manifest.display()
        );
        Ok(exists(&self.aof)?.then(|| Source::file(&self.aof, true)))
    }

    /// Whether the append-only file is a single file, as before Redis 7.
    pub(crate) fn has_single_aof(&self) -> bool {
        self.aof.exists() && !self.manifest.exists()
    }

    /// Makes the RDB file the content of the append-only file, too.
    pub(crate) fn publish_as_aof(&self, is_single_file: bool) -> io::Result<()> {
        if is_single_file {
            // Redis appends to this file, so it must not be a link to the RDB file.
            let temporary = temporary_name(&self.aof);
            copy(&self.rdb, &temporary)?;
            return fs::put(&temporary, &self.aof);
        }

        std::fs::create_dir_all(&self.aof_dir)?;
        let old = self.numbered_files();
        let number = 1 + old.iter().map(|(number, _)| *number).max().unwrap_or(0);
        let name = format!("{}.{number}.base.rdb", self.aof.display());
        link_or_copy(&self.rdb, &self.aof_dir.join(&name))?;
        fs::sync_dir_and_name(&self.aof_dir)?;

        let line = format!("file {} seq {number} type b\n", quote(name.as_bytes()));
        fs::replace(&self.manifest, line.as_bytes(), 0o644)?;

        // Redis would append to an old incremental file that has the name of its next one.
        old.iter()
            .try_for_each(|(_, path)| std::fs::remove_file(path))
    }

    /// The base files and incremental files, with their sequence numbers.
    fn numbered_files(&self) -> Vec<(u64, PathBuf)> {
        let prefix = format!("{}.", self.aof.display());
        let numbered = |entry: std::fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let (number, kind) = name.strip_prefix(&prefix)?.split_once('.')?;
            let is_part = matches!(kind, "base.rdb" | "base.aof" | "incr.aof");
            Some((number.parse().ok().filter(|_| is_part)?, entry.path()))
        };
        let entries = std::fs::read_dir(&self.aof_dir).into_iter().flatten();
        entries.flatten().filter_map(numbered).collect()
    }
}

/// The name under which the next content of a file is written. It is always the same, so that
/// crashes do not leave more and more files behind.
pub(crate) fn temporary_name(path: &Path) -> PathBuf {
    format!("temp-pontoon-{}", path.display()).into()
}

fn hash_file(path: &Path, hasher: &mut Xxh3) -> io::Result<()> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; CHECKSUM_BUFFER_LEN];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(()),
            len => hasher.update(&buffer[..len]),
        }
    }
}

fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    // A link to a symbolic link would not keep the data.
    let from = from.canonicalize()?;
    std::fs::hard_link(&from, to).or_else(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Err(error),
        _ => copy(&from, to),
    })
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut file = File::create(to)?;
    io::copy(&mut File::open(from)?, &mut file)?;
    file.sync_all()
}
