//! Verifies a backup while it is being written, because a stream cannot be read back, and rereading
//! a large file is slow.

use std::fs::File;
use std::io::{self, Write};

use tempfile::NamedTempFile;

use crate::backup::{
    BackupError, BackupFormat, BackupSummary, EtcdHashCheck, ProgressFn, kind_of, native,
};
use crate::server::disk::write_behind;
use crate::server::error::ServeError;
use crate::storage::BLOCK_BYTES;

/// A writer that forwards the bytes of a backup to `out`, and verifies them on the way.
pub struct BackupVerifier<'a, W> {
    out: W,
    /// The file behind `out`, or `None` if `out` is a stream such as stdout.
    file: Option<&'a NamedTempFile>,
    len_bytes: u64,
    state: VerifierState,
}

enum VerifierState {
    /// Buffers the first bytes until there are enough to detect the format.
    DetectingFormat(Vec<u8>),
    /// Decodes a backup in mökv's own format as it arrives.
    Native(Box<native::NativeBackupDecoder>),
    /// An etcd database needs random access, so it is verified at the end. For a stream, this holds
    /// a temporary copy.
    Etcd(Option<NamedTempFile>),
}

impl<'a> BackupVerifier<'a, &'a File> {
    /// Creates a verifier for a backup that is written to the new `file`.
    #[must_use]
    pub fn of_file(file: &'a NamedTempFile) -> Self {
        BackupVerifier { file: Some(file), ..BackupVerifier::new(file.as_file()) }
    }
}

impl<W: Write> BackupVerifier<'_, W> {
    /// Creates a verifier for a backup that is written to the stream `out`.
    pub fn new(out: W) -> Self {
        BackupVerifier {
            out,
            file: None,
            len_bytes: 0,
            state: VerifierState::DetectingFormat(Vec::new()),
        }
    }

    /// Passes the next `bytes` of the backup to the verifier for its format, once that format is
    /// known.
    fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.state {
            VerifierState::DetectingFormat(front) if front.len() + bytes.len() < BLOCK_BYTES => {
                front.extend(bytes)
            }
            VerifierState::DetectingFormat(front) => {
                let front = [&front[..], bytes].concat();
                self.state = match kind_of(&mut io::Cursor::new(&front)) {
                    BackupFormat::Mokv => VerifierState::Native(Box::default()),
                    BackupFormat::Etcd => VerifierState::Etcd(
                        self.file.is_none().then(NamedTempFile::new).transpose()?,
                    ),
                };
                self.feed(&front)?;
            }
            VerifierState::Native(decoder) => {
                let start = self.len_bytes;
                self.len_bytes += bytes.len() as u64;
                self.file
                    .map_or(Ok(()), |file| write_behind(file.as_file(), start..self.len_bytes))?;
                decoder.feed(bytes.to_vec());
                while decoder.next_part().map_err(io::Error::other)?.is_some() {}
            }
            VerifierState::Etcd(copy) => {
                copy.iter_mut().try_for_each(|file| file.write_all(bytes))?
            }
        }
        Ok(())
    }

    /// Flushes the output and completes the verification. Returns a summary of the backup, and any
    /// warnings about it.
    ///
    /// # Errors
    /// When the backup is incomplete, or the stream fails.
    pub fn finish(
        mut self,
        progress: &impl ProgressFn,
    ) -> Result<(BackupSummary, Vec<String>), ServeError> {
        self.flush()?;
        match self.state {
            VerifierState::DetectingFormat(_) => Err(BackupError::NotABackup.into()),
            VerifierState::Native(decoder) => {
                Ok((decoder.finish(native::BackupTrailer::Sha256)?.0, Vec::new()))
            }
            VerifierState::Etcd(copy) => {
                let file = copy.as_ref().or(self.file).expect("a stream has a copy");
                super::verify(file.path(), EtcdHashCheck::Require, progress)
                    .map(|backup| (backup.summary, backup.warnings))
            }
        }
    }
}

impl<W: Write> Write for BackupVerifier<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.feed(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::save;
    use crate::store::Store;
    use crate::types::{ClusterId, SnapshotMeta};

    #[test]
    fn a_backup_of_either_kind_is_passed_on_and_verified() {
        for (kind, name) in [(BackupFormat::Etcd, "etcd"), (BackupFormat::Mokv, "0000000000000007")]
        {
            let mut store = Store::new(0, 1);
            let mut bytes = Vec::new();
            save(&mut store, ClusterId(7), SnapshotMeta::default(), kind, &mut bytes).unwrap();
            for cut_bytes in [0, 1, 32, bytes.len()] {
                let sent = &bytes[..bytes.len() - cut_bytes];
                let mut out = Vec::new();
                let mut verifier = BackupVerifier::new(&mut out);
                sent.chunks(1000).try_for_each(|it| verifier.write_all(it)).expect("it is written");
                let cluster = verifier.finish(&|_, _, _| {}).ok().map(|(it, _)| it.cluster);
                assert_eq!(cluster.as_deref(), (cut_bytes == 0).then_some(name));
                assert!(out == sent);
            }
        }
    }
}
