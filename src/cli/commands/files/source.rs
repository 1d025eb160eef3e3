//! Reads the directory of `mokv push` into memory. Invalid paths, unsafe links and oversized files
//! are detected here, before the first write.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::paths::{DirPrefix, FileMap, check_path};
use crate::cli::exit::{CliError, note};
use crate::cli::file::with_path;
use crate::cli::quoting::display_name;
use crate::server::{MAX_KEY_BYTES, MAX_TXN_BYTES};

/// The maximum number of files and folders. It bounds the walk, because a few symbolic links to
/// folders can produce a tree of any size.
const MAX_ENTRIES: usize = 1_000_000;
/// The maximum total size of the files, all of which are held in memory.
const MAX_TOTAL_BYTES: usize = 2 << 30;

/// The contents of the directory to push, without hidden files and folders.
#[derive(Default)]
pub(super) struct PushDirectory {
    pub(super) files: FileMap,
    /// The paths of the folders that contain no file at any depth, such as a Git submodule that was
    /// not fetched. Deleting the keys below them with `--prune` is probably an accident.
    ///
    /// A folder with a hidden file such as `.gitkeep` is empty on purpose, and is not listed.
    /// `.git` does not count as such a file, because it exists before the checkout.
    pub(super) empty_folders: BTreeSet<Bytes>,
}

/// The state of the recursive walk through the directory.
struct DirectoryWalk<'a> {
    /// The directory's path as the user passed it, for messages.
    dir: &'a Path,
    prefix: &'a DirPrefix,
    /// The resolved paths of the folders from the root down to the current one. They are used to
    /// detect a cycle of links.
    ancestors: Vec<PathBuf>,
    source: PushDirectory,
    entry_count: usize,
    /// The number of hidden entries so far, other than `.git`.
    hidden_count: usize,
    total_bytes: usize,
}

pub(super) fn read(dir: &Path, prefix: &DirPrefix) -> Result<PushDirectory, CliError> {
    // `dir` may be a symbolic link that is switched during the walk. Resolve it once, so that all
    // files come from the same directory.
    let root = dir.canonicalize().map_err(|error| with_path(dir, error))?;
    if !root.is_dir() {
        return Err(with_path(dir, "it is no directory; write one file with `mokv set KEY <FILE`"));
    }

    let source = PushDirectory::default();
    let mut walk = DirectoryWalk {
        dir,
        prefix,
        ancestors: Vec::new(),
        source,
        entry_count: 0,
        hidden_count: 0,
        total_bytes: 0,
    };
    walk.add_folder(Path::new(""), root)?;
    Ok(walk.source)
}

impl DirectoryWalk<'_> {
    /// Adds the contents of a folder. `path` is relative to the pushed directory, and `real_path`
    /// is the absolute path with all links resolved.
    fn add_folder(&mut self, path: &Path, real_path: PathBuf) -> Result<(), CliError> {
        let display_path = self.dir.join(path);
        if self.ancestors.contains(&real_path) {
            return Err(with_path(
                &display_path,
                "it links to a folder that contains it; remove the link",
            ));
        }
        let entries = fs::read_dir(&real_path).map_err(|error| with_path(&display_path, error))?;

        self.ancestors.push(real_path);
        for entry in entries {
            let entry = entry.map_err(|error| with_path(&display_path, error))?;
            let inner = path.join(entry.file_name());
            match entry.file_name().as_encoded_bytes() {
                b".git" => {}
                name @ [b'.', ..] => {
                    self.hidden_count += 1;
                    if !name.starts_with(b".git") {
                        note!("skipping the hidden {}", display_name(self.dir.join(inner)));
                    }
                }
                _ => self.add_entry(&inner, entry.path())?,
            }
        }
        self.ancestors.pop();
        Ok(())
    }

    /// Adds a file, or a folder with its contents, after checking its path and following any link.
    /// `path` is relative to the pushed directory.
    fn add_entry(&mut self, path: &Path, mut real_path: PathBuf) -> Result<(), CliError> {
        let display_path = self.dir.join(path);
        let relative = path.as_os_str().as_encoded_bytes();
        check_path(relative).map_err(|problem| with_path(&display_path, problem))?;
        if self.prefix.key(relative).len() > MAX_KEY_BYTES {
            return Err(with_path(
                &display_path,
                format!("its key has more than {MAX_KEY_BYTES} bytes"),
            ));
        }

        self.entry_count += 1;
        if self.entry_count > MAX_ENTRIES || self.total_bytes > MAX_TOTAL_BYTES {
            let limits = format!("{MAX_ENTRIES} entries or {} GiB", MAX_TOTAL_BYTES >> 30);
            return Err(with_path(
                self.dir,
                format!("it has more than {limits}; push its folders one by one"),
            ));
        }

        if real_path.is_symlink() {
            real_path = self
                .resolve_link(&real_path)
                .map_err(|problem| with_path(&display_path, problem))?;
        }
        if real_path.is_dir() {
            let counts_before = (self.source.files.len(), self.hidden_count);
            self.add_folder(path, real_path)?;
            if (self.source.files.len(), self.hidden_count) == counts_before {
                self.source.empty_folders.insert(relative.to_vec().into());
            }
            return Ok(());
        }

        let content = read_file(&real_path).map_err(|problem| with_path(&display_path, problem))?;
        self.total_bytes += content.len();
        self.source.files.insert(relative.to_vec().into(), content.into());
        Ok(())
    }

    /// Resolves a symbolic link, and rejects a target that is outside the directory or hidden.
    ///
    /// Otherwise a link in a Git commit could publish the secrets of the machine that runs the
    /// push, which are often in `.env` or `.git/config`. Names that begin with two dots are
    /// allowed, because Kubernetes volumes link to such names.
    fn resolve_link(&self, link: &Path) -> Result<PathBuf, String> {
        let target =
            link.canonicalize().map_err(|error| format!("cannot follow the link: {error}"))?;
        let is_hidden = |name: &[u8]| name.starts_with(b".") && !name.starts_with(b"..");
        let place = match target.strip_prefix(&self.ancestors[0]) {
            Err(_) => "outside the directory",
            Ok(inner) if inner.iter().any(|name| is_hidden(name.as_encoded_bytes())) => "hidden",
            Ok(_) => return Ok(target),
        };
        Err(format!(
            "it links to {}, which is {place}; replace the link by a copy",
            display_name(&target)
        ))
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
        let problem = format!("it has {} bytes, which is too large for a value", metadata.len());
        return Err(std::io::Error::other(problem));
    }
    Ok(content)
}
