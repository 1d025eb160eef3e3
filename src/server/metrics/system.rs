//! Measures the resource usage of the process (CPU, memory, file descriptors) and the space on its
//! disk.
//!
//! The `prometheus` crate can export the process, too, but it counts CPU time in whole seconds: too
//! coarse for the rate of a server that is nearly idle.

use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use prometheus::Counter;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::table::Metrics;
use crate::server::{audit, logging};

const DESCRIPTORS: &str = "/proc/self/fd";

impl Metrics {
    pub(super) fn set_start_time(&self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.process_start_time_seconds.set(now.as_secs_f64());
    }

    /// Updates the busy time of an executor. Must be called on that executor, because it reads the
    /// calling thread's CPU clock.
    pub(in crate::server) fn measure_executor(&self, executor: usize) {
        let busy = self.mokv_executor_busy_seconds_total.with_label_values(&[executor.to_string()]);
        advance_to_clock(&busy, ClockId::ThreadCPUTime);
    }

    /// Updates the metrics of the system. If a measurement fails, the last value remains.
    pub(super) fn measure_system(&self) {
        for (counter, spool) in [
            (&self.mokv_log_lines_dropped_total, &logging::LINES),
            (&self.mokv_audit_lines_dropped_total, &audit::LINES),
        ] {
            counter.inc_by(spool.dropped_lines().saturating_sub(counter.get()));
        }

        advance_to_clock(&self.process_cpu_seconds_total, ClockId::ProcessCPUTime);

        // The first two fields of `statm` are the numbers of mapped and of resident pages.
        let statm = fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let page_bytes = rustix::param::page_size() as i64;
        let gauges = [&self.process_virtual_memory_bytes, &self.process_resident_memory_bytes];
        for (gauge, pages) in gauges.into_iter().zip(statm.split(' ').flat_map(str::parse::<i64>)) {
            gauge.set(pages * page_bytes);
        }

        if let Ok(count) = count_open_files() {
            self.process_open_fds.set(count as i64);
        }
        if let Some(max_files) = getrlimit(Resource::Nofile).current {
            self.process_max_fds.set(max_files as i64);
        }

        if let Ok(disk) = rustix::fs::statvfs(&self.data_dir) {
            self.mokv_disk_size_bytes.set((disk.f_blocks * disk.f_frsize) as i64);
            self.mokv_disk_available_bytes.set((disk.f_bavail * disk.f_frsize) as i64);
        }
    }
}

/// Counts the open file descriptors of this process. Since Linux 6.2, the count is the size of
/// `/proc/self/fd`. Older kernels report 0 there, so the directory is listed, which costs the
/// executor that serves the scrape a microsecond per connection.
fn count_open_files() -> io::Result<u64> {
    match fs::metadata(DESCRIPTORS)?.len() {
        0 => Ok(fs::read_dir(DESCRIPTORS)?.count() as u64),
        count => Ok(count),
    }
}

/// Advances `counter` to the current reading of `clock`, in seconds.
fn advance_to_clock(counter: &Counter, clock: ClockId) {
    let time = clock_gettime(clock);
    let seconds = time.tv_sec as f64 + time.tv_nsec as f64 / 1e9;
    counter.inc_by((seconds - counter.get()).max(0.0));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skip;

    #[test]
    fn a_process_has_used_memory_files_and_time() {
        let metrics = Metrics::new(&std::env::temp_dir());
        metrics.measure_system();
        let before = metrics.process_cpu_seconds_total.get();
        metrics.measure_system();
        assert!(metrics.process_cpu_seconds_total.get() >= before && before > 0.0);
        let resident = metrics.process_resident_memory_bytes.get();
        assert!(resident > 0 && resident < metrics.process_virtual_memory_bytes.get());
        let open_files = metrics.process_open_fds.get();
        assert!(open_files > 0 && open_files <= metrics.process_max_fds.get());
    }

    #[test]
    fn open_files_are_counted_without_listing_them() {
        const FILES: usize = 200;
        skip::unless!(skip::succeeds("Linux 6.2", "test -s /proc/self/fd"));
        let metrics = Metrics::new(&std::env::temp_dir());
        let files = Vec::from_iter((0..FILES).map(|_| fs::File::open("/dev/null").unwrap()));

        // Listing the directory would allocate a name for each entry, so few allocations prove that
        // it was not listed.
        let allocations = allocation_counter::measure(|| metrics.measure_system()).count_total;
        assert!(allocations < 20, "{allocations} allocations");
        assert!(metrics.process_open_fds.get() >= files.len() as i64);
    }
}
