//! Creates data files and directories that only their owner can access. These functions block, and
//! need no executor.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

/// The permissions of users who are neither the owner nor in the group.
const OTHERS_MODE_BITS: u32 = 0o007;

/// Returns the options with which a new file gets the mode 0600.
#[must_use]
pub fn file_options() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Returns the builder of directories with the mode 0700.
#[must_use]
pub fn dir_builder() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Creates or truncates a file.
pub fn create_file(path: &Path) -> io::Result<File> {
    file_options().write(true).create(true).truncate(true).open(path)
}

/// Creates a directory with the mode 0700 if it is missing. Missing parents get the default mode,
/// so that the directory stays reachable if it is later given to another user.
pub fn ensure_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    dir_builder().recursive(true).create(path)
}

/// Removes all permissions for "others" from `path`, unless it is a symlink. Group permissions
/// stay, because a pod with `fsGroup` or a random user id needs them to open its files.
pub fn exclude_others(path: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_symlink() || mode & OTHERS_MODE_BITS == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS_MODE_BITS))
}

/// If this process runs as root, changes the owner and group of `paths` to those in `owner`. A
/// server that runs as that user could otherwise not open files that root has created for it.
pub fn chown_like(owner: &Metadata, mut paths: impl Iterator<Item = PathBuf>) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    paths.try_for_each(|path| lchown(path, Some(owner.uid()), Some(owner.gid())))
}
