//! Reads and writes bbolt, the database of etcd.
//!
//! The file is an array of pages. The first two describe the last two commits. A bucket is a B+
//! tree, and the values of the root bucket describe the others. Numbers are little-endian.
//!
//! ```text
//!  page     id u64, kind u16, count u16, overflow pages u32, then one of:
//!  meta     magic u32, version u32, page size u32, flags u32, root u64, sequence u64,
//!           free list u64, pages u64, transaction u64, FNV-1a of these fields u64
//!  branch   `count` times: offset u32, key length u32, child u64;                   the keys
//!  leaf     `count` times: flags u32, offset u32, key length u32, value length u32; keys and values
//!
//!  bucket   root u64, sequence u64; if the root is 0, its only page follows
//! ```

mod reader;
mod writer;

pub(crate) use reader::{BoltCursor, BoltReader, is_bolt};
pub(super) use writer::BoltWriter;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
/// The flag that marks a leaf element whose value is a nested bucket.
const BUCKET: u32 = 1;

/// The size of the header of a page, of an element, and of the header of a bucket.
const HEADER_BYTES: usize = 16;
/// The size of the fields of a meta page that its checksum covers.
const META_BYTES: usize = 56;

fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
