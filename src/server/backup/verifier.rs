//! Verifies a backup while it is written to a stream, which cannot be read again.

use std::io::{self, Write};

use ring::digest::{Context, SHA256};
use tempfile::NamedTempFile;

use super::Summary;
use crate::server::ServeError;
use crate::storage::{BLOCK_BYTES, SnapshotDecoder, SnapshotSummary, snapshot_format};

/// Passes the bytes of a backup on, and verifies them.
pub struct Verifier<W> {
    out: W,
    /// The bytes after the last whole block. At the end, they are the SHA-256.
    rest: Vec<u8>,
    bytes: u64,
    digest: Context,
    decoder: SnapshotDecoder,
    /// A copy of a backup that does not begin as mökv's. A database of etcd cannot be verified in order.
    copy: Option<NamedTempFile>,
}

impl<W: Write> Verifier<W> {
    /// Begins a backup that goes to `out`.
    pub fn new(out: W) -> Verifier<W> {
        let (digest, decoder) = (Context::new(&SHA256), SnapshotDecoder::new());
        Verifier { out, rest: Vec::new(), bytes: 0, digest, decoder, copy: None }
    }

    /// Flushes the stream, and returns what the backup contains.
    ///
    /// # Errors
    /// When the backup is incomplete, or the stream fails.
    pub fn finish(mut self) -> Result<Summary, ServeError> {
        self.flush()?;
        if let Some(mut copy) = self.copy {
            copy.write_all(&self.rest)?;
            return Ok(super::verify(copy.path(), false, &|_, _, _| {})?.summary);
        }
        let SnapshotSummary { cluster, meta, items: versions } = self.decoder.finish()?;
        if self.digest.finish().as_ref() != self.rest {
            return Err("the backup does not have the SHA-256 at its end".into());
        }
        let (revision, cluster) = (meta.revision.0, cluster.to_string());
        Ok(Summary { revision, versions, bytes: self.bytes, cluster, etcd: None })
    }
}

impl<W: Write> Write for Verifier<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.rest.extend_from_slice(bytes);
        let blocks = self.rest.drain(..self.rest.len() / BLOCK_BYTES * BLOCK_BYTES);
        if self.bytes == 0 && blocks.len() > 0 && snapshot_format(blocks.as_slice()).is_none() {
            self.copy = Some(NamedTempFile::new()?);
        }
        self.bytes += blocks.len() as u64;
        if let Some(copy) = &mut self.copy {
            return copy.write_all(blocks.as_slice()).map(|()| bytes.len());
        }
        self.digest.update(blocks.as_slice());
        self.decoder.feed(blocks.as_slice());
        while self.decoder.next_part().map_err(io::Error::other)?.is_some() {}
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{BackupEncoder, BackupFile, EtcdEncoder};
    use crate::store::Page;
    use crate::types::{Revision, SnapshotMeta};

    #[test]
    fn a_database_of_etcd_is_passed_on_and_verified() {
        let meta = SnapshotMeta { revision: Revision(1), ..SnapshotMeta::default() };
        let encoder = BackupEncoder::Etcd(EtcdEncoder::new(&meta, Revision(0)).into());
        let (page, mut bytes) = (Page { is_last: true, ..Page::default() }, Vec::new());
        super::super::stopped::write_page(&mut BackupFile::new(encoder), page, &mut bytes)
            .expect("it is written");
        for sent in [&bytes[..], &bytes[..bytes.len() - 1]] {
            let mut out = Vec::new();
            let mut verifier = Verifier::new(&mut out);
            sent.chunks(1000).try_for_each(|it| verifier.write_all(it)).expect("it is written");
            let cluster = verifier.finish().ok().map(|summary| summary.cluster);
            assert_eq!(cluster.as_deref(), (sent == bytes).then_some("etcd"));
            assert!(out == sent);
        }
    }
}
