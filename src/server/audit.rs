//! Appends the lines of `--audit-log` to its file, on a thread of its own.
//!
//! The thread looks at the path before each write, so it follows a rotation without a signal. Lines that
//! are dropped leave a line with their number.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use rustix::fs::OFlags;
use signal_hook::consts::SIGHUP;

use super::spool::{self, Spool};

/// The time for which lines gather, so that a write takes many.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// The interval at which an idle thread closes a rotated file, and tries to report dropped lines.
const IDLE_PAUSE: Duration = Duration::from_secs(5);

/// Holds about 60,000 puts.
pub(super) static LINES: Spool = Spool::new(16 << 20);

/// The file at a path.
struct AuditFile {
    path: PathBuf,
    file: Option<File>,
    /// The rest of a line of which a full disk has taken only the start.
    torn: Vec<u8>,
    /// The dropped lines that the file has a count of.
    reported: u64,
}

/// Starts the thread.
///
/// # Errors
/// When the path is wrong. A full disk, or a pipe without a reader, stops no server.
pub(super) fn start(path: &Path) -> Result<(), String> {
    use ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};
    let fault =
        |error| format!("audit-log: {}: {error}; give a file that can be written", path.display());
    let file = match open(path).map_err(|error| (error.kind(), error)) {
        Err((
            NotFound | PermissionDenied | IsADirectory | NotADirectory | ReadOnlyFilesystem,
            error,
        )) => {
            return Err(fault(error));
        }
        opened => opened.ok(),
    };
    // Many rules of logrotate send it, and it would end the server.
    signal_hook::flag::register(SIGHUP, Arc::default()).map_err(fault)?;
    let file = AuditFile { path: path.to_owned(), file, torn: Vec::new(), reported: 0 };
    spool::spawn("mokv-audit", move || file.write_lines()).map_err(fault)
}

/// Returns the present time as the lines have it.
pub(super) fn now() -> String {
    humantime::format_rfc3339_millis(SystemTime::now().max(SystemTime::UNIX_EPOCH)).to_string()
}

impl AuditFile {
    fn write_lines(mut self) {
        let mut is_failing = false;
        loop {
            LINES.wait(IDLE_PAUSE);
            thread::sleep(BATCH_PAUSE);
            let text = LINES.take().concat();
            let result = self.write(&text, &LINES);
            LINES.release(text.len());
            if let Err(error) = &result
                && !is_failing
            {
                tracing::warn!(%error, "cannot write the audit log; its lines are dropped");
            }
            is_failing = result.is_err() || is_failing && text.is_empty();
        }
    }

    /// Appends whole lines, after the count of those that `spool` has dropped. Adds its own losses to that.
    fn write(&mut self, mut text: &[u8], spool: &Spool) -> io::Result<()> {
        let result = self.prepare(spool).and_then(|()| self.append(&mut text));
        spool.count_dropped(text.iter().filter(|byte| **byte == b'\n').count() as u64);
        result
    }

    /// Opens the file that is at the path now, and brings it up to date with earlier failures.
    fn prepare(&mut self, spool: &Spool) -> io::Result<()> {
        let identity = |it: &fs::Metadata| (it.dev(), it.ino());
        let open_one = self.file.as_ref().and_then(|file| file.metadata().ok());
        let at_path = fs::metadata(&self.path).ok();
        let is_same = open_one
            .as_ref()
            .is_some_and(|it| Some(identity(it)) == at_path.as_ref().map(identity));
        let is_linked = open_one.as_ref().is_some_and(|it| it.nlink() > 0);
        let mut is_new = open_one.is_some_and(|it| it.len() == 0);
        if !is_same {
            match open(&self.path) {
                Ok(file) => (self.file, is_new) = (Some(file), true),
                // The renamed file is better than none.
                Err(_) if is_linked => {}
                Err(error) => return Err(error),
            }
        }
        let torn = std::mem::take(&mut self.torn);
        if is_new {
            spool.count_dropped(u64::from(!torn.is_empty()));
        } else {
            let mut rest = &torn[..];
            self.append(&mut rest).inspect_err(|_| self.torn.extend_from_slice(rest))?;
        }
        let dropped = spool.dropped_lines();
        if dropped == self.reported {
            return Ok(());
        }
        let line = format!("{{\"time\":\"{}\",\"dropped\":{}}}\n", now(), dropped - self.reported);
        let mut rest = line.as_bytes();
        let result = self.append(&mut rest);
        if rest.is_empty() {
            self.reported = dropped;
        }
        result
    }

    /// Appends lines, and leaves in `text` those of which nothing was written.
    fn append(&mut self, text: &mut &[u8]) -> io::Result<()> {
        let (whole, file) = (*text, self.file.as_ref().ok_or(ErrorKind::NotFound)?);
        let result = spool::write_all(file, text);
        if whole[..whole.len() - text.len()].last().is_some_and(|byte| *byte != b'\n') {
            let end = text.iter().position(|byte| *byte == b'\n').map_or(text.len(), |at| at + 1);
            self.torn = text[..end].to_vec();
            *text = &text[end..];
        }
        Ok(result?)
    }
}

fn open(path: &Path) -> io::Result<File> {
    // A second descriptor of a redirected stream would have an offset of its own, and a socket has none.
    match path.to_str() {
        Some("/dev/stdout") => return Ok(io::stdout().as_fd().try_clone_to_owned()?.into()),
        Some("/dev/stderr") => return Ok(io::stderr().as_fd().try_clone_to_owned()?.into()),
        _ => {}
    }
    // Without that flag, a pipe would not open until it has a reader.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    File::options().append(true).create(true).mode(0o600).custom_flags(flags).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(path: &Path) -> AuditFile {
        AuditFile { path: path.to_owned(), file: None, torn: Vec::new(), reported: 0 }
    }

    #[test]
    fn lines_follow_a_rotation_and_those_that_fail_are_counted() {
        let (directory, spool) = (tempfile::tempdir().unwrap(), Spool::new(0));
        let [path, rotated] = ["audit", "audit.1"].map(|name| directory.path().join(name));
        let mut file = at(&path);
        file.write(b"1\n", &spool).unwrap();
        fs::rename(&path, &rotated).unwrap();
        std::os::unix::fs::symlink("/dev/full", &path).unwrap();
        assert_eq!(file.write(b"2\n3\n", &spool).unwrap_err().kind(), ErrorKind::StorageFull);
        spool.push(b"4\n".to_vec());
        file.write(b"5\n", &spool).unwrap_err();
        fs::remove_file(&path).unwrap();
        file.write(b"6\n", &spool).unwrap();
        assert_eq!(
            (fs::read_to_string(rotated).unwrap(), spool.dropped_lines()),
            ("1\n".into(), 4)
        );
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.ends_with("Z\",\"dropped\":4}\n6\n") && text.lines().count() == 2, "{text}");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o077, 0);
    }

    #[test]
    fn a_torn_line_is_completed_unless_the_file_was_emptied() {
        let (directory, spool) = (tempfile::tempdir().unwrap(), Spool::new(0));
        let path = directory.path().join("audit");
        let mut file = at(&path);
        file.write(b"sta", &spool).unwrap();
        file.torn = b"rt\n".to_vec();
        file.write(b"next\n", &spool).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "start\nnext\n");
        file.torn = b"rest\n".to_vec();
        fs::write(&path, "").unwrap();
        file.write(b"", &spool).unwrap();
        assert!(fs::read_to_string(&path).unwrap().ends_with("\"dropped\":1}\n"));
    }
}
