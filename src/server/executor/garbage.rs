//! Frees what a store has given up, beside the other work of an executor.

use std::time::{Duration, Instant};

use crate::runtime::{self, Timer};
use crate::store::Garbage;

/// The longest time for which garbage is freed without a pause.
const FREE_SLICE: Duration = Duration::from_micros(500);
/// The pause between two slices, for other work. It is short because a snapshot may be filling the
/// memory meanwhile.
const FREE_PAUSE: Duration = Duration::from_micros(100);

/// Frees garbage of a store in short slices: it may have millions of items.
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
