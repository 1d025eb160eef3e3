//! Allocates buffers that are aligned for direct I/O, so that they need no copy before a transfer.

use bytes::{Buf, BytesMut};

/// The alignment of the address, the offset and the length of each transfer to or from a disk.
pub(crate) const ALIGN_BYTES: usize = 4096;

/// Returns an empty buffer with an aligned address and capacity for `len_bytes`. Growing it beyond
/// that capacity reallocates it, which loses the alignment.
pub(crate) fn aligned_buffer(len_bytes: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(len_bytes + ALIGN_BYTES);
    buffer.resize(buffer.as_ptr().align_offset(ALIGN_BYTES), 0);
    buffer.advance(buffer.len());
    buffer
}
