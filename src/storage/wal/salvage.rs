//! Finds the intact blocks of a damaged log.
//!
//! Replay stops at the first damage. Salvage tries every offset of every segment, because a block's
//! checksum proves it without its neighbours. A gap in the sequence numbers shows a lost block.

use super::block::Content;
use super::replay::Image;
use super::segment::SegmentHeader;
use super::{MAX_SEGMENT_BYTES, PACKED_VERSION, first_version};
use crate::storage::op::{BLOCK_BYTES, Disk, FileName};
use crate::storage::salvage::read_or_zeros;
use crate::types::{Entry, Index, NodeId};

/// Returns the parts of the log between lost blocks and restarts, oldest first. Without `node`, the
/// segments' headers name the server.
pub(in crate::storage) fn intact_runs(
    disk: &impl Disk,
    node: Option<NodeId>,
    files: &[FileName],
) -> Vec<Run> {
    let Some(node) = node.or_else(|| named_node(disk, files)) else { return Vec::new() };
    let mut runs = Vec::new();
    let mut last_sequence = 0;
    for file in files {
        let FileName::Segment(id) = *file else { continue };
        let bytes = read_or_zeros(disk, *file, 0, MAX_SEGMENT_BYTES as usize);
        // The header may be damaged. A block is sound in only one version.
        for version in first_version::VERSION..=PACKED_VERSION {
            let file_bytes = bytes.len() as u64;
            let header = SegmentHeader { version, node, id, file_bytes, first_sequence: 0 };
            scan(&Image { header, bytes: bytes.clone() }, &mut runs, &mut last_sequence);
        }
    }
    runs
}

/// Returns the server that the first intact header of a segment names.
pub(in crate::storage) fn named_node(disk: &impl Disk, files: &[FileName]) -> Option<NodeId> {
    let header = |file| SegmentHeader::decode(&read_or_zeros(disk, file, 0, BLOCK_BYTES)).ok();
    files.iter().find_map(|file| Some(header(*file)?.node))
}

fn scan(image: &Image, runs: &mut Vec<Run>, last_sequence: &mut u64) {
    let mut offset = BLOCK_BYTES as u64;
    while offset < image.header.file_bytes {
        let block = image.block(offset).filter(|block| block.sequence > *last_sequence);
        let content = block.and_then(|block| block.content(&image.bytes.slice(offset as usize..)));
        let Some((block, content)) = block.zip(content) else {
            offset = image.align(offset + 1);
            continue;
        };
        // A block replaces all entries after its base, also those before a lost block.
        runs.retain(|run| run.base <= Some(block.base));
        for run in runs.iter_mut() {
            let kept = block.base.0 - run.base.unwrap_or_default().0;
            run.entries.truncate(kept as usize);
        }
        let continues = block.sequence == *last_sequence + 1
            && content != Content::Restart
            && runs.last().is_some_and(|run| block.base == run.last());
        if !continues {
            runs.push(Run::default());
        }
        runs.last_mut().expect("there is a run").apply(block.base, content);
        *last_sequence = block.sequence;
        offset = image.align(offset + block.len_bytes() as u64);
    }
}

/// The entries that result from the blocks read so far.
#[derive(Default)]
pub(in crate::storage) struct Run {
    pub(in crate::storage) base: Option<Index>,
    pub(in crate::storage) entries: Vec<Entry>,
}

impl Run {
    pub(in crate::storage) fn last(&self) -> Index {
        Index(self.base.unwrap_or_default().0 + self.entries.len() as u64)
    }

    /// Applies a block. Returns false if it would leave a gap.
    pub(super) fn apply(&mut self, block_base: Index, content: Content) -> bool {
        match content {
            Content::Restart => {
                self.base = Some(block_base);
                self.entries.clear();
                true
            }
            Content::Entries(entries) => {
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
