//! Updates the directory of `mokv pull` atomically. That directory is a symbolic link to a
//! *generation*: a numbered folder with one complete set of files. The *record* is the three files
//! `last`, `cluster` and `gone-back`, with which a later pull detects that the cluster has lost
//! data.
//!
//! ```text
//!   conf -> .conf.mokv/8
//!   .conf.mokv/          the state directory, which the running pull has locked
//!       7/               the previous generation, for programs that are still reading it
//!       8/               the current generation
//!       8.done           marks that the user's command has succeeded for generation 8
//!       last             the revision and the keys of the last pull
//!       cluster          the id of the cluster that it read
//!       gone-back        marks that the cluster has lost most of these keys
//!       9/, link, old/   a switch in progress, or leftovers of a killed pull
//! ```
//!
//! A generation is synced to disk before the link points to it, and is never changed afterwards. It
//! consists only of newly created folders and regular files, so no write can follow a symbolic
//! link. Generations are numbered by a counter and not by revision, because revisions can repeat
//! after a restore. If a leftover cannot be removed, the pull warns, and the counter skips its
//! number.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink,
};
use std::path::{Path, PathBuf};

use nix::libc::SYS_fchownat;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx, syncfs};
use rustix::process::geteuid;

use super::paths::{DirPrefix, FileMap, check_path, is_folder, parent_folders};
use super::record::{PullOrigin, PullRecord};
use crate::cli::exit::{CliError, warning};
use crate::cli::file::{directory_of, with_path};
use crate::cli::quoting::display_name;
use crate::server::seccomp;

/// Up to this many files are synced one by one. For more, a single `syncfs` is faster, although it
/// also waits for the writes of other programs.
const MAX_INDIVIDUAL_SYNCS: usize = 100;
/// The setgid mode bit. New files in a folder with this bit inherit the folder's group.
const SET_GROUP_ID: u32 = 0o2000;
const STATE_DIR_SUFFIX: &str = ".mokv";
/// The temporary name of the symbolic link to a new set of files. The link is then renamed over the
/// user's directory path, which switches all files at once.
const NEXT_LINK: &str = "link";
/// The name that a folder of outdated files gets just before it is deleted. A program that still
/// uses the old path then gets an error, instead of seeing a half-deleted folder.
const TRASH_DIR: &str = "old";

/// The directory that a pull writes, locked against other pulls.
pub(super) struct PullDirectory {
    /// The directory path that the user passed to `mokv pull`. It becomes a symbolic link to the
    /// folder with the current files, so that all files can be replaced at once.
    link: PathBuf,
    /// The hidden sibling directory that holds the generations (the numbered sets of files).
    state_dir: PathBuf,
    /// An open handle of `state_dir`. It holds the file lock that keeps a second `mokv pull` from
    /// writing the same directory.
    state_dir_handle: File,
    /// The permission bits of the pulled files, from `--mode`. The modes of their folders are
    /// derived from it.
    file_mode: u32,
    /// The number of the generation (the folder of files) that the link pointed to before. The
    /// cleanup keeps it for programs that are still reading it.
    previous_generation: u64,
    /// The outdated files and folders in `state_dir` that the last call of `clean` failed to
    /// delete. They are remembered so that each gets only one warning.
    unremovable: BTreeSet<PathBuf>,
}

impl PullDirectory {
    /// Opens and locks `dir`, which must be missing, empty, or the link of an earlier pull.
    pub(super) fn open(dir: &Path, file_mode: u32) -> Result<PullDirectory, CliError> {
        let name = dir.file_name().ok_or_else(|| unusable_error(dir, "it cannot become a link"))?;

        // Remove any trailing slash. The path will be a symbolic link, and with a trailing slash,
        // system calls would act on the folder that it points to instead of on the link.
        let link = dir.with_file_name(name);
        let state_dir = dir.with_file_name(OsString::from_iter([
            ".".as_ref(),
            name,
            STATE_DIR_SUFFIX.as_ref(),
        ]));

        // Fail now if the pull may not replace the user's path, for example because it is a
        // non-empty directory. Otherwise the hidden state directory would be created next to it for
        // nothing.
        current_generation(&link, &state_dir)?;
        if is_within_generation(&state_dir) {
            return Err(with_path(
                &link,
                "it is inside the directory of another pull, whose next switch would drop it",
            ));
        }

        let state_dir_handle = lock_state_dir(&link, &state_dir, file_mode)?;
        let previous_generation = current_generation(&link, &state_dir)?.saturating_sub(1);
        Ok(PullDirectory {
            link,
            state_dir,
            state_dir_handle,
            file_mode,
            previous_generation,
            unremovable: BTreeSet::new(),
        })
    }

    /// Writes `files` into a new numbered folder (a generation), and switches the link to it.
    /// Returns false, and changes nothing, if the current generation already has these files. The
    /// caller should call [`PullDirectory::clean`] afterwards.
    pub(super) fn update(&mut self, files: &FileMap) -> Result<bool, CliError> {
        // The hidden directory that holds the pulled files may have been deleted while `--watch`
        // runs, as by a deployment that empties its parent. Create and lock it again, with its
        // former Unix group, so that services in that group can still read the files.
        if !self.state_dir.exists() {
            let former = self
                .state_dir_handle
                .metadata()
                .map_err(|error| with_path(&self.state_dir, error))?;
            self.state_dir_handle = lock_state_dir(&self.link, &self.state_dir, self.file_mode)?;
            if former.mode() & SET_GROUP_ID != 0 {
                self.set_inherited_group(former.gid());
            }
        }

        let current = current_generation(&self.link, &self.state_dir)?;
        let group = self.wanted_group();
        let equal = self.count_equal(&self.generation_path(current), Path::new(""), files, group);
        if equal == Some(files.len()) {
            return Ok(false);
        }

        // First delete what a killed `mokv pull` has left behind. Its incomplete folder takes disk
        // space, and its temporary symbolic link would make creating the new one fail.
        self.clean();
        if let Some(group) = group {
            self.set_inherited_group(group);
        }

        let next = self.next_free_number(current);
        let switched = self.write_generation(next, files).and_then(|()| {
            self.switch(current, next).map_err(|error| with_path(&self.link, error))
        });

        // If writing the files or switching the symbolic link failed, delete the new, unused folder
        // to free its disk space.
        switched.inspect_err(|_| self.clean())?;
        let group_has_access = self.file_mode & 0o070 != 0;
        if group_has_access && let Some(group) = group {
            self.warn_if_wrong_group(group, files);
        }
        Ok(true)
    }

    /// Returns the path of a marker file if the user's command (typically a reload) has yet to
    /// succeed for the current files. The caller creates that file after the success, so that later
    /// pulls do not repeat the command. Returns `None` if the marker exists, or if no files have
    /// been pulled yet.
    pub(super) fn missing_done_marker(&self) -> Result<Option<PathBuf>, CliError> {
        let current = current_generation(&self.link, &self.state_dir)?;
        let marker = self.done_marker_path(current);
        Ok((self.generation_path(current).exists() && !marker.exists()).then_some(marker))
    }

    /// Returns the cluster, the revision and the keys that the last pull stored, or `None` if the
    /// files of that pull no longer exist.
    pub(super) fn read_record(&self) -> Option<PullRecord> {
        let has_files = self.link.is_symlink() && self.link.exists();
        if has_files { PullRecord::read(&self.state_dir) } else { None }
    }

    /// Stores the cluster, the revision and the keys from which the current files were written.
    pub(super) fn write_record(&self, origin: PullOrigin, prefix: &DirPrefix, files: &FileMap) {
        self.warn_if_record_failed(PullRecord::write(&self.state_dir, origin, prefix, files));
    }

    /// Stores that the cluster was rolled back and has lost the keys of the current files. The next
    /// [`PullDirectory::write_record`] clears the marker.
    pub(super) fn mark_rolled_back(&self) {
        self.warn_if_record_failed(PullRecord::write_rolled_back(&self.state_dir));
    }

    /// Warns if the cluster id, revision and keys of this pull could not be saved, because the next
    /// pull needs them to detect a cluster that has lost its data. The pull does not fail, because
    /// the pulled files themselves are correct.
    fn warn_if_record_failed(&self, written: io::Result<()>) {
        if let Err(error) = written {
            let problem = with_path(&self.state_dir, error);
            warning!("{problem}; the next pull may not notice an emptied cluster");
        }
    }

    fn generation_path(&self, number: u64) -> PathBuf {
        self.state_dir.join(number.to_string())
    }

    fn done_marker_path(&self, number: u64) -> PathBuf {
        self.generation_path(number).with_extension("done")
    }

    /// Returns the number that names the next folder of pulled files: the first after `current` for
    /// which neither a folder `N` nor a file `N.done` exists. `N.done` means that the user's
    /// command has succeeded for folder `N`, so a stale one would suppress the command for the new
    /// files.
    fn next_free_number(&self, current: u64) -> u64 {
        let exists = |path: PathBuf| path.symlink_metadata().is_ok();
        let mut number = current + 1;
        while exists(self.generation_path(number)) || exists(self.done_marker_path(number)) {
            number += 1;
        }
        number
    }

    /// Returns the Unix group that the next set of files must have: that of the empty directory
    /// which the operator prepared, or one that the operator has assigned to the current files.
    /// Without it, a service in that group could not read the new files.
    fn wanted_group(&self) -> Option<u32> {
        let link = self.link.symlink_metadata().ok()?;
        let group = self.link.metadata().ok()?.gid();

        // `self.link` is either still the operator's empty directory, whose group applies, or a
        // symbolic link to the folder of current files. The link and that folder were created in
        // the same directory, and so with the same group. If they differ now, the operator has run
        // `chgrp` on the folder, and the next files must get that group too.
        (link.is_dir() || link.gid() != group).then_some(group)
    }

    /// Sets `group` and the setgid bit on the state directory, so that all new files inherit the
    /// group. This fails, often silently, if the user is not in the group, so
    /// [`PullDirectory::warn_if_wrong_group`] checks the result later.
    fn set_inherited_group(&self, group: u32) {
        // A seccomp filter may kill the process for calling `chown`.
        if seccomp::survives(&[SYS_fchownat]) != Ok(true) {
            return;
        }
        let _checked_later = chown(&self.state_dir, None, Some(group)).and_then(|()| {
            let mode = self.state_dir.metadata()?.mode() | SET_GROUP_ID;
            fs::set_permissions(&self.state_dir, Permissions::from_mode(mode))
        });
    }

    fn warn_if_wrong_group(&self, group: u32, files: &FileMap) {
        let first = files.keys().next().map(|path| self.link.join(OsStr::from_bytes(path)));
        if first.and_then(|path| path.metadata().ok()).is_some_and(|file| file.gid() != group) {
            let problem = format!(
                "the files cannot get the directory's group {group}; if a service needs that, \
                 pull as a member of the group, and give it to the directory again"
            );
            warning!("{}", with_path(&self.link, problem));
        }
    }

    /// Compares the pulled files on disk below `generation_dir/folder` with `files`, and returns
    /// their number. Returns `None` if any of them is not in `files`, or has different contents,
    /// mode or group. If the total equals `files.len()`, nothing needs to be written.
    fn count_equal(
        &self,
        generation_dir: &Path,
        folder: &Path,
        files: &FileMap,
        group: Option<u32>,
    ) -> Option<usize> {
        let count = |entry: fs::DirEntry| {
            let path = folder.join(entry.file_name());
            let metadata = entry.metadata().ok()?;
            if metadata.is_dir() && is_folder(files, path.as_os_str().as_bytes()) {
                return self.count_equal(generation_dir, &path, files, group);
            }

            let content = files.get(path.as_os_str().as_bytes())?;
            let is_equal = metadata.is_file()
                && metadata.mode() & 0o777 == self.file_mode
                && group.is_none_or(|group| metadata.gid() == group)
                && metadata.len() == content.len() as u64
                && fs::read(entry.path()).ok()? == *content;
            is_equal.then_some(1)
        };
        fs::read_dir(generation_dir.join(folder)).ok()?.map(|entry| count(entry.ok()?)).sum()
    }

    /// Writes `files` into a new folder named `number`, and syncs it to disk. Programs do not see
    /// the files until `switch` points the symbolic link at that folder.
    fn write_generation(&self, number: u64, files: &FileMap) -> Result<(), CliError> {
        assert!(files.keys().all(|path| check_path(path).is_ok()), "a path leaves the directory");
        let generation_dir = self.generation_path(number);
        let apply_at = |path: &[u8], action: &dyn Fn(&Path) -> io::Result<()>| {
            let path = OsStr::from_bytes(path);
            action(&generation_dir.join(path))
                .map_err(|error| with_path(&self.link.join(path), error))
        };

        // The set is sorted, so each folder is created before its subfolders.
        let all_folders = BTreeSet::from_iter(
            files.keys().flat_map(|path| parent_folders(path)).chain([&b""[..]]),
        );
        for folder in &all_folders {
            apply_at(folder, &|path| create_folder(path, self.file_mode))?;
        }
        for (path, content) in files {
            apply_at(path, &|path| create_file(path, content, self.file_mode))?;
        }

        if files.len() > MAX_INDIVIDUAL_SYNCS {
            return syncfs(&self.state_dir_handle).map_err(|error| with_path(&self.link, error));
        }
        let mut paths = files.keys().map(|path| &path[..]).chain(all_folders);
        paths.try_for_each(|path| apply_at(path, &|path| File::open(path)?.sync_all()))
    }

    /// Repoints the user's directory path, a symbolic link, from the folder numbered `current` to
    /// the folder numbered `number`. It uses an atomic rename, so programs see either all old files
    /// or all new ones.
    fn switch(&mut self, current: u64, number: u64) -> io::Result<()> {
        // The link is relative, so that it also works if the parent directory is mounted into a
        // container.
        let state_dir = Path::new(self.state_dir.file_name().expect("the home has a name"));
        let next = self.state_dir.join(NEXT_LINK);
        symlink(state_dir.join(number.to_string()), &next)?;
        set_folder_mode(&self.state_dir, self.file_mode)?;
        self.state_dir_handle.sync_all()?;

        // On the first pull, the user's path may still be an empty directory. Remove it, because
        // `rename` cannot replace a directory with a symbolic link.
        if !self.link.is_symlink() && self.link.is_dir() {
            fs::remove_dir(&self.link)?;
        }
        fs::rename(next, &self.link)?;
        self.previous_generation = current;

        // Sync the rename if possible. The parent directory may be writable but not readable, and
        // then cannot be opened.
        File::open(directory_of(&self.link)).map_or(Ok(()), |parent| parent.sync_all())
    }

    /// Deletes outdated folders of pulled files, and any temporary files of a killed pull. It keeps
    /// the current folder, the previous one for programs that are still reading it, and the
    /// bookkeeping files that the next pull needs. A failure causes only a warning, because no
    /// program reads what remains.
    pub(super) fn clean(&mut self) {
        // Skip the cleanup on either error. If the user's path is not a symbolic link that
        // `mokv pull` made, the next `update` reports that. If `state_dir` is missing, there is
        // nothing to delete, and `update` creates it again.
        let Ok(current) = current_generation(&self.link, &self.state_dir) else { return };
        let Ok(entries) = fs::read_dir(&self.state_dir) else { return };

        let is_leftover = |name: &str| match name.strip_suffix(".done") {
            Some(marked) => marked.parse().is_ok_and(|number: u64| number != current),
            None if name == NEXT_LINK || name == TRASH_DIR => true,
            None => name
                .parse()
                .is_ok_and(|number: u64| ![current, self.previous_generation].contains(&number)),
        };
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let mut leftovers = Vec::from_iter(names.filter(|name| is_leftover(name)));

        // Delete `TRASH_DIR` first. `remove` renames every other folder to that name before
        // deleting it, which fails while a non-empty folder has the name.
        leftovers.sort_by_key(|name| name != TRASH_DIR);

        let mut unremovable = BTreeSet::new();
        for name in leftovers {
            let Err((path, error)) = self.remove(&name) else { continue };
            if !self.unremovable.contains(&path) {
                let path = display_name(&path);
                warning!("cannot remove {path}: {error}; remove it to free its space");
            }
            unremovable.insert(path);
        }
        self.unremovable = unremovable;
    }

    /// Removes a file or a folder from the state directory. On failure, returns the path at which
    /// it remains.
    fn remove(&self, name: &str) -> Result<(), (PathBuf, io::Error)> {
        let mut path = self.state_dir.join(name);
        let removed = if path.is_dir() {
            // Rename the folder before deleting it, so that a program that still reads these old
            // files gets an error instead of seeing only some of them. On overlayfs, renaming fails
            // if the folder is part of the container's image; it is then deleted under its own
            // name.
            let trash = self.state_dir.join(TRASH_DIR);
            if fs::rename(&path, &trash).is_ok() {
                path = trash;
            }
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        };
        removed.map_err(|error| (path, error))
    }
}

impl Drop for PullDirectory {
    /// Removes the hidden directory that holds the pulled files if it is empty, so that a pull that
    /// never wrote any files leaves nothing behind.
    fn drop(&mut self) {
        let _not_empty = fs::remove_dir(&self.state_dir);
    }
}

/// Creates the state directory if it is missing, and locks it against other pulls.
fn lock_state_dir(link: &Path, state_dir: &Path, file_mode: u32) -> Result<File, CliError> {
    let created = fs::create_dir_all(directory_of(state_dir))
        .and_then(|()| create_folder(state_dir, file_mode));
    match created {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) if link.is_dir() => {
            return Err(unusable_error(link, &format!("cannot write beside it: {error}")));
        }
        Err(error) => return Err(with_path(link, error)),
    }

    // Check the owner: in a shared parent directory, another user could have created the state
    // directory to control the files.
    let metadata = state_dir.symlink_metadata().map_err(|error| with_path(state_dir, error))?;
    if !metadata.is_dir() || metadata.uid() != geteuid().as_raw() {
        return Err(with_path(
            state_dir,
            "it is no directory of this user; pull as its owner, or remove it",
        ));
    }

    let handle = File::open(state_dir).map_err(|error| with_path(state_dir, error))?;
    match handle.try_lock() {
        Ok(()) => Ok(handle),
        Err(TryLockError::WouldBlock) => {
            Err(with_path(link, "another `mokv pull` is using it; stop that first"))
        }
        Err(TryLockError::Error(error)) => Err(with_path(state_dir, error)),
    }
}

/// Returns whether `path` lies inside a folder of files that any pull has written
/// (`.NAME.mokv/NUMBER`), after resolving links.
fn is_within_generation(path: &Path) -> bool {
    let is_generation = |folder: &Path| {
        let is_number = folder.file_name()?.to_str()?.parse::<u64>().is_ok();
        let parent = folder.parent()?.file_name()?.as_bytes().strip_prefix(b".")?;
        Some(is_number && parent.ends_with(STATE_DIR_SUFFIX.as_bytes()))
    };
    let real = Path::new(".").join(path).ancestors().find_map(|part| part.canonicalize().ok());
    real.is_some_and(|real| real.ancestors().any(|folder| is_generation(folder) == Some(true)))
}

/// Returns the number of the folder in `state_dir` that holds the current files, by reading the
/// symbolic link `link`. Returns 0 if `link` is missing or an empty directory, as before the first
/// pull. Fails for anything else, because a pull must not replace what it did not create.
fn current_generation(link: &Path, state_dir: &Path) -> Result<u64, CliError> {
    let failed = |error| with_path(link, error);
    let metadata = match link.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        found => found.map_err(failed)?,
    };

    if metadata.is_symlink() {
        let generation_dir = link.read_link().map_err(failed)?;
        let name = state_dir
            .file_name()
            .and_then(|state_dir| generation_dir.strip_prefix(state_dir).ok()?.to_str());
        let number = name.and_then(|name| name.parse().ok()).filter(|number| *number < u64::MAX);
        return number
            .ok_or_else(|| unusable_error(link, "it is a link that `mokv pull` has not made"));
    }

    let status = statx(CWD, link, AtFlags::empty(), StatxFlags::empty());
    if !metadata.is_dir() {
        Err(with_path(link, "it is a file; name a directory that is missing or empty"))
    } else if status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        || directory_of(link).metadata().map_err(failed)?.dev() != metadata.dev()
    {
        Err(unusable_error(link, "it is a mount point, which cannot become a link"))
    } else if fs::read_dir(link).map_err(failed)?.next().is_some() {
        Err(unusable_error(link, "it is not empty, and a pull would replace its files"))
    } else {
        Ok(0)
    }
}

fn unusable_error(dir: &Path, problem: &str) -> CliError {
    with_path(dir, format!("{problem}; pull into {} instead", display_name(dir.join("current"))))
}

/// Creates a file with exactly this mode, regardless of the umask.
pub(super) fn create_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.set_permissions(Permissions::from_mode(mode))
}

fn create_folder(path: &Path, file_mode: u32) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)?;
    set_folder_mode(path, file_mode)
}

/// Sets a folder's mode so that everyone who may read files with `file_mode` may also list and
/// enter it. Only the owner may write to it. Keeps the setgid bit.
fn set_folder_mode(path: &Path, file_mode: u32) -> io::Result<()> {
    let readers = file_mode & 0o044;
    let inherited = path.metadata()?.mode() & SET_GROUP_ID;
    fs::set_permissions(path, Permissions::from_mode(inherited | 0o700 | readers | readers >> 2))
}
