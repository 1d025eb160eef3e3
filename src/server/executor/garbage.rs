//! Frees data that a store has discarded, in short time slices, so that the executor's other tasks keep running.

use std::time::{Duration, Instant};

use crate::runtime::{self, Timer};
use crate::store::Garbage;

/// The longest time for which garbage is freed without a pause.
const FREE_SLICE: Duration = Duration::from_micros(500);
/// The pause between two time slices, in which other tasks run. It is short because an incoming snapshot may be filling the memory in the meantime.
const FREE_PAUSE: Duration = Duration::from_micros(100);

/// Frees a store's garbage in short time slices, because it may have millions of items.
pub(super) fn free(mut garbage: Garbage) {
    if !garbage.free_some() {
        return;
    }
    runtime::spawn(async move {
        let mut began = Instant::now();
        while garbage.free_some() {
            if began.elapsed() >= FREE_SLICE {
                Timer::new(FREE_PAUSE).await;
                began = Instant::now();
            }
        }
    })
    .detach();
}
