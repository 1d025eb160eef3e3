//! Reads and writes one open file, with direct I/O if its filesystem and device support it.

use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Once};
use std::{fs, io};

use bytes::{Buf, Bytes, BytesMut};
use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags, fadvise, fcntl_setfl, statx};

use super::ring::Request;
use super::{unblock, uring};

/// The alignment of the address, offset and length of every transfer.
const ALIGN_BYTES: usize = 4096;

/// An open file. Both back ends open it with the same flags, so its writes are equally durable.
pub(crate) struct File {
    file: Arc<fs::File>,
    /// The device and the inode.
    pub(crate) id: (u64, u64),
}

impl File {
    /// Opens a file for reading and writing. `flags` are added to those of `open`.
    pub(crate) async fn open(path: &Path, flags: OFlags) -> io::Result<File> {
        let path = path.to_owned();
        let open = move || {
            let mut options = fs::File::options();
            options.read(true).write(true).mode(0o600).custom_flags(flags.bits().cast_signed());
            let file = options.open(&path)?;
            if !enable_direct_io(&file) {
                static REPORTED: Once = Once::new();
                let file = path.display();
                REPORTED.call_once(|| tracing::warn!(%file, "no direct I/O: using the page cache"));
            }
            io::Result::Ok((file.metadata()?, file))
        };
        let (metadata, file) = unblock(open).await?;
        Ok(File { file: Arc::new(file), id: (metadata.dev(), metadata.ino()) })
    }

    /// Writes `parts`, then zeros up to `padded_bytes`. `offset` and `padded_bytes` must be
    /// multiples of 4096. A short write is an error.
    pub(crate) async fn write(
        &self,
        offset: u64,
        parts: &[Bytes],
        padded_bytes: usize,
    ) -> io::Result<()> {
        let (file, mut buffer) = (Arc::clone(&self.file), aligned(padded_bytes));
        parts.iter().for_each(|part| buffer.extend_from_slice(part));
        assert!(buffer.len() <= padded_bytes, "the parts fit");
        buffer.resize(padded_bytes, 0);
        let written = match uring::is_current() {
            true => Request::write(file, buffer, offset).await?,
            false => unblock(move || file.write_at(&buffer, offset)).await?,
        };
        if written == padded_bytes {
            return Ok(());
        }
        // A full disk cuts a write short without an error.
        let message = format!("only {written} of {padded_bytes} bytes at {offset} were written");
        Err(io::Error::new(io::ErrorKind::WriteZero, message))
    }

    /// Makes the file's data and length durable.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let file = Arc::clone(&self.file);
        unblock(move || file.sync_data()).await
    }

    /// Reads up to `len_bytes` at any offset, fewer only at the end of the file.
    pub(crate) async fn read_at(&self, offset: u64, len_bytes: usize) -> io::Result<Bytes> {
        let (file, buffer) = (Arc::clone(&self.file), read_buffer(offset, len_bytes));
        unblock(move || read_into(buffer, &file, offset, len_bytes)).await
    }

    /// Opens a file, and reads from its device as [`read_at`](File::read_at) does.
    pub(crate) async fn read_once(path: &Path, offset: u64, len_bytes: usize) -> io::Result<Bytes> {
        let (path, buffer) = (path.to_owned(), read_buffer(offset, len_bytes));
        unblock(move || {
            let file = fs::File::open(path)?;
            if !enable_direct_io(&file) {
                // The read is still correct if the cached pages stay.
                let _ = fadvise(&file, 0, None, Advice::DontNeed);
            }
            read_into(buffer, &file, offset, len_bytes)
        })
        .await
    }
}

/// Sets `O_DIRECT`, unless the kernel refuses it or reports sectors above [`ALIGN_BYTES`].
fn enable_direct_io(file: &fs::File) -> bool {
    // The alignments are 0 before Linux 6.1, whose sectors are never larger than a page.
    let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
    let needed = status.map_or(0, |it| it.stx_dio_offset_align.max(it.stx_dio_mem_align));
    needed as usize <= ALIGN_BYTES && fcntl_setfl(file, OFlags::DIRECT).is_ok()
}

fn read_buffer(offset: u64, len_bytes: usize) -> BytesMut {
    let skipped = (offset % ALIGN_BYTES as u64) as usize;
    let len_bytes = (skipped + len_bytes).next_multiple_of(ALIGN_BYTES);
    let mut buffer = aligned(len_bytes);
    buffer.resize(len_bytes, 0);
    buffer
}

/// Reads whole blocks into a [`read_buffer`], and returns the requested part of them.
fn read_into(
    mut buffer: BytesMut,
    file: &fs::File,
    offset: u64,
    len_bytes: usize,
) -> io::Result<Bytes> {
    let skipped = (offset % ALIGN_BYTES as u64) as usize;
    let read = file.read_at(&mut buffer, offset - skipped as u64)?;
    Ok(buffer.freeze().slice(skipped.min(read)..read.min(skipped + len_bytes)))
}

/// Returns an empty buffer with room for `len_bytes`, whose address is aligned.
fn aligned(len_bytes: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(len_bytes + ALIGN_BYTES);
    buffer.resize(buffer.as_ptr().align_offset(ALIGN_BYTES), 0);
    buffer.advance(buffer.len());
    buffer
}
