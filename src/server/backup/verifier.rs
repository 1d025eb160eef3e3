//! Verifies a backup while it is written to a stream, which cannot be read again.

use std::io::{self, Write};

use ring::digest::{Context, SHA256};

use super::Summary;
use crate::server::ServeError;
use crate::storage::{BLOCK_BYTES, SnapshotDecoder, SnapshotSummary};

/// Passes the bytes of a backup on, and verifies them.
pub struct Verifier<W> {
    out: W,
    /// The bytes after the last whole block. At the end, they are the SHA-256.
    rest: Vec<u8>,
    bytes: u64,
    digest: Context,
    decoder: SnapshotDecoder,
}

impl<W: Write> Verifier<W> {
    /// Begins a backup that goes to `out`.
    pub fn new(out: W) -> Verifier<W> {
        let (digest, decoder) = (Context::new(&SHA256), SnapshotDecoder::new());
        Verifier { out, rest: Vec::new(), bytes: 0, digest, decoder }
    }

    /// Flushes the stream, and returns what the backup contains.
    ///
    /// # Errors
    /// When the backup is incomplete, or the stream fails.
    pub fn finish(mut self) -> Result<Summary, ServeError> {
        self.flush()?;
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
        self.bytes += blocks.len() as u64;
        self.digest.update(blocks.as_slice());
        self.decoder.feed(blocks.as_slice());
        while self.decoder.next_part().map_err(io::Error::other)?.is_some() {}
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
