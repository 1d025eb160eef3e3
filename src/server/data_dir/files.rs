//! Implements the file operations of server startup (the `DataDirFiles` trait) on a real directory,
//! with blocking calls.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::{etcd, source};
use crate::replica::lifecycle::startup::{
    BoxedError, DataDirFiles, EtcdFiles, EtcdMember, FileOp, GUARD, GUARD_TEXT, MemberDir,
    RestoreInput, find_member_dir, is_own_file,
};
use crate::runtime::private;
use crate::server::disk::{StdDisk, failed, free_bytes, is_writable, read_range, write_behind};
use crate::server::progress;
use crate::server::settings::ServerSettings;
use crate::storage::{BlockWrite, DiskOp, DiskReader, FileName};

/// The file on which a server holds its lock.
pub const LOCK_FILE: &str = "LOCK";
/// A read of at least this size may log a progress line, so that the operator sees why a start is
/// slow. Only the Raft log and snapshots are read in pieces this large.
const BULK_READ_BYTES: usize = 1 << 20;

/// Blocking access to a data directory, for startup and for commands that work on a stopped server.
#[derive(Clone, Debug)]
pub(in crate::server) struct StdFiles {
    dir: PathBuf,
    etcd_wal_dir: Option<PathBuf>,
    /// The setting `max-memory-bytes`, which limits how much history is imported from etcd.
    max_memory_bytes: usize,
}

impl StdFiles {
    pub(in crate::server) fn new(settings: &ServerSettings) -> StdFiles {
        let ServerSettings { data_dir, etcd_wal_dir, max_memory_bytes, .. } = settings.clone();
        StdFiles { dir: data_dir, etcd_wal_dir, max_memory_bytes }
    }

    /// Creates an accessor for `dir` when the server's settings are unknown.
    pub(in crate::server) fn at(dir: &Path) -> StdFiles {
        StdFiles { dir: dir.to_owned(), etcd_wal_dir: None, max_memory_bytes: 0 }
    }

    pub(in crate::server) fn path(&self, path: &str) -> PathBuf {
        if path.is_empty() { self.dir.clone() } else { self.dir.join(path) }
    }

    /// Removes other users' permissions from the member's files, because copying the files here may
    /// have made them accessible to everyone. The data directory itself keeps its mode, because it
    /// may hold files of other programs.
    pub(in crate::server) fn exclude_others(&self) {
        for member_dir in [MemberDir::DataDir, MemberDir::EtcdSubdir] {
            let names = self.list(member_dir.relative_path()).unwrap_or_default();
            for name in names.iter().filter(|name| is_own_file(name) || *name == LOCK_FILE) {
                // Only a file's owner may change its mode. The error is ignored, so that a server
                // with access through its group still starts.
                let _ = private::exclude_others(&self.path(member_dir.relative_path()).join(name));
            }
        }
    }

    /// Keeps an etcd that runs with `--wal-dir` from starting on data that mökv has taken over.
    /// mökv blocks etcd by a guard file in `member/wal`, but with that flag etcd looks for its WAL
    /// only in the given directory, so the file is copied there. Does nothing without the flag or
    /// the guard file.
    pub(in crate::server) fn guard_wal_dir(&self) -> io::Result<()> {
        // If `--wal-dir` has the WAL of another etcd data directory, do not put the file that
        // blocks etcd there: the operator must be able to start that etcd to roll the migration
        // back.
        let own =
            self.etcd_wal_dir.as_ref().filter(|wal_dir| !etcd::is_foreign_log(&self.dir, wal_dir));
        let Some(dir) = own.filter(|_| self.path(GUARD).exists()) else { return Ok(()) };
        let path = dir.join(Path::new(GUARD).file_name().expect("the guard has a name"));
        let written = match fs::read(&path) {
            Ok(text) if text == GUARD_TEXT.as_bytes() => Ok(()),
            _ => private::ensure_dir(dir)
                .and_then(|()| private::create_file(&path)?.write_all(GUARD_TEXT.as_bytes())),
        };
        written.and_then(|()| sync(&path)).and_then(|()| sync(dir)).map_err(failed("write", &path))
    }

    /// Returns whether `error`, from reading etcd's subdirectory `member`, can be ignored. That is
    /// so if access was denied, as when `member` belongs to etcd's user, and mökv's lock file is
    /// directly in the data directory. mökv then keeps its own files there too, and needs nothing
    /// from `member`.
    fn is_etcd_permission_error(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::PermissionDenied && self.dir.join(LOCK_FILE).exists()
    }
}

impl DataDirFiles for StdFiles {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let path = self.path(dir);
        match StdDisk::new(&path).list() {
            Err(error) if dir.starts_with("member") && self.is_etcd_permission_error(&error) => {
                Ok(Vec::new())
            }
            names => names.map_err(failed("list", &path)),
        }
    }

    fn len_bytes(&self, path: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path(path))?.len())
    }

    fn read_at(&self, path: &str, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        if len_bytes >= BULK_READ_BYTES && progress::should_log() {
            tracing::info!(file = path, offset, "reading the data directory");
        }
        read_range(&self.path(path), offset, len_bytes)
    }

    fn is_writable(&self, path: &str) -> bool {
        is_writable(&self.path(path))
    }

    fn free_bytes(&self) -> u64 {
        free_bytes(&self.dir).unwrap_or(u64::MAX)
    }

    fn execute(&mut self, op: &FileOp) -> io::Result<()> {
        let (FileOp::MakeDir(name)
        | FileOp::Put(name, _)
        | FileOp::Rename { from: name, .. }
        | FileOp::Remove(name)
        | FileOp::SyncDir(name)
        | FileOp::Storage(name, _)) = op;
        let path = self.path(name);

        let result = match op {
            FileOp::MakeDir(_) => private::dir_builder().create(&path),
            FileOp::Put(_, bytes) => private::create_file(&path)
                .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all())),
            FileOp::Rename { to, .. } => fs::rename(&path, self.path(to)),
            FileOp::Remove(_) if path.is_dir() => fs::remove_dir_all(&path),
            FileOp::Remove(_) => fs::remove_file(&path),
            FileOp::SyncDir(_) => sync(&path),
            FileOp::Storage(_, op) => execute_in(&path, op),
        };

        // A sync of `member/wal` follows the creation of the guard file, which keeps etcd from
        // starting on data that mökv has taken over. Copy that file to etcd's `--wal-dir` now. Only
        // a full disk is an error here: a `--wal-dir` that this user can never write must not
        // prevent the start, and is logged later.
        if matches!(op, FileOp::SyncDir(dir) if dir == etcd::WAL_DIR)
            && let Err(error) = self.guard_wal_dir()
            && error.kind() == io::ErrorKind::StorageFull
        {
            return Err(error);
        }
        result.map_err(failed("write", &path))
    }

    fn etcd(&self) -> io::Result<Option<EtcdFiles>> {
        match etcd::inspect(&self.dir, self.etcd_wal_dir.as_deref()) {
            Err(error) if self.is_etcd_permission_error(&error) => Ok(None),
            found => found,
        }
    }

    fn etcd_member(&self) -> io::Result<Option<EtcdMember>> {
        etcd::read_member(&self.dir, self.etcd_wal_dir.as_deref())
    }

    fn import(&self) -> Result<RestoreInput, BoxedError> {
        // Log now, because the import may take minutes, and the startup events are logged only
        // after it.
        match etcd::restored_member_id(&self.dir, self.etcd_wal_dir.as_deref()) {
            Some(_) => tracing::info!("taking over the data that etcdutl has restored"),
            None => tracing::info!("taking over the data of the frozen etcd"),
        }
        source::import(&self.dir, self.etcd_wal_dir.as_deref(), self.max_memory_bytes)
    }
}

/// Returns the directory that holds the member's log and snapshots within the data directory `dir`.
/// That is `dir/member/mokv`, the layout that suits etcd's tools, if the member's files are there,
/// and otherwise `dir` itself.
#[must_use]
pub fn member_dir_of(dir: &Path) -> PathBuf {
    let files = StdFiles::at(dir);
    files.path(
        find_member_dir(&files, MemberDir::DataDir).unwrap_or(MemberDir::DataDir).relative_path(),
    )
}

/// Executes a storage op on the files in `dir`, with blocking calls.
fn execute_in(dir: &Path, op: &DiskOp) -> io::Result<()> {
    let path = |file: &FileName| dir.join(file.to_string());
    let write = |write: &BlockWrite| {
        let file = File::options().write(true).open(path(&write.file))?;
        let mut offset = write.offset;
        for part in &write.parts {
            file.write_all_at(part, offset)?;
            offset += part.len() as u64;
        }
        write_behind(&file, write.offset..offset)?;
        file.write_all_at(&vec![0; (write.end() - offset) as usize], offset)
    };

    match op {
        DiskOp::Create { file, len_bytes } => {
            let mut file = private::create_file(&path(file))?;
            let zeros = vec![0; 1 << 20];
            let chunk = |at: u64| &zeros[..zeros.len().min((len_bytes - at) as usize)];
            (0..*len_bytes).step_by(zeros.len()).try_for_each(|at| file.write_all(chunk(at)))
        }
        DiskOp::Write(block) => write(block),
        DiskOp::WriteDurable(block) => write(block).and_then(|()| sync(&path(&block.file))),
        DiskOp::Sync { file } => sync(&path(file)),
        DiskOp::Rename { from, to } => fs::rename(path(from), path(to)),
        DiskOp::Remove { file } => fs::remove_file(path(file)),
        DiskOp::SyncDir => sync(dir),
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
