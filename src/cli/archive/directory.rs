//! Stores the objects of an archive in a local directory, as files that only their owner can read.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tempfile::NamedTempFile;

use crate::backup::archive::{ArchiveBucket, MARKER};
use crate::cli::file::{PacedFile, directory_of};
use crate::cli::input::point_in_time::now_ms;
use crate::server::private;

/// The name prefix of a temporary file, which is renamed once it is completely written.
const TEMP_FILE_PREFIX: &str = ".mokv-part-";
/// The time without a write after which a temporary file is assumed to be left over from a killed
/// `mokv archive run`.
const TEMP_FILE_LIFETIME: Duration = Duration::from_hours(1);

pub(super) struct DirectoryBucket {
    root: PathBuf,
    /// True once this process has created or found the archive's marker file. If that file then
    /// disappears, the volume was probably unmounted, and objects must not be written to the empty
    /// mount point.
    is_marked: AtomicBool,
}

impl DirectoryBucket {
    pub(super) fn new(root: PathBuf) -> DirectoryBucket {
        DirectoryBucket { root, is_marked: AtomicBool::new(false) }
    }

    fn check_root_exists(&self) -> io::Result<()> {
        if !self.root.is_dir() {
            return Err(io::Error::other("no such directory"));
        } else if self.is_marked.load(Ordering::Relaxed) && !self.root.join(MARKER).exists() {
            return Err(io::Error::other(
                "the archive is gone; mount it, or restart for a new one",
            ));
        }
        Ok(())
    }

    /// Creates the directory if it is missing, and removes abandoned temporary files.
    pub(super) fn prepare(&self) -> io::Result<()> {
        private::dir_builder().recursive(true).create(&self.root)?;
        // Skip the sync if the parent cannot be opened: a directory may be writable but not
        // readable.
        File::open(directory_of(&self.root)).map_or(Ok(()), |dir| dir.sync_all())?;
        for entry in fs::read_dir(&self.root)?.flatten() {
            let age = entry
                .metadata()
                .and_then(|metadata| metadata.modified())
                .map(|modified| modified.elapsed());
            if entry.file_name().to_string_lossy().starts_with(TEMP_FILE_PREFIX)
                && age.is_ok_and(|age| age.is_ok_and(|age| age > TEMP_FILE_LIFETIME))
            {
                let _ = fs::remove_file(entry.path());
            }
        }
        Ok(())
    }

    /// Turns `NotFound` into another error if the whole archive is gone, for example because it is
    /// no longer mounted. Only a missing object may be reported as `NotFound`.
    fn classify_error(&self, error: io::Error) -> io::Error {
        match error.kind() {
            ErrorKind::NotFound => self.check_root_exists().err().unwrap_or(error),
            _ => error,
        }
    }

    /// Writes `content` to a synced temporary file, and creates the folders in `name`, but never
    /// the root. Returns the file and its size.
    fn stage(&self, name: &str, content: &mut dyn Read) -> io::Result<(NamedTempFile, u64)> {
        self.check_root_exists()?;
        let temp_file = tempfile::Builder::new().prefix(TEMP_FILE_PREFIX).tempfile_in(&self.root);
        let temp_file = temp_file.map_err(|error| self.classify_error(error.kind().into()))?;

        let mut out = BufWriter::with_capacity(1 << 20, PacedFile::new(temp_file.as_file()));
        let bytes = io::copy(content, &mut out)?;
        out.into_inner().map_err(io::IntoInnerError::into_error)?.file.sync_data()?;

        for (end, _) in name.match_indices('/') {
            let folder = self.root.join(&name[..end]);
            match private::dir_builder().create(&folder) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => created.and_then(|()| sync_parent(&folder))?,
            }
        }
        Ok((temp_file, bytes))
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(directory_of(path))?.sync_all()
}

impl ArchiveBucket for DirectoryBucket {
    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.root).map_err(|error| self.classify_error(error))?;
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let entries = match fs::read_dir(self.root.join(folder))
            .map_err(|error| self.classify_error(error))
        {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            let Some(name) = name.to_str().filter(|name| *name > after) else { continue };
            match fs::metadata(entry.path()).map_err(|error| self.classify_error(error)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                metadata => each(name, metadata?.len()),
            }
        }
        Ok(())
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let path = self.root.join(name);
        let read = range.map_or_else(
            || fs::read(&path),
            |Range { start, end }| {
                let file = File::open(&path)?;
                let mut bytes =
                    vec![0; end.min(file.metadata()?.len()).saturating_sub(start) as usize];
                file.read_exact_at(&mut bytes, start).map(|()| bytes)
            },
        );
        read.map(Bytes::from).map_err(|error| self.classify_error(error))
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool> {
        let path = self.root.join(name);
        // Check for the file before writing anything, so that an archiver can start on a full
        // volume.
        let is_new = !path.exists()
            && match self.stage(name, &mut &bytes[..])?.0.persist_noclobber(&path) {
                Err(failed) if failed.error.kind() == ErrorKind::AlreadyExists => false,
                persisted => persisted.map(|_| true)?,
            };

        self.is_marked.fetch_or(name == MARKER, Ordering::Relaxed);

        // Sync even if the file existed, because the process that created it may have died before
        // its own sync.
        sync_parent(&path).map(|()| is_new)
    }

    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64> {
        let path = self.root.join(name);
        let (temp_file, bytes) = self.stage(name, content)?;
        temp_file.persist(&path)?;
        sync_parent(&path).map(|()| bytes)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let remove = |name| {
            fs::remove_file(self.root.join(name)).map_err(|error| self.classify_error(error))
        };
        names.iter().try_for_each(|name| match remove(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
    }
}
