//! Creates the files and directories that hold data, for their owner alone. These calls block, and
//! need no executor.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

/// The permissions of users who are neither the owner nor in the group.
const OTHERS: u32 = 0o007;

/// Returns the options with which a new file gets the mode 0600.
#[must_use]
pub fn file() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Returns the builder of directories with the mode 0700.
#[must_use]
pub fn dir() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Creates or truncates a file.
pub fn create_file(path: &Path) -> io::Result<File> {
    file().write(true).create(true).truncate(true).open(path)
}

/// Creates a directory if it is missing. New parents get the usual mode, so that a later owner of the
/// directory can reach it.
pub fn ensure_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    dir().recursive(true).create(path)
}

/// Takes all access from other users, unless `path` is a link. The group keeps its access, by which
/// a pod with `fsGroup` or a random user id opens its files.
pub fn exclude_others(path: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_symlink() || mode & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS))
}

/// Gives files to the owner of another one, if root has made them for a server that runs as that user.
pub fn give_to(owner: &Metadata, mut paths: impl Iterator<Item = PathBuf>) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    paths.try_for_each(|path| lchown(path, Some(owner.uid()), Some(owner.gid())))
}
