//! Reads the directory of `mokv push` into memory. Invalid paths, unsafe links and oversized files are detected here, before the first write.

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

/// The maximum number of files and folders. It bounds the walk, because a few symbolic links to folders can produce a tree of any size.
const MAX_ENTRIES: usize = 1_000_000;
/// The maximum total size of the files, all of which are held in memory.
const MAX_TOTAL_BYTES: usize = 2 << 30;

/// The contents of the directory to push, without hidden files and folders.
#[derive(Default)]
pub(super) struct Source {
    pub(super) files: Files,
    /// The paths of the folders that contain no file at any depth, such as a Git submodule that was not fetched. A prune below them is probably an accident.
    ///
    /// A folder with a hidden file such as `.gitkeep` is empty on purpose, and is not listed. `.git` does not count as such a file, because it exists before the checkout.
    pub(super) empty_folders: BTreeSet<Bytes>,
}

/// The state of the recursive walk through the directory.
struct Walk<'a> {
    /// The directory's path as the user passed it, for messages.
    dir: &'a Path,
    prefix: &'a Prefix,
    /// The resolved paths of the folders from the root down to the current one. They are used to detect a cycle of links.
    open: Vec<PathBuf>,
    source: Source,
    entries: usize,
    /// The number of hidden entries so far, other than `.git`.
    hidden: usize,
    bytes: usize,
}

pub(super) fn read(dir: &Path, prefix: &Prefix) -> Result<Source, CliError> {
    // `dir` may be a symbolic link that is switched during the walk. Resolve it once, so that all files come from the same directory.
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
    /// Adds the contents of a folder. `path` is relative to the pushed directory, and `real` is the absolute path with all links resolved.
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

    /// Resolves a symbolic link, and rejects a target that is outside the directory or hidden.
    ///
    /// Otherwise a link in a Git commit could publish the secrets of the machine that runs the push, which are often in `.env` or `.git/config`. Names that begin with two dots are allowed, because Kubernetes volumes link to such names.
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
    // Check the file type first, because opening a named pipe would block.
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
