//! Allocates buffers that direct I/O can use as they are.

use bytes::{Buf, BytesMut};

/// The alignment of the address, the offset and the length of each transfer to or from a disk.
pub(crate) const ALIGN_BYTES: usize = 4096;

/// Returns an empty buffer with room for `len_bytes`, whose address is aligned. It loses that if it grows further.
pub(crate) fn aligned(len_bytes: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(len_bytes + ALIGN_BYTES);
    buffer.resize(buffer.as_ptr().align_offset(ALIGN_BYTES), 0);
    buffer.advance(buffer.len());
    buffer
}
