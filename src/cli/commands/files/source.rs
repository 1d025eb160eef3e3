//! Reads the directory of `mokv push`. Each fault is found here, before the first write.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::paths::{Files, Prefix, check_path};
use crate::cli::exit::{CliError, note};
use crate::cli::file::about;
use crate::cli::quoting::shown;
use crate::server::{MAX_KEY_BYTES, MAX_TXN_BYTES};

/// The most files and folders. A few links to folders can make a tree of any size.
const MAX_ENTRIES: usize = 1_000_000;
/// The most bytes of all files, which are held in memory.
const MAX_TOTAL_BYTES: usize = 2 << 30;

/// The contents of a directory, without what is hidden.
#[derive(Default)]
pub(super) struct Source {
    pub(super) files: Files,
    /// The paths of the folders that have no file at any depth, as a submodule that was not fetched. A hidden
    /// file such as `.gitkeep` shows that a folder is empty on purpose. `.git` does not: it precedes a checkout.
    pub(super) empty_folders: BTreeSet<Bytes>,
}

struct Walk<'a> {
    /// The directory as the user has named it, for messages.
    dir: &'a Path,
    prefix: &'a Prefix,
    /// The folders that are being read, without links. The first is the directory.
    open: Vec<PathBuf>,
    source: Source,
    entries: usize,
    /// The number of hidden entries so far, other than `.git`.
    hidden: usize,
    bytes: usize,
}

pub(super) fn read(dir: &Path, prefix: &Prefix) -> Result<Source, CliError> {
    // `dir` may be a link that is switched meanwhile, so it is resolved once.
    let root = dir.canonicalize().map_err(|error| about(dir, error))?;
    if !root.is_dir() {
        return Err(about(dir, "it is no directory; write one file with `mokv set KEY <FILE`"));
    }

    let source = Source::default();
    let mut walk = Walk { dir, prefix, open: Vec::new(), source, entries: 0, hidden: 0, bytes: 0 };
    walk.add_folder(Path::new(""), root)?;
    Ok(walk.source)
}

impl Walk<'_> {
    /// Adds the folder at `path` below the directory. `real` is its absolute path without links.
    fn add_folder(&mut self, path: &Path, real: PathBuf) -> Result<(), CliError> {
        let named = self.dir.join(path);
        if self.open.contains(&real) {
            return Err(about(&named, "it links to a folder that contains it; remove the link"));
        }
        let entries = fs::read_dir(&real).map_err(|error| about(&named, error))?;

        self.open.push(real);
        for entry in entries {
            let entry = entry.map_err(|error| about(&named, error))?;
            let inner = path.join(entry.file_name());
            match entry.file_name().as_encoded_bytes() {
                b".git" => {}
                name @ [b'.', ..] => {
                    self.hidden += 1;
                    if !name.starts_with(b".git") {
                        note!("skipping the hidden {}", shown(self.dir.join(inner)));
                    }
                }
                _ => self.add(&inner, entry.path())?,
            }
        }
        self.open.pop();
        Ok(())
    }

    fn add(&mut self, path: &Path, mut real: PathBuf) -> Result<(), CliError> {
        let named = self.dir.join(path);
        let relative = path.as_os_str().as_encoded_bytes();
        check_path(relative).map_err(|fault| about(&named, fault))?;
        if self.prefix.key(relative).len() > MAX_KEY_BYTES {
            return Err(about(&named, format!("its key has more than {MAX_KEY_BYTES} bytes")));
        }

        self.entries += 1;
        if self.entries > MAX_ENTRIES || self.bytes > MAX_TOTAL_BYTES {
            let most = format!("{MAX_ENTRIES} entries or {} GiB", MAX_TOTAL_BYTES >> 30);
            return Err(about(
                self.dir,
                format!("it has more than {most}; push its folders one by one"),
            ));
        }

        if real.is_symlink() {
            real = self.follow(&real).map_err(|fault| about(&named, fault))?;
        }
        if real.is_dir() {
            let before = (self.source.files.len(), self.hidden);
            self.add_folder(path, real)?;
            if (self.source.files.len(), self.hidden) == before {
                self.source.empty_folders.insert(relative.to_vec().into());
            }
            return Ok(());
        }

        let content = read_file(&real).map_err(|fault| about(&named, fault))?;
        self.bytes += content.len();
        self.source.files.insert(relative.to_vec().into(), content.into());
        Ok(())
    }

    /// Resolves a link. A commit must not be able to publish the secrets of the machine that pushes it, which
    /// are often in `.env` or `.git/config`. Kubernetes' volumes link to names with two dots, so those are allowed.
    fn follow(&self, link: &Path) -> Result<PathBuf, String> {
        let target =
            link.canonicalize().map_err(|error| format!("cannot follow the link: {error}"))?;
        let is_hidden = |name: &[u8]| name.starts_with(b".") && !name.starts_with(b"..");
        let place = match target.strip_prefix(&self.open[0]) {
            Err(_) => "outside the directory",
            Ok(inner) if inner.iter().any(|name| is_hidden(name.as_encoded_bytes())) => "hidden",
            Ok(_) => return Ok(target),
        };
        Err(format!("it links to {}, which is {place}; replace the link by a copy", shown(&target)))
    }
}

fn read_file(path: &Path) -> std::io::Result<Vec<u8>> {
    // Opening a pipe would block.
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Err(std::io::Error::other("it is a pipe, a socket or a device; move it away"));
    }

    let mut content = Vec::with_capacity((metadata.len() as usize).min(MAX_TXN_BYTES));
    File::open(path)?.take(MAX_TXN_BYTES as u64 + 1).read_to_end(&mut content)?;
    if content.len() > MAX_TXN_BYTES {
        let fault = format!("it has {} bytes, which is too large for a value", metadata.len());
        return Err(std::io::Error::other(fault));
    }
    Ok(content)
}
