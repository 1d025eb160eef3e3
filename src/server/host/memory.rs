//! Measures the resident memory of this process for the replica's memory limit, and makes jemalloc
//! return free pages to the kernel.

use std::cell::Cell;
use std::ffi::CStr;
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::ptr::null_mut;

use rustix::param::page_size;
use tikv_jemalloc_sys::mallctl;

use crate::replica::{BASE_BYTES, ReplicaInput};
use crate::service::ClientService;

/// The range of the interval between two measurements of the resident memory. The interval is
/// shortest near the memory limit.
const MEASURE_INTERVAL_MS: RangeInclusive<u64> = 10..=250;
/// An upper bound on how fast the process's memory can grow. It determines how soon the next
/// measurement is needed.
const GROWTH_BYTES_PER_MS: usize = 2 << 20;

/// Periodically measures the resident memory, from `/proc/self/statm`.
pub(crate) struct ResidentMemoryMonitor {
    statm: Option<File>,
    measure_at_ms: Cell<u64>,
}

impl ResidentMemoryMonitor {
    pub(crate) fn open() -> ResidentMemoryMonitor {
        // The startup has read whole log segments into buffers that are freed by now. Make jemalloc
        // return these pages to the kernel, or they would count as resident memory while the store
        // loads.
        purge();
        let statm = File::open("/proc/self/statm").inspect_err(|error| {
            tracing::warn!(%error, "cannot open /proc/self/statm; the memory limit counts only data");
        });
        ResidentMemoryMonitor { statm: statm.ok(), measure_at_ms: Cell::new(0) }
    }

    /// Measures the process's resident memory if a measurement is due, and passes it to the
    /// replica, which enforces the memory limit with it.
    ///
    /// Freed memory should not count, so jemalloc first releases the pages that have been free for
    /// a while. Near the limit, it releases all free pages, and the memory is measured again.
    pub(crate) fn report(&self, service: &mut ClientService, now_ms: u64) {
        if now_ms < self.measure_at_ms.get() {
            return;
        }
        decay();

        // Even a server without keys uses `BASE_BYTES`. Charge that overhead against the memory
        // limit only up to an eighth of the limit, so that a small limit still leaves space for
        // keys.
        let eighth_bytes = service.replica().max_memory_bytes() / 8;
        let uncharged_bytes = BASE_BYTES.saturating_sub(eighth_bytes);
        let charged = || self.bytes().unwrap_or(0).saturating_sub(uncharged_bytes);
        let bytes = charged();
        service.replica_input(ReplicaInput::ResidentMemory(bytes), now_ms);

        // Schedule the next measurement for the earliest time at which the process, growing by
        // `GROWTH_BYTES_PER_MS`, could reach 3/4 of its memory limit. Measurements thus become more
        // frequent as the limit gets closer.
        let headroom_bytes = (6 * eighth_bytes).saturating_sub(bytes);
        let (min_ms, max_ms) = MEASURE_INTERVAL_MS.into_inner();
        let interval_ms = ((headroom_bytes / GROWTH_BYTES_PER_MS) as u64).clamp(min_ms, max_ms);
        self.measure_at_ms.set(now_ms + interval_ms);

        if service.replica().is_memory_low() {
            purge();
            service.replica_input(ReplicaInput::ResidentMemory(charged()), now_ms);
        }
    }

    fn bytes(&self) -> Option<usize> {
        let mut text = [0; 128];
        let len = self.statm.as_ref()?.read_at(&mut text, 0).ok()?;
        let pages: usize = str::from_utf8(&text[..len]).ok()?.split(' ').nth(1)?.parse().ok()?;
        Some(pages * page_size())
    }
}

/// Returns all freed pages to the kernel.
pub(crate) fn purge() {
    command(c"arena.4096.purge");
}

/// Returns the pages that have been free for about a second to the kernel. jemalloc does that by
/// itself only for an arena that is in use, and the store's arena may be idle once large values
/// have been deleted.
fn decay() {
    command(c"arena.4096.decay");
}

/// Runs a `mallctl` command of jemalloc. In `name`, the arena index 4096 means all arenas.
#[allow(unsafe_code, reason = "the safe wrapper of jemalloc has no call without a value")]
fn command(name: &CStr) {
    // SAFETY: the name ends with a zero byte, and no buffer is passed.
    unsafe { mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
}
