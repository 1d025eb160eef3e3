//! Reads and writes one open file, with direct I/O if its filesystem and device support it.

use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, LazyLock, Once};
use std::time::Duration;
use std::{fs, io, ptr, slice, thread};

use bytes::{Bytes, BytesMut};
use nix::libc;
use rustix::fs::{Advice, AtFlags, OFlags, StatxFlags, fadvise, fcntl_setfl, statx};

use super::ring::{Request, Ring};
use super::{private, unblock, uring};
use crate::aligned::{ALIGN_BYTES, aligned};

/// The largest write of zeros that needs no buffer.
const ZEROS_BYTES: usize = 4 << 20;
/// The pause before a transfer is repeated after `EAGAIN` or `EINTR`.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// An open file. Both back ends open it with the same flags, so its writes are equally durable.
///
/// It has a shared lock (flock). A write in the ring can outlast a killed process, but keeps its file open.
/// So the lock is free only once all writes have ended.
pub(crate) struct File {
    file: Arc<fs::File>,
    /// The device and the inode.
    pub(crate) id: (u64, u64),
}

impl File {
    /// `O_DSYNC`. rustix's `OFlags::DSYNC` is `O_SYNC`, with which each write also commits the journal.
    pub(crate) const DSYNC: OFlags = OFlags::from_bits_retain(libc::O_DSYNC.cast_unsigned());

    /// Opens a file for reading and writing. `flags` are added to those of `open`.
    pub(crate) async fn open(path: &Path, flags: OFlags) -> io::Result<File> {
        let path = path.to_owned();
        let open = move || {
            let mut options = private::file();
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
        Ok(File { file: Arc::new(file), id: (metadata.dev(), metadata.ino()) })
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
            match Request::write(Arc::clone(&self.file), buffer.clone(), offset).await {
                Ok(written) if written == padded_bytes => return Ok(()),
                Err(error) if !is_transient(&error) => return Err(error),
                // A blocking call completes the write, or names the cause, such as a full disk.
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

    /// Opens a file, and reads from its device as [`read_at`](File::read_at) does.
    pub(crate) async fn read_once(path: &Path, offset: u64, len_bytes: usize) -> io::Result<Bytes> {
        let path = path.to_owned();
        let buffer = read_buffer(offset, len_bytes);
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

/// Passes new writes to the kernel now. In the ring they otherwise wait until the executor is idle, or its time
/// slice is over. On epoll they never wait.
pub(crate) fn submit_writes() {
    uring::try_with_ring(Ring::submit_writes);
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

/// Repeats a blocking call while its error is transient. If that never ends, the disk counts as hung.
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

/// Sets `O_DIRECT`, unless the kernel refuses it or reports sectors above [`ALIGN_BYTES`].
fn enable_direct_io(file: &fs::File) -> bool {
    // The alignments are 0 before Linux 6.1, whose sectors are never larger than a page.
    let status = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN);
    let needed = status.map_or(0, |it| it.stx_dio_offset_align.max(it.stx_dio_mem_align));
    needed as usize <= ALIGN_BYTES && fcntl_setfl(file, OFlags::DIRECT).is_ok()
}

/// Returns an empty buffer for a read. The caller's thread allocates it, because it will free it.
fn read_buffer(offset: u64, len_bytes: usize) -> BytesMut {
    aligned(block_bytes(offset, len_bytes))
}

/// Returns the size of the blocks that have these bytes.
fn block_bytes(offset: u64, len_bytes: usize) -> usize {
    ((offset % ALIGN_BYTES as u64) as usize + len_bytes).next_multiple_of(ALIGN_BYTES)
}

/// Reads whole blocks into a [`read_buffer`], and returns the requested part of them.
fn read_into(
    mut buffer: BytesMut,
    file: &fs::File,
    offset: u64,
    len_bytes: usize,
) -> io::Result<Bytes> {
    let skipped = (offset % ALIGN_BYTES as u64) as usize;
    buffer.resize(block_bytes(offset, len_bytes), 0);
    let read = retry(|| file.read_at(&mut buffer, offset - skipped as u64))?;
    Ok(buffer.freeze().slice(skipped.min(read)..read.min(skipped + len_bytes)))
}

/// Returns `parts` and their padding in one aligned buffer. It copies them only if they are not that already.
fn write_buffer(parts: &[Bytes], padded_bytes: usize) -> Bytes {
    match parts {
        [] if padded_bytes <= ZEROS_BYTES => Bytes::from_static(&zeros()[..padded_bytes]),
        [part]
            if part.len() == padded_bytes && part.as_ptr().addr().is_multiple_of(ALIGN_BYTES) =>
        {
            part.clone()
        }
        _ => {
            let mut buffer = aligned(padded_bytes);
            parts.iter().for_each(|part| buffer.extend_from_slice(part));
            assert!(buffer.len() <= padded_bytes, "the parts fit");
            buffer.resize(padded_bytes, 0);
            buffer.freeze()
        }
    }
}

/// Returns [`ZEROS_BYTES`] aligned zeros. They need no memory: the kernel maps its one page of zeros for all of them.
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
    use crate::runtime::{Io, block_on};
    use crate::skip;

    /// The results of the next writes, and the bytes so far.
    struct Scripted(RefCell<(Vec<rustix::io::Result<usize>>, String)>);

    impl FileExt for Scripted {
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
            let file = Scripted(RefCell::new((results, ">".to_owned())));
            let found = write_whole(&file, b"abcd", 1).err().map(|it| Errno::from_io_error(&it));
            assert_eq!((found, &file.0.into_inner().1[..]), (error, text));
        }
    }

    #[test]
    fn only_a_write_that_is_not_aligned_is_copied() {
        let mut block = aligned(2 * ALIGN_BYTES);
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
        // The ring does not wait for such a file, but `pwrite` does.
        let memory = fs::File::from(memfd_create("test", MemfdFlags::CLOEXEC).unwrap());
        fcntl_setfl(&memory, OFlags::NONBLOCK).unwrap();
        let file = File { file: Arc::new(memory), id: (0, 0) };
        let test = async {
            file.write(4096, &["data".into()], 4096).await.unwrap();
            assert_eq!(file.read_at(4096, 4).await.unwrap(), "data");
        };
        block_on(Io::Uring, test).unwrap();
    }

    #[test]
    fn a_write_that_a_full_disk_cuts_short_fails_with_that_cause() {
        skip::unless!(skip::mounts());
        let volume = skip::Volume::new(64 << 10);
        for io in [Io::Auto, Io::Epoll] {
            let write = async {
                let file = File::open(&volume.path("file"), OFlags::CREATE | OFlags::TRUNC).await?;
                file.write(0, &[], 128 << 10).await
            };
            assert_eq!(
                block_on(io, write).unwrap().unwrap_err().kind(),
                io::ErrorKind::StorageFull
            );
        }
    }
}
