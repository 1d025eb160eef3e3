//! Measures the process and its disk.
//!
//! The `prometheus` crate can export the process, too, but it counts CPU time in whole seconds: too
//! coarse for the rate of a server that is nearly idle.

use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use prometheus::Counter;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::table::Metrics;
use crate::server::{audit, logging};

impl Metrics {
    pub(super) fn set_start_time(&self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.process_start_time_seconds.set(now.as_secs_f64());
    }

    /// Updates the busy time of an executor. Call it on that executor.
    pub(in crate::server) fn measure_executor(&self, executor: usize) {
        let busy = self.mokv_executor_busy_seconds_total.with_label_values(&[executor.to_string()]);
        follow_clock(&busy, ClockId::ThreadCPUTime);
    }

    /// Updates the metrics of the system. If a measurement fails, the last value remains.
    pub(super) fn measure_system(&self) {
        for (counter, spool) in [
            (&self.mokv_log_lines_dropped_total, &logging::LINES),
            (&self.mokv_audit_lines_dropped_total, &audit::LINES),
        ] {
            counter.inc_by(spool.dropped_lines().saturating_sub(counter.get()));
        }
        follow_clock(&self.process_cpu_seconds_total, ClockId::ProcessCPUTime);
        // The first two fields are the mapped and the resident pages.
        let statm = fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let page_bytes = rustix::param::page_size() as i64;
        let gauges = [&self.process_virtual_memory_bytes, &self.process_resident_memory_bytes];
        for (gauge, pages) in gauges.into_iter().zip(statm.split(' ').flat_map(str::parse::<i64>)) {
            gauge.set(pages * page_bytes);
        }
        if let Ok(files) = fs::read_dir("/proc/self/fd") {
            self.process_open_fds.set(files.count() as i64);
        }
        if let Some(most) = getrlimit(Resource::Nofile).current {
            self.process_max_fds.set(most as i64);
        }
        if let Ok(disk) = rustix::fs::statvfs(&self.data_dir) {
            self.mokv_disk_size_bytes.set((disk.f_blocks * disk.f_frsize) as i64);
            self.mokv_disk_available_bytes.set((disk.f_bavail * disk.f_frsize) as i64);
        }
    }
}

/// Advances a counter to the seconds of a clock.
fn follow_clock(counter: &Counter, clock: ClockId) {
    let time = clock_gettime(clock);
    let seconds = time.tv_sec as f64 + time.tv_nsec as f64 / 1e9;
    counter.inc_by((seconds - counter.get()).max(0.0));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_used_memory_files_and_time() {
        let metrics = Metrics::new(&std::env::temp_dir(), false);
        metrics.measure_system();
        let before = metrics.process_cpu_seconds_total.get();
        metrics.measure_system();
        assert!(metrics.process_cpu_seconds_total.get() >= before && before > 0.0);
        let resident = metrics.process_resident_memory_bytes.get();
        assert!(resident > 0 && resident < metrics.process_virtual_memory_bytes.get());
        let open_files = metrics.process_open_fds.get();
        assert!(open_files > 0 && open_files <= metrics.process_max_fds.get());
    }
}
