//! Frees data that a store has discarded, in short time slices, so that the executor's other tasks
//! keep running.

use std::time::{Duration, Instant};

use crate::runtime::{self, AsyncTimer};
use crate::store::StoreGarbage;

/// The longest time for which garbage is freed without a pause.
const FREE_SLICE: Duration = Duration::from_micros(500);
/// The pause between two time slices, in which other tasks run. It is short because an incoming
/// snapshot may be filling the memory in the meantime.
const FREE_PAUSE: Duration = Duration::from_micros(100);

/// Frees a store's garbage in short time slices, because it may have millions of items.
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
