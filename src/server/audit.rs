//! Appends the lines of the audit log (`--audit-log`) to its file, on a dedicated thread.
//!
//! Lines wait for the thread in a spool: a queue of limited size, which drops and counts the lines
//! that do not fit. The thread writes a line with the count of dropped lines in their place.
//!
//! Before each write, the thread checks whether the path still names the open file, so log rotation
//! needs no signal.
//!
//! The file always ends with a complete line. Space is reserved before each write, and a partial
//! line left by a failed write or a crash is truncated. If truncation is impossible, as with a
//! pipe, the rest of the line is written later.
//!
//! The file is never synced. A line that a crash has left incomplete counts as dropped. The count
//! of dropped lines is too low if the server stops while the disk is full.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use jiff::Timestamp;
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use rustix::io::Errno;
use signal_hook::consts::SIGHUP;

use super::disk::remedy;
use super::spool::{self, LineSpool};
use crate::runtime::private;

/// How long the thread lets lines accumulate, so that one write covers many lines.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// The interval at which the thread wakes up without new lines, to close a rotated file and to
/// retry writing the count of dropped lines.
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// The disk space reserved for the line that counts dropped lines, so that the file shows the gap
/// even on a full disk.
const DROPPED_COUNT_LINE_BYTES: usize = 80;
/// The maximum length of an incomplete last line that is truncated when the file is opened. It is
/// large because release 0.4.0 wrote lines of several MB.
const MAX_TORN_BYTES: u64 = 16 << 20;
/// The prefix of every audit line. It distinguishes an incomplete audit line from another program's
/// text.
const LINE_START: &[u8] = b"{\"time\":\"";

/// The audit lines that wait to be written. The queue has capacity for the lines of about 60,000
/// puts.
pub(super) static LINES: LineSpool = LineSpool::new(16 << 20);

/// The audit log file, which is reopened if it is rotated.
struct AuditFile {
    path: PathBuf,
    file: Option<File>,
    /// The unwritten rest of a partly written line that could not be truncated. It is written
    /// before the next line.
    unwritten_rest: Vec<u8>,
    /// The number of dropped lines that are already reported in the file.
    reported_drop_count: u64,
}

/// Opens the audit log at `path`, and starts the thread that writes it.
///
/// # Errors
/// When the path is unusable. A full disk or a pipe without a reader is not an error, and the
/// server starts anyway.
pub(super) fn start(path: &Path) -> Result<(), String> {
    let to_message = |error| describe_error(path, &error);
    let file = open_at_start(path, Some(&LINES))?;
    // Many logrotate configurations send SIGHUP, which would terminate the server if it had no
    // handler.
    signal_hook::flag::register(SIGHUP, Arc::default()).map_err(to_message)?;
    let file = AuditFile {
        path: path.to_owned(),
        file,
        unwritten_rest: Vec::new(),
        reported_drop_count: 0,
    };
    spool::spawn("mokv-audit", move || file.write_lines()).map_err(to_message)
}

/// Checks that a server could start with this file. Another server may be writing to it.
pub(super) fn check(path: &Path) -> Result<(), String> {
    open_at_start(path, None).map(drop)
}

/// Opens the file when the server starts. Returns `None` after an error that may be temporary, such
/// as a full disk.
fn open_at_start(path: &Path, spool: Option<&LineSpool>) -> Result<Option<File>, String> {
    use ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};
    match open(path, spool).map_err(|error| (error.kind(), error)) {
        Err((
            NotFound | PermissionDenied | IsADirectory | NotADirectory | ReadOnlyFilesystem,
            error,
        )) => Err(describe_error(path, &error)),
        opened => Ok(opened.ok()),
    }
}

fn describe_error(path: &Path, error: &io::Error) -> String {
    let fix = remedy(path, error).unwrap_or("give a file that can be written");
    format!("audit-log: {}: {error}; {fix}", path.display())
}

/// Returns the current time in the format of audit lines: RFC 3339, with milliseconds.
pub(super) fn now() -> String {
    format!("{:.3}", Timestamp::now())
}

impl AuditFile {
    /// Writes the queued lines in batches until the process ends. Warns only once for each series
    /// of failures.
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

    /// Appends the complete lines in `text`, preceded by a count of the lines that `spool` has
    /// dropped, if any. Lines that cannot be written are added to the spool's count of dropped
    /// lines.
    fn write(&mut self, mut text: &[u8], spool: &LineSpool) -> io::Result<()> {
        let ready = self.prepare(spool).and_then(|()| self.reserve(text.len()));
        let result = ready.and_then(|()| self.append(&mut text));
        spool.count_dropped(text.iter().filter(|byte| **byte == b'\n').count() as u64);
        // After a failed write, try at once to append the line that tells readers how many audit
        // lines were dropped. The process may end before the next write, and the gap would then go
        // unrecorded.
        result.inspect_err(|_| drop(self.prepare(spool)))
    }

    /// Preallocates `len_bytes`, plus space for a line that counts dropped lines. Fails only if the
    /// disk is full.
    fn reserve(&self, len_bytes: usize) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        if len_bytes == 0 {
            return Ok(());
        }

        let end = file.metadata()?.len();
        let len_bytes = (len_bytes + DROPPED_COUNT_LINE_BYTES) as u64;
        match fallocate(file, FallocateFlags::KEEP_SIZE, end, len_bytes) {
            Err(full @ (Errno::NOSPC | Errno::DQUOT)) => Err(full.into()),
            _ => Ok(()),
        }
    }

    /// Reopens the file if it was rotated. Then writes what earlier failures have left pending: the
    /// rest of a partly written line, and the count of dropped lines.
    fn prepare(&mut self, spool: &LineSpool) -> io::Result<()> {
        let identity = |metadata: &fs::Metadata| (metadata.dev(), metadata.ino());
        let open_metadata = self.file.as_ref().and_then(|file| file.metadata().ok());
        let at_path = fs::metadata(&self.path).ok();
        let is_same = open_metadata
            .as_ref()
            .is_some_and(|metadata| Some(identity(metadata)) == at_path.as_ref().map(identity));
        let is_linked = open_metadata.as_ref().is_some_and(|metadata| metadata.nlink() > 0);
        let mut is_new =
            open_metadata.is_some_and(|metadata| metadata.is_file() && metadata.len() == 0);
        if !is_same {
            match open(&self.path, Some(spool)) {
                Ok(file) => (self.file, is_new) = (Some(file), true),
                // The new file cannot be opened, so keep writing to the rotated one rather than
                // lose lines.
                Err(_) if is_linked => {}
                Err(error) => return Err(error),
            }
        }

        // If a failed write has left half an audit line at the end of the file, append the other
        // half now. A file that was rotated or emptied since then lacks the first half, so the line
        // is counted as dropped instead.
        let unwritten_rest = std::mem::take(&mut self.unwritten_rest);
        if is_new {
            spool.count_dropped(u64::from(!unwritten_rest.is_empty()));
        } else {
            let mut rest = &unwritten_rest[..];
            self.append(&mut rest).inspect_err(|_| self.unwritten_rest.extend_from_slice(rest))?;
        }

        let dropped = spool.dropped_lines();
        if dropped == self.reported_drop_count {
            return Ok(());
        }
        let line = format!(
            "{{\"time\":\"{}\",\"dropped\":{}}}\n",
            now(),
            dropped - self.reported_drop_count
        );
        let mut rest = line.as_bytes();
        let result = self.append(&mut rest);
        if rest.is_empty() {
            self.reported_drop_count = dropped;
        }
        result
    }

    /// Appends the lines in `text`. On return, `text` has only the lines of which nothing is in the
    /// file.
    fn append(&mut self, text: &mut &[u8]) -> io::Result<()> {
        let whole = *text;
        let file = self.file.as_ref().ok_or(ErrorKind::NotFound)?;
        let result = spool::write_all(file, text);

        // A failed write may end within a line. Truncate that line, or else keep its rest for
        // later.
        let written = &whole[..whole.len() - text.len()];
        let torn_bytes = last_line(written).len();
        if torn_bytes == 0 || truncate_tail(file, torn_bytes).is_ok() {
            *text = &whole[written.len() - torn_bytes..];
        } else {
            let end = text.iter().position(|byte| *byte == b'\n').map_or(text.len(), |at| at + 1);
            self.unwritten_rest = text[..end].to_vec();
            *text = &text[end..];
        }
        Ok(result?)
    }
}

/// Returns what follows the last line break.
fn last_line(text: &[u8]) -> &[u8] {
    text.rsplit(|byte| *byte == b'\n').next().unwrap_or_default()
}

/// Truncates the last `len_bytes` before the file's current offset. Fails if another writer has
/// appended data after them.
fn truncate_tail(mut file: &File, len_bytes: usize) -> io::Result<()> {
    let end = file.stream_position()?;
    let is_last = end == file.metadata()?.len();
    let start = end.checked_sub(len_bytes as u64).filter(|_| is_last).ok_or(ErrorKind::Other)?;
    file.set_len(start)?;
    file.seek(SeekFrom::Start(start)).map(drop)
}

/// Repairs a file that does not end with a line break. An incomplete audit line, left by an earlier
/// process, is truncated and counted as dropped. Any other text is kept, and a line break is
/// appended to it.
fn repair_last_line(mut file: &File, path: &Path, spool: &LineSpool) -> io::Result<()> {
    // The seek fails for a pipe and returns 0 for a device, so neither is repaired.
    let end = file.seek(SeekFrom::End(0))?;
    let read_last = |len_bytes: u64| {
        let mut bytes = vec![0; len_bytes as usize];
        File::open(path)?.read_exact_at(&mut bytes, end - len_bytes).map(|()| bytes)
    };
    if end == 0 || read_last(1)? == b"\n" {
        return Ok(());
    }
    let tail = read_last(end.min(MAX_TORN_BYTES))?;
    let line = last_line(&tail);
    // After a power loss the line may contain zeros, so a zero matches any byte of the prefix.
    let is_audit_line =
        line.iter().zip(LINE_START).all(|(byte, expected)| byte == expected || *byte == 0);
    spool.count_dropped(is_audit_line.into());
    if is_audit_line && truncate_tail(file, line.len()).is_ok() {
        Ok(())
    } else {
        file.write_all(b"\n")
    }
}

/// Opens the file for appending. If `spool` is passed, the caller is the writer, and an incomplete
/// last line is repaired too.
fn open(path: &Path, spool: Option<&LineSpool>) -> io::Result<File> {
    // Duplicate the descriptor of stdout or stderr instead of opening its path. A reopened file
    // would have a separate offset, and a socket cannot be reopened.
    match path.to_str() {
        Some("/dev/stdout") => return Ok(io::stdout().as_fd().try_clone_to_owned()?.into()),
        Some("/dev/stderr") => return Ok(io::stderr().as_fd().try_clone_to_owned()?.into()),
        _ => {}
    }
    // Without `O_NONBLOCK`, opening a pipe would block until it has a reader.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = private::file_options().append(true).create(true).custom_flags(flags).open(path)?;
    // Ignore a failed repair: the server may have no permission to read the file.
    if let Some(spool) = spool {
        let _ = repair_last_line(&file, path, spool);
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skip;

    fn at(path: &Path) -> AuditFile {
        AuditFile {
            path: path.to_owned(),
            file: None,
            unwritten_rest: Vec::new(),
            reported_drop_count: 0,
        }
    }

    #[test]
    fn lines_follow_a_rotation_and_those_that_fail_are_counted() {
        let directory = tempfile::tempdir().unwrap();
        let spool = LineSpool::new(0);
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
        let directory = tempfile::tempdir().unwrap();
        let spool = LineSpool::new(0);
        let path = directory.path().join("audit");
        let mut file = at(&path);
        file.write(b"", &spool).unwrap();
        fs::write(&path, "sta").unwrap();
        file.unwritten_rest = b"rt\n".to_vec();
        file.write(b"next\n", &spool).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "start\nnext\n");
        file.unwritten_rest = b"rest\n".to_vec();
        fs::write(&path, "").unwrap();
        file.write(b"", &spool).unwrap();
        assert!(fs::read_to_string(&path).unwrap().ends_with("\"dropped\":1}\n"));
    }

    /// Returns the lines of a file. A line that reports N dropped lines is returned as `-N`.
    fn lines(path: &Path) -> String {
        let brief = |line: &str| match line.parse::<serde_json::Value>() {
            Ok(count) if count.is_object() => format!("-{}\n", count["dropped"]),
            _ => line.to_owned(),
        };
        fs::read_to_string(path).unwrap().split_inclusive('\n').map(brief).collect()
    }

    #[test]
    fn a_line_that_an_earlier_process_has_torn_is_dropped_and_other_text_stays() {
        let long = format!("1\n{{\"time\":\"{}", "x".repeat(1 << 20));
        for (before, after) in [
            ("1\n", "1\n2\n"),
            ("{\"ti", "-1\n2\n"),
            (&long, "1\n-1\n2\n"),
            ("1\n\0\0\0", "1\n-1\n2\n"),
            ("1\na note", "1\na note\n2\n"),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, before).unwrap();
            at(file.path()).write(b"2\n", &LineSpool::new(0)).unwrap();
            assert_eq!(lines(file.path()), after);
        }
    }

    #[test]
    fn a_full_disk_leaves_whole_lines_and_a_count_of_the_others() {
        skip::unless!(skip::mounts());
        let volume = skip::Volume::new(64 << 10);
        let spool = LineSpool::new(0);
        let path = volume.path("audit");
        let line = "x".repeat(1023) + "\n";
        let mut file = at(&path);
        while file.write(line.as_bytes(), &spool).is_ok() {}
        assert_eq!(lines(&path), line.repeat(63) + "-1\n");
        // Some filesystems do not support preallocation, so `append` itself must handle a full
        // disk.
        let text = format!("1\n{line}2\n");
        let mut rest = text.as_bytes();
        assert_eq!(file.append(&mut rest).unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!((lines(&path), rest), (line.repeat(63) + "-1\n1\n", &text.as_bytes()[2..]));
    }
}
