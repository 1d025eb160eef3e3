//! Corrupts the disks and the memory of servers, and tracks the corruption that they have yet to
//! detect.

use super::SimWorld;
use crate::disk::{DiskCorruptionKind, ExpectedRecovery};
use crate::host::ProcessState;
use crate::invariants::CoveragePoint;

impl SimWorld {
    /// Kills the process of a machine, and corrupts its disk.
    pub(crate) fn corrupt(&mut self, host_id: usize, kind: DiskCorruptionKind) {
        self.kill(host_id);
        let Some(corruption) = self.hosts[host_id].disk.inject_corruption(kind) else { return };
        self.log(|| format!("n{}: {corruption:?}", host_id + 1));
        if corruption.needs_end_mark {
            self.invariants.counts.add(CoveragePoint::CorruptLogEnd);
        }
        if corruption.expected != ExpectedRecovery::Repair {
            self.record_fatal_corruption(host_id);
        }
        self.hosts[host_id].expected_recovery = Some(corruption.expected);
    }

    /// Flips a bit of a value in the store of a running server. Its responses may be wrong from now
    /// on, so it gets no more calls. Returns false if no server runs or it has no value.
    pub(crate) fn corrupt_memory(&mut self, host_id: usize) -> bool {
        let host = &mut self.hosts[host_id];
        let ProcessState::Running(server) = &mut host.process else { return false };
        if !server.flip_bit(&mut self.prng, host.clock.monotonic_ms(self.now_us)) {
            return false;
        }
        host.expected_recovery = Some(ExpectedRecovery::Either);
        self.log(|| format!("n{}: a bit of a value flips", host_id + 1));
        self.record_fatal_corruption(host_id);
        self.schedule_iteration(host_id);
        true
    }

    /// Flips a bit in a file of a running server. Returns false if no bit was flipped, for example
    /// because the disk is busy.
    pub(crate) fn corrupt_running_disk(&mut self, host_id: usize) -> bool {
        let host = &mut self.hosts[host_id];
        let Some(corruption) =
            host.server().map(drop).and_then(|()| host.disk.flip_bit_while_running())
        else {
            return false;
        };
        host.expected_recovery = Some(corruption.expected.min(ExpectedRecovery::Either));
        self.log(|| format!("n{}, while it runs: {corruption:?}", host_id + 1));
        if corruption.expected != ExpectedRecovery::Repair {
            self.record_fatal_corruption(host_id);
        }
        true
    }

    /// Clears the outstanding corruption of each server that has repaired its files. Restarts a
    /// server whose corrupted value was overwritten before any check could detect it, so that it
    /// gets calls again.
    pub(crate) fn detect_repairs(&mut self) {
        for host_id in 0..self.hosts.len() {
            let host = &mut self.hosts[host_id];
            let Some(server) = host.server().filter(|_| host.expected_recovery.is_some()) else {
                continue;
            };
            if server.is_corruption_overwritten() {
                self.kill(host_id);
                self.start(host_id);
            } else if !server.has_corrupt_memory() && host.disk.is_intact(self.plan.segment_bytes) {
                self.counters.repaired += 1;
                self.atlas.clear_faulty(server.id);
                host.expected_recovery = None;
            }
        }
    }
}
