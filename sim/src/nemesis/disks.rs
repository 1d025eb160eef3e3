//! Slow, hanging, full and corrupted disks.

use super::{LASTING_US, Nemesis, Sequel};
use crate::disk::Lie;
use crate::plan::Fault;
use crate::world::World;

/// The greatest slowdown of a disk.
const MAX_SLOW_FACTOR: u64 = 400;
/// The longest hang of a disk, in µs. It exceeds the time after which a leader must step down.
const HANG_US: u64 = 4_000_000;

impl Nemesis {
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

    /// Kills the process of a machine, and corrupts the disk while it is down. Bits may also flip in
    /// the files or the memory of a process that runs on.
    pub(super) fn lie(&mut self, fault: Fault, host: usize, world: &mut World) {
        if world.hosts[host].is_retired || !world.may_damage(host) {
            return;
        }
        let is_done = match self.prng.below(3) {
            // It could run on and become a voter, which the atlas does not foresee.
            _ if !world.is_member(host) => false,
            0 if fault == Fault::BitRot => world.rot_in_use(host),
            // A leader would answer the clients of a follower with a full disk.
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
