//! Simulates a disk that loses unsynced data in a crash, for tests of storage and the simulator.
//!
//! Each file has live bytes, which a running process sees, and durable bytes. The same holds for
//! directory entries. After a power loss, each sector and each directory entry that differs between
//! the two gets either version at random. After the process is killed, the live version remains,
//! but is no more durable than before. (Pillai et al., "All File Systems Are Not Created Equal",
//! OSDI 2014, lists what real file systems guarantee. This disk guarantees only what [`DiskOp`]
//! documents.)
//!
//! Only the live version of a file is stored completely. The durable version of a block is saved
//! when the block is first overwritten. The cost of an operation is thus proportional to the bytes
//! that it writes, and that of a power loss to the bytes that are not durable:
//!
//! ```text
//!            block 0   block 1   block 2   block 3
//!  live      | A       | B'      | C       | D'      |     as the process sees it
//!  before              | B       |         | zeros   |     the durable bytes where they may differ
//!                                ^ durable_len_bytes: a power loss may cut the file here
//! ```

mod dir_tree;
mod paths;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;

use self::dir_tree::{DirEntryKey, DirEntryName, DirTree};
use super::op::{BLOCK_BYTES, BlockWrite, DiskOp, DiskReader, FileName};
use crate::prng::Prng;

/// The unit that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;

/// The number of recent durable writes for which the overwritten bytes are kept, so that a test can
/// simulate a lost write.
const MAX_REPLACED_WRITES: usize = 16;

/// A simulated in-memory disk that can lose unsynced data in a crash.
#[derive(Clone, Debug, Default)]
pub struct CrashDisk {
    /// The files by inode number. A file keeps its number when it is renamed.
    files: BTreeMap<u64, FileContents>,
    names: DirTree,
    /// The most recently assigned inode number of a file or directory.
    last_inode: u64,
    /// The inode number of the directory that [`DiskOp`]s apply to.
    current_dir: u64,
    /// The most recent durable writes with their files' inode numbers, oldest first; at most
    /// [`MAX_REPLACED_WRITES`].
    recent_writes: VecDeque<(u64, ReplacedWrite)>,
}

/// A durable write together with the bytes that it overwrote. Restoring those bytes simulates a
/// drive that has lost the write.
#[derive(Clone, Debug)]
pub struct ReplacedWrite {
    /// The file's name when it was written.
    pub file: FileName,
    /// The offset of the write.
    pub offset: u64,
    /// The offset of the first new byte. The write repeated the durable bytes from `offset` up to
    /// here, to fill its first block.
    pub start: u64,
    /// The previous contents of each block that the write covers.
    before: Vec<OldBlock>,
}

/// The durable bytes of a block. If there are fewer than [`BLOCK_BYTES`], the rest is zeros.
type OldBlock = Box<[u8]>;

#[derive(Clone, Debug, Default)]
struct FileContents {
    live: Vec<u8>,
    /// The file length that is sure to survive a power loss. At most the length of `live`.
    durable_len_bytes: usize,
    /// The durable bytes of each block that has unsynced writes, by block number. All other blocks
    /// are durable up to `durable_len_bytes`.
    before: BTreeMap<usize, OldBlock>,
    /// True if a test has corrupted the file. `write` normally asserts that the durable bytes which
    /// a write repeats are unchanged. It skips that check for such a file, because the write may
    /// replace corrupted bytes with correct ones.
    is_corrupt: bool,
}

impl CrashDisk {
    /// Begins and finishes an operation.
    #[cfg(test)]
    pub(super) fn execute(&mut self, op: &DiskOp) {
        self.begin(op);
        self.finish(op);
    }

    /// Begins an operation: the process sees its effect, but nothing is durable yet.
    ///
    /// # Panics
    /// Panics if the file doesn't exist, or if the write begins beyond its end.
    pub fn begin(&mut self, op: &DiskOp) {
        match op {
            DiskOp::Create { file, len_bytes } => {
                self.create(self.entry_key(*file), *len_bytes as usize)
            }
            DiskOp::Write(write) | DiskOp::WriteDurable(write) => {
                self.contents(write.file).write(write);
            }
            DiskOp::Rename { from, to } => {
                let from = self.entry_key(*from);
                let to = self.entry_key(*to);
                self.names.rename_or_remove(from, Some(to)).expect("the renamed file exists");
            }
            DiskOp::Remove { file } => {
                self.names
                    .rename_or_remove(self.entry_key(*file), None)
                    .expect("the removed file exists");
            }
            DiskOp::Sync { .. } | DiskOp::SyncDir => {}
        }
    }

    /// Finishes an operation that was begun, and makes durable whatever that operation guarantees.
    ///
    /// # Panics
    /// Panics if the file doesn't exist any more.
    pub fn finish(&mut self, op: &DiskOp) {
        match op {
            DiskOp::WriteDurable(write) => self.finish_write(write),
            DiskOp::Sync { file } => self.contents(*file).sync(),
            DiskOp::SyncDir => {
                self.names.sync(self.current_dir);
                self.drop_unlinked_files();
            }
            DiskOp::Create { .. }
            | DiskOp::Write(_)
            | DiskOp::Rename { .. }
            | DiskOp::Remove { .. } => {}
        }
    }

    /// Simulates an operation that was interrupted or failed after it began. A random part of the
    /// non-durable data that it wrote or should have synced is lost, and the rest stays
    /// non-durable. (A failed sync drops pages: Rebello et al., "Can Applications Recover from
    /// fsync Failures?", USENIX ATC 2020.)
    ///
    /// # Panics
    /// Panics if the file doesn't exist.
    pub fn tear(&mut self, op: &DiskOp, prng: &mut Prng) {
        match op {
            DiskOp::Write(write) | DiskOp::WriteDurable(write) => {
                self.contents(write.file).tear(blocks(write), prng);
            }
            DiskOp::Sync { file } => self.contents(*file).tear(0..usize::MAX, prng),
            DiskOp::Create { .. }
            | DiskOp::Rename { .. }
            | DiskOp::Remove { .. }
            | DiskOp::SyncDir => {}
        }
    }

    /// Simulates a power loss: any part of the data that was not durable may be lost.
    pub fn lose_power(&mut self, prng: &mut Prng) {
        for contents in self.files.values_mut() {
            contents.lose_power(prng);
        }
        self.names.lose_power(Some(prng));
        self.drop_unlinked_files();
    }

    /// Changes the bytes of a file durably, to simulate corruption.
    ///
    /// # Panics
    /// Panics if there is no such file.
    pub fn corrupt(&mut self, file: FileName, change: impl FnOnce(&mut Vec<u8>)) {
        let contents = self.contents(file);
        change(&mut contents.live);
        contents.is_corrupt = true;
        contents.sync();
    }

    /// Removes a file durably, to simulate its loss.
    ///
    /// # Panics
    /// Panics if there is no such file.
    pub fn delete_durably(&mut self, name: FileName) {
        self.names.delete_durably(&self.entry_key(name));
    }

    /// Returns the files in the current directory whose names parse as a [`FileName`].
    pub fn files(&self) -> impl Iterator<Item = FileName> {
        let of_storage = |name: &DirEntryName| {
            if let DirEntryName::Storage(file) = name { Some(*file) } else { None }
        };
        self.names.names_in(self.current_dir).filter_map(of_storage)
    }

    /// Returns the size of all files in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        let files = self.names.live.values().filter_map(|number| self.files.get(number));
        files.map(|file| file.live.len() as u64).sum()
    }

    /// Returns the most recent durable writes that no later write has overwritten, newest first.
    pub fn recent_writes(&self) -> impl Iterator<Item = &ReplacedWrite> {
        let newest_first = self.recent_writes.iter().rev().enumerate();
        newest_first
            .filter(|(at, (file, this))| {
                let overwritten =
                    self.recent_writes.iter().rev().take(*at).any(|(later_file, later)| {
                        later_file == file && later.offset < this.end() && this.offset < later.end()
                    });
                !overwritten && self.inode_of(this.file) == Some(*file)
            })
            .map(|(_, (_, this))| this)
    }

    fn create(&mut self, key: DirEntryKey, len_bytes: usize) {
        self.last_inode += 1;
        let file = self.last_inode;
        self.files
            .insert(file, FileContents { live: vec![0; len_bytes], ..FileContents::default() });
        self.names.add(key, file);
    }

    fn entry_key(&self, file: FileName) -> DirEntryKey {
        (self.current_dir, DirEntryName::Storage(file))
    }

    fn inode_of(&self, file: FileName) -> Option<u64> {
        self.names.live.get(&self.entry_key(file)).copied()
    }

    fn finish_write(&mut self, write: &BlockWrite) {
        let before = self.contents(write.file).make_durable(write);
        let BlockWrite { file, offset, .. } = *write;
        let replaced = ReplacedWrite { file, offset, start: write.start(), before };
        if self.recent_writes.len() == MAX_REPLACED_WRITES {
            self.recent_writes.pop_front();
        }
        self.recent_writes.push_back((self.names.live[&self.entry_key(file)], replaced));
    }

    fn contents(&mut self, name: FileName) -> &mut FileContents {
        let file = self.inode_of(name).unwrap_or_else(|| panic!("{name} does not exist"));
        self.files.get_mut(&file).expect("a name leads to a file")
    }

    /// Drops files that have neither a live nor a durable name.
    fn drop_unlinked_files(&mut self) {
        let named = self.names.prune();
        self.files.retain(|file, _| named.contains(file));
    }
}

impl ReplacedWrite {
    /// Returns the offset of the write's end.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset + (self.before.len() * BLOCK_BYTES) as u64
    }

    /// Returns the replaced bytes, padded with zeros to the length of the write.
    #[must_use]
    pub fn before(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.before.len() * BLOCK_BYTES);
        for block in &self.before {
            bytes.extend_from_slice(block);
            bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        }
        bytes
    }
}

impl FileContents {
    fn write(&mut self, write: &BlockWrite) {
        let start = write.offset as usize;
        let end = write.end() as usize;
        assert!(start <= self.live.len(), "{} is written beyond its end", write.file);
        let kept = self.live[start..write.start() as usize].to_vec();
        for block in blocks(write) {
            self.save_durable_block(block);
        }
        self.live.resize(self.live.len().max(end), 0);
        let mut at = start;
        for part in &write.parts {
            self.live[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        self.live[at..end].fill(0);
        let is_kept = self.is_corrupt || self.live[start..].starts_with(&kept);
        assert!(is_kept, "{}: durable bytes at {start} are written over", write.file);
    }

    /// Saves the durable bytes of a block before it is overwritten, unless they are saved already.
    fn save_durable_block(&mut self, block: usize) {
        let live = &self.live;
        let durable_len = self.durable_len_bytes;
        self.before.entry(block).or_insert_with(|| {
            let start = (block * BLOCK_BYTES).min(durable_len);
            live[start..(start + BLOCK_BYTES).min(durable_len)].into()
        });
    }

    /// Makes a write durable, and returns the bytes that it replaced.
    fn make_durable(&mut self, write: &BlockWrite) -> Vec<OldBlock> {
        let end = write.end() as usize;
        assert!(end <= self.live.len(), "{}: a write ends that was never begun", write.file);
        self.durable_len_bytes = self.durable_len_bytes.max(end);
        let take_old_block = |block| self.before.remove(&block).unwrap_or_default();
        blocks(write).map(take_old_block).collect()
    }

    fn sync(&mut self) {
        self.durable_len_bytes = self.live.len();
        self.before.clear();
    }

    /// Simulates a power loss: keeps the live or the durable version of each sector at random, and
    /// makes the result durable.
    fn lose_power(&mut self, prng: &mut Prng) {
        if self.before.is_empty() && self.durable_len_bytes == self.live.len() {
            return;
        }
        let odds = SurvivalOdds::draw(prng);
        for (block, before) in std::mem::take(&mut self.before) {
            self.revert_random_sectors(block, &before, odds, prng);
        }
        if !odds.survives(prng) {
            self.live.truncate(self.durable_len_bytes);
        }
        self.durable_len_bytes = self.live.len();
    }

    /// Reverts random sectors of the given blocks to their durable version. Makes nothing durable.
    fn tear(&mut self, blocks: Range<usize>, prng: &mut Prng) {
        let odds = SurvivalOdds::draw(prng);
        let torn: Vec<(usize, OldBlock)> =
            self.before.range(blocks).map(|(block, before)| (*block, before.clone())).collect();
        for (block, before) in torn {
            self.revert_random_sectors(block, &before, odds, prng);
        }
    }

    fn revert_random_sectors(
        &mut self,
        block: usize,
        before: &[u8],
        odds: SurvivalOdds,
        prng: &mut Prng,
    ) {
        let start = block * BLOCK_BYTES;
        let end = (start + BLOCK_BYTES).min(self.live.len());
        for (at, sector) in self.live[start..end].chunks_mut(SECTOR_BYTES).enumerate() {
            if odds.survives(prng) {
                continue;
            }
            let old = before.get(at * SECTOR_BYTES..).unwrap_or_default();
            let len = old.len().min(sector.len());
            sector[..len].copy_from_slice(&old[..len]);
            sector[len..].fill(0);
        }
    }
}

/// The probability that a sector keeps its live version in a crash. It is drawn uniformly from 0,
/// 1/4, 1/2, 3/4 and 1.
#[derive(Clone, Copy)]
struct SurvivalOdds {
    quarters: u64,
}

impl SurvivalOdds {
    fn draw(prng: &mut Prng) -> SurvivalOdds {
        SurvivalOdds { quarters: prng.below(5) }
    }

    fn survives(self, prng: &mut Prng) -> bool {
        prng.below(4) < self.quarters
    }
}

/// Returns the blocks that a write touches.
fn blocks(write: &BlockWrite) -> Range<usize> {
    write.offset as usize / BLOCK_BYTES..(write.end() as usize).div_ceil(BLOCK_BYTES)
}

impl DiskReader for CrashDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.names.names_in(self.current_dir).map(DirEntryName::to_string).collect())
    }

    fn len_bytes(&self, file: FileName) -> io::Result<u64> {
        let file = &self.inode_of(file).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.files[file].live.len() as u64)
    }

    fn read_at(&self, file: FileName, offset: u64, len_bytes: usize) -> io::Result<Vec<u8>> {
        let file = &self.inode_of(file).ok_or(io::ErrorKind::NotFound)?;
        let rest = self.files[file].live.get(offset as usize..).unwrap_or_default();
        Ok(rest[..len_bytes.min(rest.len())].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const FILE: FileName = FileName::HardState;
    const FILE_BYTES: usize = 4 * BLOCK_BYTES;

    fn block_of(byte: u8, offset: usize) -> BlockWrite {
        let parts = vec![Bytes::from(vec![byte; BLOCK_BYTES - 100])];
        BlockWrite::new(FILE, offset as u64, parts)
    }

    fn disk_with_a_durable_file() -> CrashDisk {
        let mut disk = CrashDisk::default();
        disk.execute(&DiskOp::Create { file: FILE, len_bytes: FILE_BYTES as u64 });
        disk.execute(&DiskOp::Sync { file: FILE });
        disk.execute(&DiskOp::SyncDir);
        disk
    }

    fn bytes(disk: &CrashDisk) -> Vec<u8> {
        disk.read_at(FILE, 0, 2 * FILE_BYTES).expect("the file exists")
    }

    #[test]
    fn a_durable_write_survives_and_any_part_of_another_may_be_lost() {
        let mut sectors_kept = [false; 9];
        for seed in 0..200 {
            let mut disk = disk_with_a_durable_file();
            disk.execute(&DiskOp::WriteDurable(block_of(1, 0)));
            disk.execute(&DiskOp::Write(block_of(2, BLOCK_BYTES)));
            disk.lose_power(&mut Prng::new(seed));
            let found = bytes(&disk);
            assert!(found[..BLOCK_BYTES - 100].iter().all(|byte| *byte == 1));
            let kept = found[BLOCK_BYTES..2 * BLOCK_BYTES].chunks(SECTOR_BYTES);
            sectors_kept[kept.filter(|sector| sector[0] == 2).count()] = true;
            disk.lose_power(&mut Prng::new(seed + 1));
            assert_eq!(bytes(&disk), found, "what was found after a power loss is durable");
        }
        assert_eq!(sectors_kept, [true; 9]);
    }

    #[test]
    fn a_lost_sector_has_its_last_durable_bytes_again() {
        for seed in 0..50 {
            let mut disk = disk_with_a_durable_file();
            disk.execute(&DiskOp::WriteDurable(block_of(1, 0)));
            disk.execute(&DiskOp::Write(block_of(2, 0)));
            disk.execute(&DiskOp::Write(block_of(3, 0)));
            disk.lose_power(&mut Prng::new(seed));
            assert!(bytes(&disk)[..SECTOR_BYTES].iter().all(|byte| [1, 3].contains(byte)));
        }
    }

    #[test]
    fn a_file_that_was_never_synced_may_come_back_empty_or_with_zeros() {
        let mut empty = false;
        let mut whole = false;
        for seed in 0..50 {
            let mut disk = CrashDisk::default();
            disk.execute(&DiskOp::Create { file: FILE, len_bytes: FILE_BYTES as u64 });
            disk.execute(&DiskOp::SyncDir);
            disk.execute(&DiskOp::Write(block_of(7, 0)));
            disk.lose_power(&mut Prng::new(seed));
            empty |= bytes(&disk).is_empty();
            whole |= bytes(&disk).len() == FILE_BYTES;
        }
        assert!(empty && whole);
    }

    #[test]
    fn the_process_sees_a_torn_write_and_none_of_it_is_durable() {
        let mut disk = disk_with_a_durable_file();
        let write = DiskOp::WriteDurable(block_of(1, 0));
        disk.begin(&write);
        let mut prng = Prng::new(3);
        let mut torn = disk.clone();
        while bytes(&torn) == bytes(&disk) {
            torn = disk.clone();
            torn.tear(&write, &mut prng);
        }
        let lost = (0..50).any(|seed| {
            let mut after = torn.clone();
            after.lose_power(&mut Prng::new(seed));
            bytes(&after).iter().all(|byte| *byte == 0)
        });
        assert!(lost, "a torn write can still be lost as a whole");
    }

    #[test]
    fn the_last_writes_are_remembered_with_what_they_replaced() {
        let mut disk = disk_with_a_durable_file();
        for byte in 1..=40 {
            disk.execute(&DiskOp::WriteDurable(block_of(byte, 0)));
            disk.execute(&DiskOp::WriteDurable(block_of(byte, 2 * BLOCK_BYTES)));
        }
        let recent_writes: Vec<&ReplacedWrite> = disk.recent_writes().collect();
        let places: Vec<u64> =
            recent_writes.iter().map(|recent_writes| recent_writes.offset).collect();
        assert_eq!(places, [2 * BLOCK_BYTES as u64, 0], "only the last write of a place");
        assert_eq!(recent_writes[0].before()[..2], [39, 39]);
        assert_eq!(recent_writes[0].before().len(), BLOCK_BYTES);
        assert!(disk.recent_writes.len() <= MAX_REPLACED_WRITES);
    }

    #[test]
    fn files_without_a_name_take_no_space() {
        let mut disk = disk_with_a_durable_file();
        assert_eq!(disk.used_bytes(), FILE_BYTES as u64);
        disk.execute(&DiskOp::Remove { file: FILE });
        assert_eq!((disk.used_bytes(), disk.files.len()), (0, 1), "it may still come back");
        disk.execute(&DiskOp::SyncDir);
        assert_eq!(disk.files.len(), 0);
    }
}
