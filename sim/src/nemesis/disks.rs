//! The nemesis's disk faults: slow, hanging, full and corrupted disks.

use super::{LASTING_US, Nemesis, Sequel};
use crate::disk::Lie;
use crate::plan::Fault;
use crate::world::World;

/// The greatest slowdown of a disk.
const MAX_SLOW_FACTOR: u64 = 400;
/// The longest hang of a disk, in µs. It exceeds the time after which a leader must step down.
const HANG_US: u64 = 4_000_000;
/// The longest time for which log writes are held back before a crash, in µs. A leader would step down soon after that.
const LOG_DELAY_US: u64 = 1_200_000;
/// The faults that may crash a machine while its log writes are held back.
const CRASHES: [Fault; 3] = [Fault::Kill, Fault::PowerLoss, Fault::Blackout];

/// A scheduled crash that happens only if the machine's server has applied entries that are not yet on its disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ambush {
    pub(super) at_us: u64,
    host: usize,
    crash: Fault,
}

impl Nemesis {
    /// Sometimes holds back the log writes of a machine under load, and schedules a crash for the end of that delay. The server can then crash with applied entries that are not on its disk. This overlaps with the fault that was just injected into `victim`, such as a full disk, a membership change or an upgrade.
    pub(super) fn delay_log(&mut self, victim: usize, world: &mut World) {
        let crash = CRASHES[world.prng.below(CRASHES.len() as u64) as usize];
        if !world.plan.has(Fault::SlowDisk) || !world.plan.has(crash) {
            return;
        }

        let other = world.prng.below(world.hosts.len() as u64) as usize;
        let host = if world.hosts[victim].is_down() { other } else { victim };
        let at_us = world.now_us + 1 + world.prng.below(LOG_DELAY_US);
        world.hosts[host].log_hung_until_us = at_us + 1;
        world.burst(host);
        self.ambush = Some(Ambush { at_us, host, crash });
    }

    pub(super) fn crash_if_ahead(&mut self, world: &mut World) {
        if let Some(Ambush { host, crash, .. }) =
            self.ambush.take_if(|ambush| ambush.at_us <= world.now_us)
            && world.is_ahead(host)
        {
            world.say(|| format!("--- {crash:?}, while n{} is ahead of its disk", host + 1));
            self.strike(crash, host, world);
        }
    }

    pub(super) fn slow_down(&mut self, host: usize, world: &mut World) {
        world.hosts[host].disk.set_slow(2 + self.prng.below(MAX_SLOW_FACTOR));
        self.later(LASTING_US, Sequel::SpeedUp(host), world);
    }

    pub(super) fn hang(&mut self, host: usize, world: &mut World) {
        world.hosts[host].hung_until_us = world.now_us + self.prng.below(HANG_US);
    }

    pub(super) fn fill(&mut self, host: usize, world: &mut World) {
        world.hosts[host].disk.set_full(true);
        self.later(LASTING_US, Sequel::Empty(host), world);
    }

    /// Kills the process of a machine, and corrupts the disk while it is down. For [`Fault::BitRot`], it may instead flip a bit in the files or the memory of a process that keeps running.
    pub(super) fn lie(&mut self, fault: Fault, host: usize, world: &mut World) {
        if world.hosts[host].is_retired || !world.may_damage(host) {
            return;
        }

        let is_done = match self.prng.below(3) {
            // A server that is not a member yet could keep running with the corruption and become a voter, which the fault atlas does not account for.
            _ if !world.is_member(host) => false,
            0 if fault == Fault::BitRot => world.rot_in_use(host),
            // Memory is not corrupted in runs with full disks. The leader executes commands for a follower whose log is full, so a corrupt leader would still send wrong results to clients.
            1 if fault == Fault::BitRot && !world.plan.has(Fault::FullDisk) => {
                world.flip_memory(host)
            }
            _ => false,
        };
        if is_done {
            return;
        }

        let kinds: &[Lie] = match fault {
            Fault::LostWrite => &[Lie::LostWrite, Lie::LostEnd, Lie::LostFile],
            Fault::MisdirectedWrite => &[Lie::MisdirectedWrite],
            _ => &[Lie::BitRot],
        };
        let kind = kinds[self.prng.below(kinds.len() as u64) as usize];
        world.corrupt(host, kind);
        world.start_in(host, self.prng.below(super::DOWN_US / 5));
    }
}
