//! Finds the intact blocks of a corrupt log.
//!
//! The log consists of *segment* files, which hold consecutively numbered *blocks* of entries. A
//! *restart* block holds no entries, and states that the log continues after a snapshot.
//!
//! Normal replay stops at the first corruption. Salvage instead tries every offset of every
//! segment, which works because each block's checksum can be verified on its own. A gap in the
//! sequence numbers reveals a lost block.

use super::block::BlockContent;
use super::replay::SegmentImage;
use super::segment::SegmentHeader;
use super::{MAX_SEGMENT_BYTES, PACKED_VERSION, first_version};
use crate::storage::op::{BLOCK_BYTES, DiskReader, FileName};
use crate::storage::salvage::read_or_zeros;
use crate::types::{Entry, Index, NodeId};

/// Returns the runs of consecutive intact entries, oldest first. A run ends at a lost block or a
/// restart of the log. If `node` is `None`, the node id is taken from a segment's header.
pub(in crate::storage) fn intact_runs(
    disk: &impl DiskReader,
    node: Option<NodeId>,
    files: &[FileName],
) -> Vec<IntactRun> {
    let Some(node) = node.or_else(|| named_node(disk, files)) else { return Vec::new() };
    let mut runs = Vec::new();
    let mut last_sequence = 0;
    for file in files {
        let FileName::Segment(id) = *file else { continue };
        let bytes = read_or_zeros(disk, *file, 0, MAX_SEGMENT_BYTES as usize);
        // The segment's header may be corrupt, so try each layout version. A block is valid in only
        // one of them.
        for version in first_version::VERSION..=PACKED_VERSION {
            let file_bytes = bytes.len() as u64;
            let header = SegmentHeader { version, node, id, file_bytes, first_sequence: 0 };
            scan(&SegmentImage { header, bytes: bytes.clone() }, &mut runs, &mut last_sequence);
        }
    }
    runs
}

/// Returns the node id in the first intact segment header.
pub(in crate::storage) fn named_node(disk: &impl DiskReader, files: &[FileName]) -> Option<NodeId> {
    let header = |file| SegmentHeader::decode(&read_or_zeros(disk, file, 0, BLOCK_BYTES)).ok();
    files.iter().find_map(|file| Some(header(*file)?.node))
}

/// Adds the intact blocks of one segment to `runs`. Skips blocks whose sequence number is not above
/// `last_sequence`.
fn scan(image: &SegmentImage, runs: &mut Vec<IntactRun>, last_sequence: &mut u64) {
    let mut offset = BLOCK_BYTES as u64;
    while offset < image.header.file_bytes {
        let block = image.block(offset).filter(|block| block.sequence > *last_sequence);
        let content = block.and_then(|block| block.content(&image.bytes.slice(offset as usize..)));
        let Some((block, content)) = block.zip(content) else {
            offset = image.align(offset + 1);
            continue;
        };

        // A block replaces all entries after its base index, including those in earlier runs.
        runs.retain(|run| run.base <= Some(block.base));
        for run in runs.iter_mut() {
            let kept = block.base.0 - run.base.unwrap_or_default().0;
            run.entries.truncate(kept as usize);
        }

        let continues = block.sequence == *last_sequence + 1
            && content != BlockContent::Restart
            && runs.last().is_some_and(|run| block.base == run.last());
        if !continues {
            runs.push(IntactRun::default());
        }
        runs.last_mut().expect("there is a run").apply(block.base, content);

        *last_sequence = block.sequence;
        offset = image.align(offset + block.len_bytes() as u64);
    }
}

/// A sequence of consecutive log entries from intact blocks. `base` is the index before the first
/// entry.
#[derive(Default)]
pub(in crate::storage) struct IntactRun {
    pub(in crate::storage) base: Option<Index>,
    pub(in crate::storage) entries: Vec<Entry>,
}

impl IntactRun {
    pub(in crate::storage) fn last(&self) -> Index {
        Index(self.base.unwrap_or_default().0 + self.entries.len() as u64)
    }

    /// Adds the entries of an intact block to this sequence, where they replace any entries after
    /// index `block_base`. A restart block, which states that the log continues after a snapshot,
    /// empties the sequence instead. Returns false if entries between the sequence and the block
    /// are missing.
    pub(super) fn apply(&mut self, block_base: Index, content: BlockContent) -> bool {
        match content {
            BlockContent::Restart => {
                self.base = Some(block_base);
                self.entries.clear();
                true
            }
            BlockContent::Entries(entries) => {
                let base = *self.base.get_or_insert(block_base);
                if block_base > self.last() {
                    return false;
                }
                self.base = Some(base.min(block_base));
                self.entries.truncate(block_base.0.saturating_sub(base.0) as usize);
                self.entries.extend(entries);
                true
            }
        }
    }
}
