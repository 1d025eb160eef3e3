//! Frees data that a store has discarded, in short time slices, so that the executor's other tasks
//! keep running.

use std::time::{Duration, Instant};

use crate::runtime::{self, AsyncTimer};
use crate::store::StoreGarbage;

/// The longest time for which the discarded contents of a store are freed without a pause. It
/// bounds the delay for the other tasks on this thread.
const FREE_SLICE: Duration = Duration::from_micros(500);
/// The pause between two rounds of freeing a store's discarded contents, in which other tasks run.
/// It is short because the snapshot that replaces those contents may be loading meanwhile, and
/// needs the memory.
const FREE_PAUSE: Duration = Duration::from_micros(100);

/// Frees the former contents of a cleared store in short time slices. They may be millions of key
/// versions, and freeing them at once would block the other tasks on this thread.
pub(super) fn free_garbage(mut garbage: StoreGarbage) {
    if !garbage.free_some() {
        return;
    }
    runtime::spawn(async move {
        let mut slice_start = Instant::now();
        while garbage.free_some() {
            if slice_start.elapsed() >= FREE_SLICE {
                AsyncTimer::new(FREE_PAUSE).await;
                slice_start = Instant::now();
            }
        }
    })
    .detach();
}
