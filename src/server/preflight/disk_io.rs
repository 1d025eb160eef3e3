//! Checks that the disk supports each kind of operation that a server needs, using the server's own
//! I/O code.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, process};

use bytes::Bytes;

use super::{CheckResult, PreflightCheck};
use crate::runtime::{self, IoBackend};
use crate::server::disk::{AsyncDisk, closest_existing, remedy};
use crate::storage::{BLOCK_BYTES, BlockWrite, DiskOp, FileName};

const NAME: &str = "disk io";

/// Runs the check in a temporary directory on the filesystem of `data_dir`.
pub(super) fn check(data_dir: &Path, io: IoBackend) -> PreflightCheck {
    let dir = closest_existing(data_dir).join(format!(".mokv-doctor-{}", process::id()));
    let result = runtime::private::dir_builder().create(&dir).and_then(|()| {
        let result = runtime::block_on(io, exercise(&dir)).flatten();
        fs::remove_dir_all(&dir).and(result)
    });
    match result {
        Ok(took) => {
            PreflightCheck::ok(NAME, format!("a durable write took {took:.1?} and was read back"))
        }
        Err(error) => {
            // A full disk is only a warning: a server starts on it, so that keys can be deleted.
            let is_full = error.kind() == ErrorKind::StorageFull;
            let outcome = if is_full { CheckResult::Warn } else { CheckResult::Fail };
            let fix = remedy(&dir, &error).unwrap_or("choose another --data-dir");
            PreflightCheck { outcome, ..PreflightCheck::fail(NAME, error.to_string(), fix) }
        }
    }
}

/// Creates, renames, writes, reads and removes a file in `dir`. Returns the duration of a durable
/// write.
async fn exercise(dir: &Path) -> io::Result<Duration> {
    let disk = AsyncDisk::open(dir)?;
    let spare = FileName::Spare(0);
    let file = FileName::HardState;
    let block: Bytes = (0..BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
    let offset = BLOCK_BYTES as u64;
    let parts = vec![block.clone()];
    let write = BlockWrite { file, offset, parts, padded_bytes: BLOCK_BYTES, kept_bytes: 0 };
    let write = DiskOp::WriteDurable(write);

    disk.execute(&DiskOp::Create { file: spare, len_bytes: 2 * offset }).await?;
    disk.execute(&DiskOp::Sync { file: spare }).await?;
    disk.execute(&DiskOp::Rename { from: spare, to: file }).await?;
    disk.execute(&DiskOp::SyncDir).await?;

    // Time the second write, because the first also opens the file.
    disk.execute(&write).await?;
    let started = Instant::now();
    disk.execute(&write).await?;
    let took = started.elapsed();

    // Read at an unaligned offset, as the server does when it sends a snapshot.
    if disk.read_at(file, offset + 600, 1000).await? != block[600..1600] {
        return Err(io::Error::other("the disk returned other bytes than were written"));
    }

    disk.inspect().await?;
    disk.execute(&DiskOp::Remove { file }).await?;
    Ok(took)
}
