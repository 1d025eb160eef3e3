//! The nemesis's disk faults: slow, hanging, full and corrupted disks.

use super::{FollowUp, MAX_FAULT_US, Nemesis};
use crate::disk::DiskCorruptionKind;
use crate::plan::FaultKind;
use crate::world::SimWorld;

/// The greatest slowdown of a disk.
const MAX_SLOW_FACTOR: u64 = 400;
/// The longest hang of a disk, in µs. It exceeds the time after which a leader must step down.
const MAX_HANG_US: u64 = 4_000_000;
/// The longest time for which log writes are held back before a crash, in µs. A leader would step
/// down soon after that.
const MAX_LOG_DELAY_US: u64 = 1_200_000;
/// The faults that may crash a machine while its log writes are held back.
const CRASH_FAULTS: [FaultKind; 3] = [FaultKind::Kill, FaultKind::PowerLoss, FaultKind::Blackout];

/// A scheduled crash that happens only if the machine's server has applied entries that are not yet
/// on its disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingCrash {
    pub(super) at_us: u64,
    host: usize,
    crash: FaultKind,
}

impl Nemesis {
    /// Sometimes holds back the log writes of a machine under load, and schedules a crash for the
    /// end of that delay. The server can then crash with applied entries that are not on its disk.
    /// This overlaps with the fault that was just injected into `victim`, such as a full disk, a
    /// membership change or an upgrade.
    pub(super) fn delay_log(&mut self, victim: usize, world: &mut SimWorld) {
        let crash = CRASH_FAULTS[world.prng.below(CRASH_FAULTS.len() as u64) as usize];
        if !world.plan.has(FaultKind::SlowDisk) || !world.plan.has(crash) {
            return;
        }

        let other = world.prng.below(world.hosts.len() as u64) as usize;
        let host = if world.hosts[victim].is_down() { other } else { victim };
        let at_us = world.now_us + 1 + world.prng.below(MAX_LOG_DELAY_US);
        world.hosts[host].log_hung_until_us = at_us + 1;
        world.burst(host);
        self.pending_crash = Some(PendingCrash { at_us, host, crash });
    }

    pub(super) fn crash_if_ahead(&mut self, world: &mut SimWorld) {
        if let Some(PendingCrash { host, crash, .. }) =
            self.pending_crash.take_if(|pending| pending.at_us <= world.now_us)
            && world.is_ahead_of_disk(host)
        {
            world.log(|| format!("--- {crash:?}, while n{} is ahead of its disk", host + 1));
            self.inject(crash, host, world);
        }
    }

    pub(super) fn slow_down(&mut self, host: usize, world: &mut SimWorld) {
        world.hosts[host].disk.set_slow(2 + self.prng.below(MAX_SLOW_FACTOR));
        self.schedule(MAX_FAULT_US, FollowUp::EndSlowdown(host), world);
    }

    pub(super) fn hang(&mut self, host: usize, world: &mut SimWorld) {
        world.hosts[host].hung_until_us = world.now_us + self.prng.below(MAX_HANG_US);
    }

    pub(super) fn fill(&mut self, host: usize, world: &mut SimWorld) {
        world.hosts[host].disk.set_full(true);
        self.schedule(MAX_FAULT_US, FollowUp::FreeDisk(host), world);
    }

    /// Kills the process of a machine, and corrupts the disk while it is down. For
    /// [`FaultKind::BitRot`], it may instead flip a bit in the files or the memory of a process
    /// that keeps running.
    pub(super) fn corrupt(&mut self, fault: FaultKind, host: usize, world: &mut SimWorld) {
        if world.hosts[host].is_retired || !world.may_lose_data(host) {
            return;
        }

        let is_injected = match self.prng.below(3) {
            // A server that is not a member yet could keep running with the corruption and become a
            // voter, which the fault atlas does not account for.
            _ if !world.is_member(host) => false,
            0 if fault == FaultKind::BitRot => world.corrupt_running_disk(host),
            // Memory is not corrupted in runs with full disks. The leader executes commands for a
            // follower whose log is full, so a corrupt leader would still send wrong results to
            // clients.
            1 if fault == FaultKind::BitRot && !world.plan.has(FaultKind::FullDisk) => {
                world.corrupt_memory(host)
            }
            _ => false,
        };
        if is_injected {
            return;
        }

        let kinds: &[DiskCorruptionKind] = match fault {
            FaultKind::LostWrite => &[
                DiskCorruptionKind::LostWrite,
                DiskCorruptionKind::LostEnd,
                DiskCorruptionKind::LostFile,
            ],
            FaultKind::MisdirectedWrite => &[DiskCorruptionKind::MisdirectedWrite],
            _ => &[DiskCorruptionKind::BitRot],
        };
        let kind = kinds[self.prng.below(kinds.len() as u64) as usize];
        world.corrupt(host, kind);
        world.start_in(host, self.prng.below(super::MAX_DOWNTIME_US / 5));
    }
}
