//! Verifies a backup while it is written to a stream, which cannot be read again.

use std::io::{self, Write};

use tempfile::NamedTempFile;

use crate::backup::{Error, Kind, Summary, kind_of, native};
use crate::server::error::ServeError;
use crate::storage::BLOCK_BYTES;

/// Passes the bytes of a backup on, and verifies them.
pub struct Verifier<W> {
    out: W,
    check: Check,
}

enum Check {
    /// The first bytes, until they show the format.
    Front(Vec<u8>),
    Native(Box<native::Decoder>),
    /// A copy, because a database of etcd cannot be verified in order.
    Etcd(NamedTempFile),
}

impl Check {
    fn feed(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Check::Front(front) if front.len() + bytes.len() < BLOCK_BYTES => front.extend(bytes),
            Check::Front(front) => {
                let front = [&front[..], bytes].concat();
                *self = match kind_of(&mut io::Cursor::new(&front)) {
                    Kind::Mokv => Check::Native(Box::default()),
                    Kind::Etcd => Check::Etcd(NamedTempFile::new()?),
                };
                self.feed(&front)?;
            }
            Check::Native(decoder) => {
                decoder.feed(bytes);
                while decoder.next_part().map_err(io::Error::other)?.is_some() {}
            }
            Check::Etcd(copy) => copy.write_all(bytes)?,
        }
        Ok(())
    }
}

impl<W: Write> Verifier<W> {
    /// Begins a backup that goes to `out`.
    pub fn new(out: W) -> Verifier<W> {
        Verifier { out, check: Check::Front(Vec::new()) }
    }

    /// Flushes the stream, and returns what the backup contains.
    ///
    /// # Errors
    /// When the backup is incomplete, or the stream fails.
    pub fn finish(mut self) -> Result<Summary, ServeError> {
        self.flush()?;
        match self.check {
            Check::Front(_) => Err(Error::NoBackup.into()),
            Check::Native(decoder) => Ok(decoder.finish(true)?.0),
            Check::Etcd(copy) => Ok(super::verify(copy.path(), false, &|_, _, _| {})?.summary),
        }
    }
}

impl<W: Write> Write for Verifier<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.check.feed(bytes)?;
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
        for (kind, name) in [(Kind::Etcd, "etcd"), (Kind::Mokv, "0000000000000007")] {
            let (mut store, mut bytes) = (Store::new(0, false, 1), Vec::new());
            save(&mut store, ClusterId(7), SnapshotMeta::default(), kind, &mut bytes).unwrap();
            for cut_bytes in [0, 1, 32, bytes.len()] {
                let (sent, mut out) = (&bytes[..bytes.len() - cut_bytes], Vec::new());
                let mut verifier = Verifier::new(&mut out);
                sent.chunks(1000).try_for_each(|it| verifier.write_all(it)).expect("it is written");
                let cluster = verifier.finish().ok().map(|summary| summary.cluster);
                assert_eq!(cluster.as_deref(), (cut_bytes == 0).then_some(name));
                assert!(out == sent);
            }
        }
    }
}
