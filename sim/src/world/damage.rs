//! Corrupts the disks and the memory of servers, and tracks the corruption that they have yet to detect.

use super::World;
use crate::disk::{Answer, Lie};
use crate::host::Process;
use crate::invariants::Seen;

impl World {
    /// Kills the process of a machine, and corrupts its disk.
    pub(crate) fn corrupt(&mut self, at: usize, lie: Lie) {
        self.kill(at);
        let Some(told) = self.hosts[at].disk.lie(lie) else { return };
        self.say(|| format!("n{}: {told:?}", at + 1));
        if told.needs_mark {
            self.watch.counts.add(Seen::DamagedEnd);
        }
        self.is_damaged(at, told.answer != Answer::Repair);
        self.hosts[at].lied = Some(told.answer);
    }

    /// Flips a bit of a value in the store of a running server. Its responses may be wrong from now on, so it gets no more calls. Returns false if no server runs or it has no value.
    pub(crate) fn flip_memory(&mut self, at: usize) -> bool {
        let host = &mut self.hosts[at];
        let Process::Running(server) = &mut host.process else { return false };
        if !server.flip_bit(&mut self.prng, host.clock.steady_ms(self.now_us)) {
            return false;
        }
        host.lied = Some(Answer::Either);
        self.say(|| format!("n{}: a bit of a value flips", at + 1));
        self.is_damaged(at, true);
        self.plan_turn(at);
        true
    }

    /// Flips a bit in a file of a running server. Returns false if no bit was flipped, for example because the disk is busy.
    pub(crate) fn rot_in_use(&mut self, at: usize) -> bool {
        let host = &mut self.hosts[at];
        let Some(told) = host.server().map(drop).and_then(|()| host.disk.rot_in_use()) else {
            return false;
        };
        host.lied = Some(told.answer.min(Answer::Either));
        self.say(|| format!("n{}, while it runs: {told:?}", at + 1));
        self.is_damaged(at, told.answer != Answer::Repair);
        true
    }

    /// Clears the outstanding corruption of each server that has repaired its files. Restarts a server whose corrupted value was overwritten before any check could detect it, so that it gets calls again.
    pub(crate) fn note_repaired(&mut self) {
        for at in 0..self.hosts.len() {
            let host = &mut self.hosts[at];
            let Some(server) = host.server().filter(|_| host.lied.is_some()) else { continue };
            if server.has_lost_flip() {
                self.kill(at);
                self.start(at);
            } else if !server.is_flipped() && host.disk.is_sound(self.plan.segment_bytes) {
                self.tally.repaired += 1;
                self.atlas.replaced(server.id);
                host.lied = None;
            }
        }
    }
}
