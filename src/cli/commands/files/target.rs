//! Keeps the directory of `mokv pull`, which is a link to one whole state.
//!
//! ```text
//!   conf -> .conf.mokv/8
//!   .conf.mokv/          the home, which the running pull has locked
//!       7/               the previous state, for programs that are still reading it
//!       8/               the present state
//!       8.done           the command has succeeded for it
//!       9/, link, old/   a switch in progress, or the remains of a kill
//! ```
//!
//! A state is durable before the link names it, and is never changed. It is made of new folders and regular
//! files alone, so no write follows a link. States are counted, since revisions repeat after a restore.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, Metadata, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink,
};
use std::path::{Path, PathBuf};

use nix::libc::SYS_fchownat;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx, syncfs};
use rustix::process::geteuid;

use super::paths::{Files, about, check_path, folders, is_folder, shown};
use crate::cli::exit::CliError;
use crate::cli::file::directory_of;
use crate::server::filter;

/// The most files that are flushed one by one. Beyond that, one flush of the file system is faster,
/// although it also waits for the writes of other programs.
const MAX_SINGLE_FLUSHES: usize = 100;
/// The bit with which a folder passes its group on.
const SET_GROUP_ID: u32 = 0o2000;
const HOME_SUFFIX: &str = ".mokv";
const NEXT_LINK: &str = "link";
const OLD_STATE: &str = "old";

pub(super) struct Target {
    link: PathBuf,
    home: PathBuf,
    /// The open home. It holds the lock.
    handle: File,
    file_mode: u32,
}

impl Target {
    /// Takes a directory that is missing, empty, or the link of an earlier pull.
    pub(super) fn open(dir: &Path, file_mode: u32) -> Result<Target, CliError> {
        let name = dir.file_name().ok_or_else(|| unusable(dir, "it cannot become a link"))?;

        // With a trailing slash, every call would follow the link.
        let link = dir.with_file_name(name);
        let home =
            dir.with_file_name(OsString::from_iter([".".as_ref(), name, HOME_SUFFIX.as_ref()]));
        present_state(&link, &home)?;
        if is_within_state(&home) {
            return Err(about(
                &link,
                "it is inside the directory of another pull, whose next switch would drop it",
            ));
        }

        let handle = lock_home(&link, &home, file_mode)?;
        Ok(Target { link, home, handle, file_mode })
    }

    /// Switches to `files`. Returns false if the directory has them already.
    pub(super) fn update(&mut self, files: &Files) -> Result<bool, CliError> {
        // A deployment may empty the parent while a pull watches.
        if !self.home.exists() {
            self.handle = lock_home(&self.link, &self.home, self.file_mode)?;
        }

        let present = present_state(&self.link, &self.home)?;
        let clean = |present| self.clean(present).map_err(|error| about(&self.home, error));
        clean(present)?;
        if self.count_equal(&self.state(present), Path::new(""), files) == Some(files.len()) {
            return Ok(false);
        }

        let next = present + 1;
        let switched = self
            .write(next, files)
            .and_then(|()| self.switch(next).map_err(|error| about(&self.link, error)));

        // After a failure, this frees the space of the incomplete state.
        let cleaned = clean(present_state(&self.link, &self.home)?);
        switched.and(cleaned).map(|()| true)
    }

    /// Returns the file to create when the command has succeeded, unless it has done so for the present state.
    pub(super) fn missing_mark(&self) -> Result<Option<PathBuf>, CliError> {
        let state = self.state(present_state(&self.link, &self.home)?);
        let mark = state.with_extension("done");
        Ok((state.exists() && !mark.exists()).then_some(mark))
    }

    fn state(&self, number: u64) -> PathBuf {
        self.home.join(number.to_string())
    }

    /// Returns the number of files below a folder of `state`, or `None` if one differs from `files`.
    fn count_equal(&self, state: &Path, folder: &Path, files: &Files) -> Option<usize> {
        let count = |entry: fs::DirEntry| {
            let path = folder.join(entry.file_name());
            let metadata = entry.metadata().ok()?;
            if metadata.is_dir() && is_folder(files, path.as_os_str().as_bytes()) {
                return self.count_equal(state, &path, files);
            }

            let content = files.get(path.as_os_str().as_bytes())?;
            let is_equal = metadata.is_file()
                && metadata.mode() & 0o777 == self.file_mode
                && metadata.len() == content.len() as u64
                && fs::read(entry.path()).ok()? == *content;
            is_equal.then_some(1)
        };
        fs::read_dir(state.join(folder)).ok()?.map(|entry| count(entry.ok()?)).sum()
    }

    fn write(&self, number: u64, files: &Files) -> Result<(), CliError> {
        assert!(files.keys().all(|path| check_path(path).is_ok()), "a path leaves the directory");
        let state = self.state(number);
        let at = |path: &[u8], action: &dyn Fn(&Path) -> io::Result<()>| {
            let path = OsStr::from_bytes(path);
            action(&state.join(path)).map_err(|error| about(&self.link.join(path), error))
        };

        // A folder sorts before those in it.
        let all_folders =
            BTreeSet::from_iter(files.keys().flat_map(|path| folders(path)).chain([&b""[..]]));
        for folder in &all_folders {
            at(folder, &|path| create_folder(path, self.file_mode))?;
        }
        for (path, content) in files {
            at(path, &|path| create_file(path, content, self.file_mode))?;
        }

        if files.len() > MAX_SINGLE_FLUSHES {
            return syncfs(&self.handle).map_err(|error| about(&self.link, error));
        }
        let mut paths = files.keys().map(|path| &path[..]).chain(all_folders);
        paths.try_for_each(|path| at(path, &|path| File::open(path)?.sync_all()))
    }

    fn switch(&self, number: u64) -> io::Result<()> {
        // A relative link also works where the parent is mounted into a container.
        let home = Path::new(self.home.file_name().expect("the home has a name"));
        let next = self.home.join(NEXT_LINK);
        symlink(home.join(number.to_string()), &next)?;
        set_folder_mode(&self.home, self.file_mode)?;
        self.handle.sync_all()?;

        if !self.link.is_symlink() && self.link.is_dir() {
            fs::remove_dir(&self.link)?;
        }
        fs::rename(next, &self.link)?;

        // A directory may be writable and not readable.
        File::open(directory_of(&self.link)).map_or(Ok(()), |parent| parent.sync_all())
    }

    /// Removes what pulls have left, except for the present state, its mark, and the previous state.
    fn clean(&self, present: u64) -> io::Result<()> {
        let old = self.home.join(OLD_STATE);
        if old.exists() {
            fs::remove_dir_all(&old)?;
        }

        for entry in fs::read_dir(&self.home)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let marked = name.strip_suffix(".done").and_then(|number| number.parse::<u64>().ok());

            if name == NEXT_LINK || marked.is_some_and(|number| number != present) {
                fs::remove_file(entry.path())?;
            } else if name
                .parse()
                .is_ok_and(|number: u64| number != present && number != present.saturating_sub(1))
            {
                // A slow reader then fails, and does not find a state with missing files.
                fs::rename(entry.path(), &old)?;
                fs::remove_dir_all(&old)?;
            }
        }
        Ok(())
    }
}

impl Drop for Target {
    /// Leaves nothing behind if no state was ever written.
    fn drop(&mut self) {
        let _not_empty = fs::remove_dir(&self.home);
    }
}

/// Creates the home if it is missing, and locks it.
fn lock_home(link: &Path, home: &Path, file_mode: u32) -> Result<File, CliError> {
    let created =
        fs::create_dir_all(directory_of(home)).and_then(|()| create_folder(home, file_mode));
    match created {
        Ok(()) => inherit_group(link, home).map_err(|error| about(home, error))?,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) if link.is_dir() => {
            return Err(unusable(link, &format!("cannot write beside it: {error}")));
        }
        Err(error) => return Err(about(link, error)),
    }

    // In a shared directory, another user could have prepared the home.
    let metadata = home.symlink_metadata().map_err(|error| about(home, error))?;
    if !metadata.is_dir() || metadata.uid() != geteuid().as_raw() {
        return Err(about(
            home,
            "it is no directory of this user; pull as its owner, or remove it",
        ));
    }

    let handle = File::open(home).map_err(|error| about(home, error))?;
    match handle.try_lock() {
        Ok(()) => Ok(handle),
        Err(TryLockError::WouldBlock) => {
            Err(about(link, "another `mokv pull` is using it; stop that first"))
        }
        Err(TryLockError::Error(error)) => Err(about(home, error)),
    }
}

/// Gives the group of a prepared directory to a new home, which passes it on to all files. The link replaces that
/// directory, and a service in its group could otherwise read nothing.
fn inherit_group(link: &Path, home: &Path) -> io::Result<()> {
    let Some(prepared) = link.symlink_metadata().ok().filter(Metadata::is_dir) else {
        return Ok(());
    };

    // This fails for a user outside that group, and on volumes without owners. The files then get the user's group.
    if filter::kills(&[SYS_fchownat]) || chown(home, None, Some(prepared.gid())).is_err() {
        return Ok(());
    }
    fs::set_permissions(home, Permissions::from_mode(home.metadata()?.mode() | SET_GROUP_ID))
}

/// Returns whether a path leads into a state of some pull.
fn is_within_state(path: &Path) -> bool {
    let is_state = |folder: &Path| {
        let is_number = folder.file_name()?.to_str()?.parse::<u64>().is_ok();
        let parent = folder.parent()?.file_name()?.as_bytes().strip_prefix(b".")?;
        Some(is_number && parent.ends_with(HOME_SUFFIX.as_bytes()))
    };
    let real = Path::new(".").join(path).ancestors().find_map(|part| part.canonicalize().ok());
    real.is_some_and(|real| real.ancestors().any(|folder| is_state(folder) == Some(true)))
}

/// Returns the number of the state that `link` names, or 0 before the first one. Fails if it is not a pull's to replace.
fn present_state(link: &Path, home: &Path) -> Result<u64, CliError> {
    let failed = |error| about(link, error);
    let metadata = match link.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(0),
        found => found.map_err(failed)?,
    };

    if metadata.is_symlink() {
        let state = link.read_link().map_err(failed)?;
        let name = home.file_name().and_then(|home| state.strip_prefix(home).ok()?.to_str());
        let number = name.and_then(|name| name.parse().ok()).filter(|number| *number < u64::MAX);
        return number.ok_or_else(|| unusable(link, "it is a link that `mokv pull` has not made"));
    }

    let status = statx(CWD, link, AtFlags::empty(), StatxFlags::empty());
    if !metadata.is_dir() {
        Err(about(link, "it is a file; name a directory that is missing or empty"))
    } else if status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        || directory_of(link).metadata().map_err(failed)?.dev() != metadata.dev()
    {
        Err(unusable(link, "it is a mount point, which cannot become a link"))
    } else if fs::read_dir(link).map_err(failed)?.next().is_some() {
        Err(unusable(link, "it is not empty, and a pull would replace its files"))
    } else {
        Ok(0)
    }
}

fn unusable(dir: &Path, problem: &str) -> CliError {
    about(dir, format!("{problem}; pull into {} instead", shown(&dir.join("current"))))
}

/// Creates a file with exactly this mode, whatever the umask.
pub(super) fn create_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.set_permissions(Permissions::from_mode(mode))
}

fn create_folder(path: &Path, file_mode: u32) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)?;
    set_folder_mode(path, file_mode)
}

/// Opens a folder to those who may read its files. Only its owner may add to it.
fn set_folder_mode(path: &Path, file_mode: u32) -> io::Result<()> {
    let readers = file_mode & 0o044;
    let inherited = path.metadata()?.mode() & SET_GROUP_ID;
    fs::set_permissions(path, Permissions::from_mode(inherited | 0o700 | readers | readers >> 2))
}
