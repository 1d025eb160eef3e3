//! Reads the buckets of a bbolt file, the database of etcd.
//!
//! Only the first two pages have a checksum, so every number is checked before it is used. A cursor
//! holds one path from the root of its tree. It reads no more pages than the file has, so a corrupt
//! tree cannot make it loop.
//!
//! The crates for this format do not suit a file that may be corrupt or large: bbolt-rs reads a
//! mapping of it through unsafe code and panics on a bad page, and bolt-lite reads all of it into
//! memory.

use std::io::{self, Read, Seek, SeekFrom};

use bytes::{Buf, Bytes};

use super::{BRANCH, BUCKET, HEADER_BYTES, LEAF, MAGIC, META_BYTES, VERSION, fnv1a};
use crate::backup::error::BackupError;

/// The page sizes that are accepted. etcd uses the memory page size of the machine that it runs on.
const PAGE_SIZES: [u64; 5] = [4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10];
/// The maximum size of a node. bbolt keeps up to four values in one node, however large they are.
const MAX_NODE_BYTES: u64 = 256 << 20;
/// The maximum depth of a tree. Each branch has at least two children, so no valid file comes near
/// it.
const MAX_DEPTH: usize = 40;

/// Returns whether one of the first two pages has bbolt's magic number.
pub(crate) fn is_bolt(file: &mut (impl Read + Seek)) -> bool {
    let mut has = |offset: u64, expected: [u8; 4]| {
        let mut actual = [0; 4];
        read_at(file, offset, &mut actual).is_ok() && actual == expected
    };
    let magic = MAGIC.to_le_bytes();
    let at = HEADER_BYTES as u64;
    // In a backup of mökv, a stored value could imitate the second meta page. So that page only
    // counts if bytes 4 to 7 of the file are zero, which they never are in mökv's format.
    has(at, magic) || has(4, [0; 4]) && PAGE_SIZES.iter().any(|page| has(page + at, magic))
}

/// Reads a bbolt file as of its last commit.
pub(crate) struct BoltReader<R> {
    file: R,
    meta: BoltMeta,
    /// True if one of the two meta pages is corrupt, so that `meta` may describe the commit before
    /// the last.
    pub(crate) has_corrupt_meta: bool,
}

#[derive(Clone, Copy)]
struct BoltMeta {
    page_bytes: u64,
    root: u64,
    page_count: u64,
    transaction: u64,
}

/// A position in a bucket.
pub(crate) struct BoltCursor {
    /// The remaining elements of each node on the path from the root.
    path: Vec<CursorNode>,
    /// The last leaf key that was returned, to check that the keys ascend.
    last_key: Bytes,
    /// The number of pages that this cursor has read.
    pages_read: u64,
}

struct CursorNode {
    page: u64,
    elements: std::vec::IntoIter<(Bytes, ElementTarget)>,
}

enum ElementTarget {
    Child(u64),
    Value(Bytes),
    Bucket(Bytes),
}

impl<R: Read + Seek> BoltReader<R> {
    /// Opens a file of `len_bytes`.
    pub(crate) fn open(mut file: R, len_bytes: u64) -> Result<BoltReader<R>, BackupError> {
        let first = read_meta(&mut file, 0, 0, len_bytes);

        // The second meta page begins one page into the file. If the first is corrupt, the page
        // size is unknown, so try each.
        let may_be_size =
            |size: &u64| first.as_ref().ok().is_none_or(|meta_0| meta_0.page_bytes == *size);
        let offsets = PAGE_SIZES.into_iter().filter(may_be_size);
        let second = offsets.map(|at| read_meta(&mut file, 1, at, len_bytes)).reduce(Result::or);

        let (meta, has_corrupt_meta) = match (first, second.expect("a meta page has a known size"))
        {
            (Ok(first), Ok(second)) if second.transaction > first.transaction => (second, false),
            (Ok(first), Ok(_)) => (first, false),
            // A crash can tear one of the meta pages. bbolt then uses the other.
            (Ok(meta), Err(BackupError::InvalidPage(..)))
            | (Err(BackupError::InvalidPage(..)), Ok(meta)) => (meta, true),
            (Err(error), _) | (_, Err(error)) => return Err(error),
        };

        let needed = meta.page_count.saturating_mul(meta.page_bytes);
        if len_bytes < needed {
            return Err(BackupError::Truncated { found: len_bytes, needed });
        }
        Ok(BoltReader { file, meta, has_corrupt_meta })
    }

    pub(crate) fn file(&mut self) -> &mut R {
        &mut self.file
    }

    /// Returns the size of the pages that a cursor has read.
    pub(crate) fn read_bytes(&self, cursor: &BoltCursor) -> u64 {
        cursor.pages_read * self.meta.page_bytes
    }

    /// Returns a cursor before the first key of a top-level bucket, if that exists.
    pub(crate) fn bucket(&mut self, name: &str) -> Result<Option<BoltCursor>, BackupError> {
        let mut root = BoltCursor::new();
        self.descend(&mut root, self.meta.root)?;
        while let Some((page, key, target)) = self.next_element(&mut root)? {
            if key != name.as_bytes() {
                continue;
            }

            let mut header = match target {
                ElementTarget::Bucket(header) if header.len() >= HEADER_BYTES => header,
                _ => return Err(BackupError::InvalidPage(page, "has an invalid bucket")),
            };

            let inline = header.split_off(HEADER_BYTES);
            let mut cursor = BoltCursor::new();
            match header.get_u64_le() {
                0 => cursor.path.push(CursorNode::parse(page, &inline)?),
                root => self.descend(&mut cursor, root)?,
            }
            return Ok(Some(cursor));
        }
        Ok(None)
    }

    /// Returns the next key of a bucket and its value. Both are slices of their node's buffer, and
    /// keep it allocated.
    pub(crate) fn next(
        &mut self,
        cursor: &mut BoltCursor,
    ) -> Result<Option<(Bytes, Bytes)>, BackupError> {
        match self.next_element(cursor)? {
            None => Ok(None),
            Some((_, key, ElementTarget::Value(value))) => Ok(Some((key, value))),
            Some((page, ..)) => {
                Err(BackupError::InvalidPage(page, "has a bucket in place of a value"))
            }
        }
    }

    /// Returns the last key of a bucket and its value.
    pub(crate) fn last(
        &mut self,
        mut cursor: BoltCursor,
    ) -> Result<Option<(Bytes, Bytes)>, BackupError> {
        loop {
            match cursor.path.last_mut().and_then(|node| node.elements.next_back()) {
                Some((_, ElementTarget::Child(child))) => self.descend(&mut cursor, child)?,
                Some((key, ElementTarget::Value(value))) => return Ok(Some((key, value))),
                Some((_, ElementTarget::Bucket(_))) | None => return Ok(None),
            }
        }
    }

    /// Returns the next element of a leaf, and its page.
    fn next_element(
        &mut self,
        cursor: &mut BoltCursor,
    ) -> Result<Option<(u64, Bytes, ElementTarget)>, BackupError> {
        while let Some(node) = cursor.path.last_mut() {
            let Some((key, target)) = node.elements.next() else {
                cursor.path.pop();
                continue;
            };

            let page = node.page;
            if key <= cursor.last_key {
                return Err(BackupError::InvalidPage(page, "has keys out of order"));
            }
            if let ElementTarget::Child(child) = target {
                self.descend(cursor, child)?;
            } else {
                cursor.last_key = key.clone();
                return Ok(Some((page, key, target)));
            }
        }
        Ok(None)
    }

    /// Reads the node at `page`, and adds it to the path of a cursor.
    fn descend(&mut self, cursor: &mut BoltCursor, page: u64) -> Result<(), BackupError> {
        let BoltMeta { page_bytes, page_count: pages, .. } = self.meta;
        if !(2..pages).contains(&page) {
            return Err(BackupError::InvalidPage(
                page,
                "is in a tree, but not among the data pages",
            ));
        }

        let mut bytes = vec![0; page_bytes as usize];
        read_at(&mut self.file, page * page_bytes, &mut bytes)?;

        let id = (&bytes[..]).get_u64_le();
        let node_pages = (&bytes[12..]).get_u32_le();
        let node_pages = u64::from(node_pages) + 1;
        if id != page || node_pages > pages - page {
            return Err(BackupError::InvalidPage(page, "has an invalid header"));
        }
        if node_pages * page_bytes > MAX_NODE_BYTES {
            return Err(BackupError::Limit(format!(
                "page {page} is too large: its values exceed {MAX_NODE_BYTES} bytes; delete them, and compact etcd"
            )));
        }

        cursor.pages_read += node_pages;
        if cursor.pages_read > pages
            || cursor.path.len() == MAX_DEPTH
            || cursor.path.iter().any(|node| node.page == page)
        {
            return Err(BackupError::InvalidPage(page, "is in a tree that repeats pages"));
        }

        // Read the overflow pages, which directly follow the first page.
        bytes.resize((node_pages * page_bytes) as usize, 0);
        self.file.read_exact(&mut bytes[page_bytes as usize..])?;
        cursor.path.push(CursorNode::parse(page, &bytes.into())?);
        Ok(())
    }
}

impl BoltCursor {
    fn new() -> BoltCursor {
        BoltCursor { path: Vec::new(), last_key: Bytes::new(), pages_read: 0 }
    }
}

impl CursorNode {
    fn parse(page: u64, bytes: &Bytes) -> Result<CursorNode, BackupError> {
        let elements =
            parse_elements(bytes).ok_or(BackupError::InvalidPage(page, "is no valid node"))?;
        Ok(CursorNode { page, elements: elements.into_iter() })
    }
}

/// Parses the elements of a node, or returns `None` if it is malformed. bbolt writes the keys and
/// values without gaps, directly after the table of elements.
fn parse_elements(node: &Bytes) -> Option<Vec<(Bytes, ElementTarget)>> {
    let mut header = node.get(size_of::<u64>()..HEADER_BYTES)?;
    let kind = header.get_u16_le();
    let count = usize::from(header.get_u16_le());
    if kind != LEAF && (kind != BRANCH || count == 0) {
        return None;
    }

    let mut end = HEADER_BYTES * (1 + count);
    let table = node.get(HEADER_BYTES..end)?;
    let element = |(number, fields): (usize, &[u8; HEADER_BYTES])| {
        let mut fields = &fields[..];
        let flags = if kind == LEAF { fields.get_u32_le() } else { 0 };
        // The offset is relative to the element, and must point to where the previous data ends.
        if HEADER_BYTES * (1 + number) + fields.get_u32_le() as usize != end {
            return None;
        }

        let mut take = |len_bytes: u32| {
            let range = end..end + len_bytes as usize;
            end = range.end;
            (end <= node.len()).then(|| node.slice(range))
        };

        let key = take(fields.get_u32_le())?;
        let target = match (kind, flags) {
            (BRANCH, _) => ElementTarget::Child(fields.get_u64_le()),
            (_, 0) => ElementTarget::Value(take(fields.get_u32_le())?),
            (_, BUCKET) => ElementTarget::Bucket(take(fields.get_u32_le())?),
            _ => return None,
        };
        Some((key, target))
    };

    table.as_chunks().0.iter().enumerate().map(element).collect()
}

fn read_meta(
    file: &mut (impl Read + Seek),
    page: u64,
    offset: u64,
    len_bytes: u64,
) -> Result<BoltMeta, BackupError> {
    let needed = offset + PAGE_SIZES[0];
    if len_bytes < needed {
        return Err(BackupError::Truncated { found: len_bytes, needed });
    }

    let mut bytes = [0; META_BYTES + size_of::<u64>()];
    read_at(file, offset + HEADER_BYTES as u64, &mut bytes)?;
    let (mut fields, checksum) = bytes.split_at(META_BYTES);
    if fnv1a(fields).to_le_bytes() != checksum || fields.get_u32_le() != MAGIC {
        return Err(BackupError::InvalidPage(page, "has a wrong checksum"));
    }

    let [version, page_bytes, _flags] = [(); 3].map(|()| fields.get_u32_le());
    let [root, _sequence, _free_list, pages, transaction] = [(); 5].map(|()| fields.get_u64_le());
    if version != VERSION {
        return Err(BackupError::Limit(format!(
            "the file has version {version} of bbolt's format, and mokv reads version {VERSION}"
        )));
    }
    if !PAGE_SIZES.contains(&page_bytes.into()) {
        return Err(BackupError::InvalidPage(page, "states an invalid page size"));
    }
    Ok(BoltMeta { page_bytes: page_bytes.into(), root, page_count: pages, transaction })
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, bytes: &mut [u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(bytes)
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    /// Encodes a node from keys and their child pages, or from keys and their values if it is a
    /// leaf.
    fn node(id: u64, kind: u16, elements: &[(&str, u64)]) -> Vec<u8> {
        let mut page = id.to_le_bytes().to_vec();
        let mut data = Vec::new();
        page.put_u16_le(kind);
        page.put_u16_le(elements.len() as u16);
        page.put_u32_le(0);
        for (number, (key, target)) in elements.iter().enumerate() {
            let offset = (HEADER_BYTES * (elements.len() - number) + data.len()) as u32;
            data.put_slice(key.as_bytes());
            if kind == BRANCH {
                page.extend([offset, key.len() as u32].map(u32::to_le_bytes).concat());
                page.put_u64_le(*target);
            } else {
                let flags = u32::from(*key == "bucket");
                page.extend([flags, offset, key.len() as u32, 16].map(u32::to_le_bytes).concat());
                data.put_u128_le((*target).into());
            }
        }
        [page, data].concat()
    }

    /// Returns the keys of a bucket whose nodes begin at page 3. Page 1 has the last commit.
    fn keys(page_bytes: u32, nodes: &[Vec<u8>]) -> Result<Vec<Bytes>, BackupError> {
        let meta = |id: u64, root: u64| {
            let mut fields = [MAGIC, VERSION, page_bytes, 0].map(u32::to_le_bytes).concat();
            fields.extend([root, 0, 0, 3 + nodes.len() as u64, id].map(u64::to_le_bytes).concat());
            fields.put_u64_le(fnv1a(&fields));
            [node(id, 4, &[]), fields].concat()
        };
        let mut file = Vec::new();
        for page in [meta(0, 0), meta(1, 2), node(2, LEAF, &[("bucket", 3)])].iter().chain(nodes) {
            file.extend(page);
            file.resize(file.len().next_multiple_of(page_bytes as usize), 0);
        }
        let mut bolt = BoltReader::open(io::Cursor::new(&file), file.len() as u64)?;
        assert!(is_bolt(bolt.file()) && bolt.bucket("other")?.is_none());
        let mut cursor = bolt.bucket("bucket")?.expect("the root has it");
        std::iter::from_fn(|| bolt.next(&mut cursor).transpose()).map(|it| Ok(it?.0)).collect()
    }

    #[test]
    fn the_last_commit_is_read_with_pages_of_any_size() {
        let tree = [
            node(3, BRANCH, &[("a", 5), ("c", 4)]),
            node(4, LEAF, &[("c", 0)]),
            node(5, LEAF, &[("a", 0), ("b", 0)]),
        ];
        for page_bytes in PAGE_SIZES {
            assert_eq!(keys(page_bytes as u32, &tree).expect("it is intact"), ["a", "b", "c"]);
        }
    }

    #[test]
    fn a_malformed_tree_is_rejected() {
        // Both children of each branch are the same page, so each level doubles the number of paths
        // to the empty leaf.
        let level = |id| node(id, BRANCH, &[("a", id + 1), ("b", id + 1)]);
        let shared: Vec<_> = (3..40).map(level).chain([node(40, LEAF, &[])]).collect();
        for (nodes, cause) in [
            (shared, "repeats pages"),
            (vec![node(3, BRANCH, &[("a", 3)])], "repeats pages"),
            (vec![level(3), node(4, LEAF, &[("c", 0)])], "out of order"),
            (vec![node(3, BRANCH, &[("a", u64::MAX)])], "not among the data pages"),
            (vec![node(4, LEAF, &[])], "invalid header"),
            (vec![node(3, LEAF, &[("bucket", 0)])], "in place of a value"),
        ] {
            let error = keys(4096, &nodes).expect_err(cause).to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
