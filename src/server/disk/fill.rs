//! Fills a new segment of the log with zeros.
//!
//! An append to written blocks needs one flush. One to blocks that are only allocated also commits the filesystem's
//! journal. So zeros make small appends quicker, but take half of the bandwidth from large ones. If the log lacks that
//! bandwidth, the rest of the segment is only allocated.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use crate::runtime::File;

/// The size of one write of zeros. Between two writes the executor does other work.
const CHUNK_BYTES: usize = 256 << 10;
/// The time after which the disk is judged. One with bandwidth to spare has filled a segment by then.
const PERIOD: Duration = Duration::from_millis(500);

/// Makes the first `len_bytes` of an empty file read as zeros, and reserves their space. `logged_bytes` grows with
/// each append to the log.
pub(super) async fn fill(file: &File, len_bytes: u64, logged_bytes: &Cell<u64>) -> io::Result<()> {
    let began = Instant::now();
    let mut period = Progress { logged_bytes: logged_bytes.get(), ..Progress::default() };

    for offset in (0..len_bytes).step_by(CHUNK_BYTES) {
        let now = Progress {
            time: began.elapsed(),
            zeroed_bytes: offset,
            logged_bytes: logged_bytes.get(),
        };
        // If the filesystem cannot allocate, the writes go on. They report a full or failing disk.
        if period.ends_in_contention(now) && file.allocate(len_bytes).await.is_ok() {
            break;
        }
        file.write(offset, &[], CHUNK_BYTES.min((len_bytes - offset) as usize)).await?;
    }
    Ok(())
}

/// The disk's counters at one moment.
#[derive(Clone, Copy, Default)]
struct Progress {
    time: Duration,
    zeroed_bytes: u64,
    logged_bytes: u64,
}

impl Progress {
    /// Begins the next period, if one has passed. Returns whether zeros and appends have competed for bandwidth in it.
    fn ends_in_contention(&mut self, now: Progress) -> bool {
        if now.time < self.time + PERIOD {
            return false;
        }
        let before = std::mem::replace(self, now);
        now.logged_bytes - before.logged_bytes >= (now.zeroed_bytes - before.zeroed_bytes) / 4
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rustix::fs::OFlags;

    use super::*;
    use crate::runtime::{Io, block_on};

    #[test]
    fn zeros_give_way_only_to_large_appends_on_a_slow_disk() {
        let mut period = Progress::default();
        let mut gives_way = |ms, zeroed_kib: u64, logged_kib: u64| {
            let (zeroed_bytes, logged_bytes) = (zeroed_kib << 10, logged_kib << 10);
            period.ends_in_contention(Progress {
                time: Duration::from_millis(ms),
                zeroed_bytes,
                logged_bytes,
            })
        };

        assert!(!gives_way(100, 1_000, 1_000), "a fast disk ends soon");
        assert!(!gives_way(5_000, 20_000, 2_000), "only its flushes are slow");
        assert!(gives_way(5_500, 20_700, 2_300), "the load has begun late");
    }

    #[test]
    fn an_allocated_part_reads_as_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("spare");
        let create = async {
            let file = File::open(&path, OFlags::CREATE).await?;
            file.write(0, &[Bytes::from_static(b"x")], 4096).await?;
            file.allocate(1 << 20).await
        };
        block_on(Io::Auto, create).unwrap().unwrap();

        let mut expected = vec![0; 1 << 20];
        expected[0] = b'x';
        assert!(std::fs::read(&path).unwrap() == expected);
    }
}
