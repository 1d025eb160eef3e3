//! Reads and writes one open file, with direct I/O if its filesystem and device support it.
//!
//! An *executor* is a thread that runs async tasks, on one of two *back ends*: io_uring or epoll.
//! On io_uring, writes go through the ring. All other calls, and writes on epoll, block one of the
//! executor's *disk threads*.

use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;
use std::{fs, io, ptr, slice, thread};

use bytes::{Bytes, BytesMut};
use nix::libc;
use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags, fadvise, fcntl_setfl, statx};

use super::ring::{RingReactor, RingRequest};
use super::{private, unblock, uring};
use crate::aligned::{ALIGN_BYTES, aligned_buffer};

/// The size of a static, read-only buffer of zeros. A write of up to this many zeros uses that
/// buffer instead of allocating one.
const ZEROS_BYTES: usize = 4 << 20;
/// The pause before a transfer is repeated after `EAGAIN` or `EINTR`.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// A file that is open for direct I/O. It has the same flags on io_uring and on epoll, so writes
/// are equally durable on both.
///
/// The file is held under a shared `flock`. An io_uring write can still be in flight after its
/// process was killed, but it keeps the file open. The lock is therefore released only once all
/// writes have ended, and the next process can wait for that.
pub(crate) struct DirectFile {
    file: Arc<fs::File>,
    /// The device and the inode.
    pub(crate) id: (u64, u64),
}

impl DirectFile {
    /// The real `O_DSYNC` flag. rustix's `OFlags::DSYNC` has the value of `O_SYNC`, with which each
    /// write would also commit the filesystem's journal.
    pub(crate) const DSYNC: OFlags = OFlags::from_bits_retain(libc::O_DSYNC.cast_unsigned());

    /// Opens a file for reading and writing, with the additional `flags`.
    pub(crate) async fn open(path: &Path, flags: OFlags) -> io::Result<DirectFile> {
        let path = path.to_owned();
        let open = move || {
            let mut options = private::file_options();
            options.read(true).write(true).custom_flags(flags.bits().cast_signed());
            let file = options.open(&path)?;
            retry(|| file.lock_shared())?;
            if !enable_direct_io(&file) {
                static REPORTED: Once = Once::new();
                let file = path.display();
                REPORTED.call_once(|| tracing::warn!(%file, "no direct I/O: using the page cache"));
            }
            io::Result::Ok((file.metadata()?, file))
        };
        let (metadata, file) = unblock(open).await?;
        Ok(DirectFile { file: Arc::new(file), id: (metadata.dev(), metadata.ino()) })
    }

    /// Writes `parts`, then zeros up to `padded_bytes`. `offset` and `padded_bytes` must be
    /// multiples of 4096.
    pub(crate) async fn write(
        &self,
        offset: u64,
        parts: &[Bytes],
        padded_bytes: usize,
    ) -> io::Result<()> {
        let buffer = write_buffer(parts, padded_bytes);
        if uring::is_current() {
            match RingRequest::write(Arc::clone(&self.file), buffer.clone(), offset).await {
                Ok(written) if written == padded_bytes => return Ok(()),
                Err(error) if !is_transient(&error) => return Err(error),
                // After a short or interrupted write, fall back to a blocking call. It either
                // completes the write or returns the real error, such as a full disk.
                _ => {}
            }
        }
        let file = Arc::clone(&self.file);
        unblock(move || write_whole(&*file, &buffer, offset)).await
    }

    /// Makes the file's data and length durable.
    pub(crate) async fn sync(&self) -> io::Result<()> {
        let file = Arc::clone(&self.file);
        unblock(move || file.sync_data()).await
    }

    /// Reads up to `len_bytes` at any offset, fewer only at the end of the file.
    pub(crate) async fn read_at(&self, offset: u64, len_bytes: usize) -> io::Result<Bytes> {
        let file = Arc::clone(&self.file);
        let buffer = read_buffer(offset, len_bytes);
        unblock(move || read_into(buffer, &file, offset, len_bytes)).await
    }

    /// Opens a file and reads from it like [`read_at`](DirectFile::read_at). It bypasses the page
    /// cache where possible, so that the bytes come from the device.
    pub(crate) async fn read_once(path: &Path, offset: u64, len_bytes: usize) -> io::Result<Bytes> {
        let path = path.to_owned();
        let buffer = read_buffer(offset, len_bytes);
        unblock(move || {
            let file = fs::File::open(path)?;
            if !enable_direct_io(&file) {
                // Ignore a failure to drop the cached pages: the read still returns correct data.
                let _ = fadvise(&file, 0, None, Advice::DontNeed);
            }
            read_into(buffer, &file, offset, len_bytes)
        })
        .await
    }
}

/// Submits this executor's queued writes to the kernel immediately. On io_uring they would
/// otherwise wait until the executor is idle or its time slice ends. On epoll this does nothing,
/// because writes are never queued.
pub(crate) fn submit_writes() {
    uring::try_with_ring(RingReactor::submit_writes);
}

fn write_whole(file: &impl FileExt, bytes: &[u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match retry(|| file.write_at(&bytes[done..], offset + done as u64))? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => done += written,
        }
    }
    Ok(())
}

/// Repeats a blocking call while its error is transient. There is no retry limit: the server
/// detects an endless retry as a hung disk.
fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if is_transient(&error) => thread::sleep(RETRY_PAUSE),
            result => return result,
        }
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

/// Sets `O_DIRECT` and returns true, unless the kernel rejects it or requires an alignment above
/// [`ALIGN_BYTES`].
fn enable_direct_io(file: &fs::File) -> bool {
    // Kernels before Linux 6.1 report an alignment of 0. That is safe to accept, because their
    // sectors are never larger than a page.
    let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
    let needed = status
        .map_or(0, |attributes| attributes.stx_dio_offset_align.max(attributes.stx_dio_mem_align));
    needed as usize <= ALIGN_BYTES && fcntl_setfl(file, OFlags::DIRECT).is_ok()
}

/// Returns an empty aligned buffer for a read. Call it on the executor rather than on a disk
/// thread, so that the buffer is allocated and freed by the same thread.
fn read_buffer(offset: u64, len_bytes: usize) -> BytesMut {
    aligned_buffer(aligned_span_bytes(offset, len_bytes))
}

/// Returns the total size of the aligned blocks that contain the `len_bytes` at `offset`.
fn aligned_span_bytes(offset: u64, len_bytes: usize) -> usize {
    ((offset % ALIGN_BYTES as u64) as usize + len_bytes).next_multiple_of(ALIGN_BYTES)
}

/// Reads `len_bytes` at `offset`, using a `buffer` from [`read_buffer`]. Direct I/O can only read
/// aligned blocks, so this reads all blocks that overlap the range, and returns the requested slice
/// of them.
fn read_into(
    mut buffer: BytesMut,
    file: &fs::File,
    offset: u64,
    len_bytes: usize,
) -> io::Result<Bytes> {
    let skipped = (offset % ALIGN_BYTES as u64) as usize;
    buffer.resize(aligned_span_bytes(offset, len_bytes), 0);
    let read = retry(|| file.read_at(&mut buffer, offset - skipped as u64))?;
    Ok(buffer.freeze().slice(skipped.min(read)..read.min(skipped + len_bytes)))
}

/// Returns `parts`, padded with zeros, as one aligned buffer. A single part that is already aligned
/// and padded is not copied.
fn write_buffer(parts: &[Bytes], padded_bytes: usize) -> Bytes {
    match parts {
        [] if padded_bytes <= ZEROS_BYTES => Bytes::from_static(&zeros()[..padded_bytes]),
        [part]
            if part.len() == padded_bytes && part.as_ptr().addr().is_multiple_of(ALIGN_BYTES) =>
        {
            part.clone()
        }
        _ => {
            let mut buffer = aligned_buffer(padded_bytes);
            for part in parts {
                buffer.extend_from_slice(part);
            }
            assert!(buffer.len() <= padded_bytes, "the parts fit");
            buffer.resize(padded_bytes, 0);
            buffer.freeze()
        }
    }
}

/// Returns [`ZEROS_BYTES`] aligned zeros. They use no memory, because the kernel backs the whole
/// mapping with its shared zero page.
#[allow(unsafe_code, reason = "the allocator may return used memory, which it would have to fill")]
fn zeros() -> &'static [u8] {
    static ZEROS: LazyLock<&[u8]> = LazyLock::new(|| {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: this asks for a new mapping at any address.
        let start =
            unsafe { libc::mmap(ptr::null_mut(), ZEROS_BYTES, libc::PROT_READ, flags, -1, 0) };
        assert_ne!(start, libc::MAP_FAILED, "cannot map zeros: {}", io::Error::last_os_error());
        // SAFETY: the mapping has this size, and is never changed or removed.
        unsafe { slice::from_raw_parts(start.cast(), ZEROS_BYTES) }
    });
    &ZEROS
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use rustix::fs::{MemfdFlags, memfd_create};
    use rustix::io::Errno;

    use super::*;
    use crate::runtime::{IoBackend, block_on};
    use crate::skip;

    /// A fake file that returns scripted results for the next writes, and records the bytes written
    /// so far.
    struct ScriptedFile(RefCell<(Vec<rustix::io::Result<usize>>, String)>);

    impl FileExt for ScriptedFile {
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
            unreachable!("a write reads nothing")
        }

        fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
            let (results, text) = &mut *self.0.borrow_mut();
            assert_eq!(offset, text.len() as u64);
            let written = results.remove(0)?;
            text.push_str(str::from_utf8(&bytes[..written]).unwrap());
            Ok(written)
        }
    }

    #[test]
    fn short_and_interrupted_writes_are_continued_and_failed_ones_are_not() {
        for (results, error, text) in [
            (vec![Ok(1), Err(Errno::AGAIN), Ok(2), Err(Errno::INTR), Ok(1)], None, ">abcd"),
            (vec![Ok(1), Err(Errno::IO), Ok(3)], Some(Some(Errno::IO)), ">a"),
            (vec![Ok(2), Err(Errno::NOSPC), Ok(2)], Some(Some(Errno::NOSPC)), ">ab"),
            (vec![Ok(0), Ok(4)], Some(None), ">"),
        ] {
            let file = ScriptedFile(RefCell::new((results, ">".to_owned())));
            let found = write_whole(&file, b"abcd", 1).err().map(|it| Errno::from_io_error(&it));
            assert_eq!((found, &file.0.into_inner().1[..]), (error, text));
        }
    }

    #[test]
    fn only_a_write_that_is_not_aligned_is_copied() {
        let mut block = aligned_buffer(2 * ALIGN_BYTES);
        block.resize(2 * ALIGN_BYTES, 7);
        let block = block.freeze();
        let whole = block.slice(..ALIGN_BYTES);
        assert_eq!(write_buffer(slice::from_ref(&whole), ALIGN_BYTES).as_ptr(), whole.as_ptr());

        for (parts, padded_bytes) in [
            (vec![], ALIGN_BYTES),
            (vec![], ZEROS_BYTES + ALIGN_BYTES),
            (vec![block.slice(1..=ALIGN_BYTES)], ALIGN_BYTES),
            (vec![block.slice(..5)], ALIGN_BYTES),
            (vec![whole.clone(), whole], 2 * ALIGN_BYTES),
        ] {
            let mut expected = parts.concat();
            expected.resize(padded_bytes, 0);
            let buffer = write_buffer(&parts, padded_bytes);
            assert!(buffer == expected && buffer.as_ptr().addr().is_multiple_of(ALIGN_BYTES));
        }
    }

    #[test]
    fn a_write_that_the_ring_ends_with_eagain_is_completed() {
        skip::unless!(skip::io_uring());
        // An io_uring write to this non-blocking file fails with `EAGAIN`, while `pwrite` completes
        // it.
        let memory = fs::File::from(memfd_create("test", MemfdFlags::CLOEXEC).unwrap());
        fcntl_setfl(&memory, OFlags::NONBLOCK).unwrap();
        let file = DirectFile { file: Arc::new(memory), id: (0, 0) };
        let test = async {
            file.write(4096, &["data".into()], 4096).await.unwrap();
            assert_eq!(file.read_at(4096, 4).await.unwrap(), "data");
        };
        block_on(IoBackend::Uring, test).unwrap();
    }

    #[test]
    fn a_write_that_a_full_disk_cuts_short_fails_with_that_cause() {
        skip::unless!(skip::mounts());
        let volume = skip::Volume::new(64 << 10);
        for io in [IoBackend::Auto, IoBackend::Epoll] {
            let write = async {
                let file =
                    DirectFile::open(&volume.path("file"), OFlags::CREATE | OFlags::TRUNC).await?;
                file.write(0, &[], 128 << 10).await
            };
            assert_eq!(
                block_on(io, write).unwrap().unwrap_err().kind(),
                io::ErrorKind::StorageFull
            );
        }
    }
}
