//! Writes a bbolt file, the database of etcd, from front to back.
//!
//! The first two pages state the number of pages, but a stream cannot seek back to fill that in. So
//! the caller passes all records twice: first to a writer that only counts pages, and then to one
//! that is given the size. Each node is written after its children, and the root is the last page.

use bytes::{BufMut, Bytes};

use super::{BRANCH, BUCKET, HEADER_BYTES, LEAF, MAGIC, META_BYTES, VERSION, fnv1a};

const META: u16 = 4;
const FREE_LIST: u16 = 16;
const PAGE_BYTES: usize = 4 << 10;
/// The size at which a leaf is closed. The rest of its last page is wasted.
const LEAF_BYTES: usize = 32 << 10;
/// The maximum number of children of a branch.
const MAX_CHILDREN: usize = 112;
/// The number of pages at the start of the file: two meta pages and the free list.
const FIRST_PAGES: u64 = 3;

/// Writes a bbolt file sequentially. The caller must add the buckets in the order of their names,
/// and the records of each bucket in the order of their keys.
#[derive(Debug)]
pub(crate) struct BoltWriter {
    /// The output that the caller has not taken yet. `None` if the writer only counts pages.
    out: Option<Vec<u8>>,
    page_count: u64,
    /// The open leaf.
    leaf: NodeBuilder,
    /// The first key and the page of each closed leaf of the bucket.
    leaves: Vec<(Vec<u8>, u64)>,
    /// The leaf of the root bucket.
    root: NodeBuilder,
}

#[derive(Debug, Default)]
struct NodeBuilder {
    first_key: Vec<u8>,
    /// For each element: the lengths of its key and its value, and its flags or its child.
    elements: Vec<(usize, usize, u64)>,
    /// The keys and values, unless the writer only counts.
    data: Vec<u8>,
    data_bytes: usize,
}

impl BoltWriter {
    /// Begins a file of `len_bytes`. With `None`, the writer produces no output and only counts
    /// pages.
    #[must_use]
    pub(crate) fn new(len_bytes: Option<u64>) -> BoltWriter {
        BoltWriter {
            out: len_bytes.map(|len| first_pages(len / PAGE_BYTES as u64)),
            page_count: FIRST_PAGES,
            leaf: NodeBuilder::default(),
            leaves: Vec::new(),
            root: NodeBuilder::default(),
        }
    }

    /// Adds a record to the open bucket. `put_value` must append exactly `value_bytes` bytes.
    pub(crate) fn push(
        &mut self,
        key: &[u8],
        value_bytes: usize,
        put_value: impl FnOnce(&mut Vec<u8>),
    ) {
        self.leaf.add_element(key, value_bytes, 0);
        if self.out.is_some() {
            self.leaf.data.put_slice(key);
            put_value(&mut self.leaf.data);
        }
        if self.leaf.len_bytes() >= LEAF_BYTES {
            self.close_leaf();
        }
    }

    /// Closes the open bucket, and gives it its name.
    pub(crate) fn end_bucket(&mut self, name: &str) {
        if self.leaves.is_empty() || !self.leaf.elements.is_empty() {
            self.close_leaf();
        }

        // Build the tree from the leaves up, until a single root is left.
        let mut level = std::mem::take(&mut self.leaves);
        while level.len() > 1 {
            // bbolt cannot delete keys below a branch that has only one child, so divide the
            // children evenly among the branches.
            let len = level.len();
            let count = level.len().div_ceil(MAX_CHILDREN);
            let children = |at: usize| &level[at * len / count..(at + 1) * len / count];
            level = Vec::from_fn(count, |at| self.write_branch(children(at)));
        }

        self.root.add_element(name.as_bytes(), HEADER_BYTES, BUCKET.into());
        self.root.data.put_slice(name.as_bytes());
        // The value is a bucket header: the page of the bucket's root, and a sequence of 0.
        self.root.data.put_u128_le(level[0].1.into());
    }

    /// Ends the file, and returns its size.
    pub(crate) fn finish(&mut self) -> u64 {
        let root = std::mem::take(&mut self.root);
        assert!(root.len_bytes() <= PAGE_BYTES, "the names of the buckets fit into the last page");
        self.write(LEAF, root);
        self.page_count * PAGE_BYTES as u64
    }

    /// Returns the next bytes of the file.
    pub(crate) fn take(&mut self) -> Bytes {
        self.out.as_mut().map_or_default(std::mem::take).into()
    }

    fn close_leaf(&mut self) {
        let leaf = std::mem::take(&mut self.leaf);
        let closed = self.write(LEAF, leaf);
        self.leaves.push(closed);
    }

    fn write_branch(&mut self, children: &[(Vec<u8>, u64)]) -> (Vec<u8>, u64) {
        let mut branch = NodeBuilder::default();
        for (key, page) in children {
            branch.add_element(key, 0, *page);
            branch.data.put_slice(key);
        }
        self.write(BRANCH, branch)
    }

    /// Writes a node, and returns its first key and its page number.
    fn write(&mut self, kind: u16, node: NodeBuilder) -> (Vec<u8>, u64) {
        let page = self.page_count;
        let pages = node.len_bytes().div_ceil(PAGE_BYTES);
        self.page_count += pages as u64;
        let Some(out) = &mut self.out else { return (node.first_key, page) };
        assert!(node.data.len() == node.data_bytes, "a value has its announced length");

        let end = out.len() + pages * PAGE_BYTES;
        put_header(out, page, kind, node.elements.len(), pages);

        // Each element stores the offset of its key relative to the element itself.
        let mut offset = HEADER_BYTES * node.elements.len();
        for (key_bytes, value_bytes, extra) in node.elements {
            let fields = match kind {
                LEAF => [extra as u32, offset as u32, key_bytes as u32, value_bytes as u32],
                _ => [offset as u32, key_bytes as u32, extra as u32, (extra >> 32) as u32],
            };
            for field in fields {
                out.put_u32_le(field);
            }
            offset = offset + key_bytes + value_bytes - HEADER_BYTES;
        }

        out.put_slice(&node.data);
        out.resize(end, 0);
        (node.first_key, page)
    }
}

impl NodeBuilder {
    fn add_element(&mut self, key: &[u8], value_bytes: usize, extra: u64) {
        if self.elements.is_empty() {
            self.first_key = key.to_vec();
        }
        self.elements.push((key.len(), value_bytes, extra));
        self.data_bytes += key.len() + value_bytes;
    }

    fn len_bytes(&self) -> usize {
        HEADER_BYTES * (1 + self.elements.len()) + self.data_bytes
    }
}

/// Returns the meta pages of a file with this many pages, and its empty free list.
fn first_pages(pages: u64) -> Vec<u8> {
    let mut out = Vec::new();
    for page in 0..2 {
        put_header(&mut out, page, META, 0, 1);
        // The fields: magic, version, page size, flags.
        for field in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
            out.put_u32_le(field);
        }
        // The fields: root page, sequence, page of the free list, page count, transaction id.
        for field in [pages - 1, 0, FIRST_PAGES - 1, pages, page] {
            out.put_u64_le(field);
        }
        out.put_u64_le(fnv1a(&out[out.len() - META_BYTES..]));
        out.resize(out.len().next_multiple_of(PAGE_BYTES), 0);
    }
    put_header(&mut out, FIRST_PAGES - 1, FREE_LIST, 0, 1);
    out.resize(FIRST_PAGES as usize * PAGE_BYTES, 0);
    out
}

fn put_header(out: &mut Vec<u8>, page: u64, kind: u16, count: usize, pages: usize) {
    out.put_u64_le(page);
    out.put_u16_le(kind);
    out.put_u16_le(count as u16);
    out.put_u32_le(pages as u32 - 1);
}
